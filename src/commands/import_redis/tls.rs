//! The TLS settings for a `rediss://` address.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use catena_input::{limits, pem, text};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use crate::cli::arguments;

/// The certificates for the connection to Redis. Those of the cluster have global flags.
#[derive(Debug, clap::Args)]
pub(super) struct TlsArgs {
    /// CA certificate of a rediss:// server [default: the system's CAs]
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    redis_ca_file: Option<PathBuf>,
    /// Client certificate for a rediss:// server that requires one
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), requires = "redis_key_file")]
    redis_cert_file: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), requires = "redis_cert_file")]
    redis_key_file: Option<PathBuf>,
}

impl TlsArgs {
    /// Reads the files, and returns the settings if the connection uses TLS.
    pub(super) fn config(&self, is_tls: bool) -> Result<Option<Arc<ClientConfig>>, String> {
        if !is_tls {
            if self.redis_ca_file.is_some() || self.redis_cert_file.is_some() {
                return Err("certificates for Redis need an address with rediss://".into());
            }
            return Ok(None);
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.redis_ca_file {
            Some(path) => certificates(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        #[expect(deprecated, reason = "`aws-lc` takes minutes to compile")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|why| why.to_string())?
            .with_root_certificates(roots);
        let (Some(cert), Some(key)) = (&self.redis_cert_file, &self.redis_key_file) else {
            return Ok(Some(Arc::new(builder.with_no_client_auth())));
        };
        // The PEM reader's own error can quote a line of the key.
        let secret = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes())
            .map_err(|_| format!("{} has no unencrypted PEM private key", key.display()))?;
        let config = builder.with_client_auth_cert(certificates(cert)?, secret);
        let config = config.map_err(|why| format!("cannot use {}: {why}", key.display()))?;
        Ok(Some(Arc::new(config)))
    }
}

fn read(path: &Path) -> Result<String, String> {
    let text = text::read_file(path, limits::CONFIG);
    let text = text.map_err(|why| format!("cannot read {}: {why}", path.display()))?;
    Ok(pem::normalize(&text))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(path)?.as_bytes()).collect();
    let all = all.ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| format!("{} has no valid PEM certificate", path.display()))
}
