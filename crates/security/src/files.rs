//! Reading PEM files. The functions that take a path block.

use std::path::{Path, PathBuf};

use catena_input::{limits, text};
use catena_proto::ids::ClusterId;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{KeyPairFiles, SecurityError, TlsFiles};

/// The text of a PEM file. It has no `Debug`, because it may hold a private key.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PemFile {
    pub(crate) path: PathBuf,
    text: String,
}

impl PemFile {
    pub(crate) fn read(path: &Path) -> Result<Self, SecurityError> {
        let text = text::read_file(path, limits::CONFIG).map_err(|why| {
            SecurityError::file(path, format!("cannot read it as a PEM file: {why}"))
        })?;
        let text = catena_input::pem::normalize(&text);
        let path = path.to_owned();
        Ok(Self { path, text })
    }

    pub(crate) fn error(&self, why: impl std::fmt::Display) -> SecurityError {
        SecurityError::file(&self.path, why)
    }

    /// Returns the file's certificates, of which there is at least one.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, SecurityError> {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.text.as_bytes()).collect();
        match all {
            Ok(all) if all.is_empty() => Err(self.error(
                "it contains no certificate: expected a `-----BEGIN CERTIFICATE-----` block",
            )),
            Ok(all) => Ok(all),
            Err(_) => Err(self.malformed()),
        }
    }

    pub(crate) fn private_key(&self) -> Result<PrivateKeyDer<'static>, SecurityError> {
        if self.text.contains("ENCRYPTED PRIVATE KEY") || self.text.contains("4,ENCRYPTED") {
            return Err(self.error("the private key is encrypted: remove its passphrase"));
        }
        PrivateKeyDer::from_pem_slice(self.text.as_bytes()).map_err(|why| match why {
            pem::Error::NoItemsFound => self.error(
                "it contains no private key: expected a `-----BEGIN PRIVATE KEY-----` block",
            ),
            _ => self.malformed(),
        })
    }

    /// The PEM reader's own error is left out, because it can quote a line of a key.
    fn malformed(&self) -> SecurityError {
        self.error("a PEM block is truncated or corrupt: copy the file again")
    }
}

/// A certificate file and its key file.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct KeyPairPem {
    pub(crate) cert: PemFile,
    pub(crate) key: PemFile,
}

impl KeyPairPem {
    pub(crate) fn read(files: &KeyPairFiles) -> Result<Self, SecurityError> {
        Ok(Self {
            cert: PemFile::read(&files.cert)?,
            key: PemFile::read(&files.key)?,
        })
    }
}

/// The contents of [`TlsFiles`] at one time. Comparing contents, and not timestamps, also detects
/// a replaced symbolic link.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct TlsPem {
    pub(crate) own: KeyPairPem,
    pub(crate) ca: PemFile,
    pub(crate) user_ca: Option<PemFile>,
    pub(crate) users_of: Option<ClusterId>,
    pub(crate) server: Option<KeyPairPem>,
}

impl TlsPem {
    pub(crate) fn read(files: &TlsFiles) -> Result<Self, SecurityError> {
        Ok(Self {
            own: KeyPairPem::read(&files.own)?,
            ca: PemFile::read(&files.ca)?,
            user_ca: files.user_ca.as_deref().map(PemFile::read).transpose()?,
            users_of: files.users_of,
            server: files.server.as_ref().map(KeyPairPem::read).transpose()?,
        })
    }
}
