//! The builder of a [`Connector`], which reads and validates everything once.

use std::path::PathBuf;
use std::sync::Arc;

use catena_proto::access::Token;
use rustls::pki_types::ServerName;
use tonic::codegen::http::HeaderValue;

use super::reload::{Input, LoadError, Reloading, Source};
use super::tls::Tls;
use super::{Connector, Secure};
use crate::{Cause, Error};

/// The builder of a [`Connector`]. TLS is on once there is a CA: from [`Self::ca_file`],
/// [`Self::ca_pem`] or [`Self::system_roots`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ConnectorBuilder {
    cas: Vec<Source>,
    system_roots: bool,
    /// The client's certificate chain and private key.
    identity: Option<[Source; 2]>,
    token: Option<Source>,
    server_name: Option<String>,
}

impl ConnectorBuilder {
    /// Trusts the CA certificates in a PEM file, in addition to those given before.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.cas.push(Source::file("CA", path));
        self
    }

    /// Trusts the CA certificates in PEM text, in addition to those given before.
    pub fn ca_pem(mut self, pem: impl AsRef<[u8]>) -> Self {
        self.cas.push(Source::memory("CA", pem));
        self
    }

    /// Trusts the operating system's CAs, in addition to those given before.
    pub const fn system_roots(mut self) -> Self {
        self.system_roots = true;
        self
    }

    /// Authenticates with a client certificate and its private key, from PEM files. Both may be in
    /// one file.
    pub fn certificate_files(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some([Source::file("certificate", cert), Source::file("key", key)]);
        self
    }

    /// Authenticates with a client certificate and its private key, from PEM text.
    pub fn certificate_pem(mut self, cert: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        self.identity = Some([
            Source::memory("certificate", cert),
            Source::memory("key", key),
        ]);
        self
    }

    /// Authenticates with a token. Servers prefer it to a client certificate.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(Source::memory("token", token.into()));
        self
    }

    /// Authenticates with the token in a file.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(Source::file("token", path));
        self
    }

    /// Verifies the certificate of every server against `name`, and not against the host of the
    /// server's address.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Returns true if a CA was given.
    pub(crate) const fn has_ca(&self) -> bool {
        self.system_roots || !self.cas.is_empty()
    }

    /// Returns true if nothing was set.
    pub(crate) const fn is_empty(&self) -> bool {
        !self.has_ca()
            && self.identity.is_none()
            && self.token.is_none()
            && self.server_name.is_none()
    }

    /// Reads and validates the files, and returns the connector. This function blocks.
    ///
    /// # Errors
    /// [`Cause::Invalid`] if a file is unreadable or malformed, the key does not belong to the
    /// certificate, or there are credentials but no CA: they are never sent in plaintext.
    pub fn build(self) -> Result<Connector, Error> {
        if self.is_empty() {
            return Ok(Connector::default());
        }
        let secure = self.into_secure();
        let secure = secure.map_err(|why| Error::Failed(Cause::Invalid(why.to_string())))?;
        Ok(Connector {
            secure: Some(Arc::new(secure)),
            ..Connector::default()
        })
    }

    fn into_secure(self) -> Result<Secure, LoadError> {
        if !self.has_ca() {
            let what = match (&self.token, &self.identity) {
                (Some(_), _) => "a token is never sent in plaintext",
                (None, Some(_)) => "a client certificate needs TLS",
                (None, None) => "a server name needs TLS",
            };
            return Err(LoadError::NoCa(what));
        }
        let server_name = self
            .server_name
            .map(|name| super::tls::server_name(name.trim()).ok_or(LoadError::ServerName));
        let server_name: Option<ServerName<'static>> = server_name.transpose()?;
        let token = self
            .token
            .map(|source| Reloading::load(vec![source], |inputs| bearer(&inputs[0])));
        Ok(Secure {
            tls: Tls::load(self.cas, self.system_roots, self.identity)?,
            server_name,
            token: token.transpose()?,
        })
    }
}

/// Returns the `authorization` header of a token.
fn bearer(input: &Input) -> Result<HeaderValue, LoadError> {
    let token = input.text.parse::<Token>();
    let token = token.map_err(|why| input.error(format_args!("expected one token; {why}")))?;
    let header = HeaderValue::from_str(&format!("Bearer {}", token.expose()));
    let mut header = header.map_err(|why| input.error(why))?;
    header.set_sensitive(true);
    Ok(header)
}
