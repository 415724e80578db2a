//! The security options of a process. They are startup configuration and not cluster settings, so
//! that no config push or snapshot can lower them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_proto::ids::ClusterId;

/// The default time before a certificate's expiry at which the alarm starts.
pub const EXPIRY_WARNING_DEFAULT: Duration = Duration::from_secs(30 * 86_400);

catena_proto::named! {
    /// The use of TLS by a process. A migration takes every process through the modes in order.
    pub enum TlsMode {
        /// Plaintext only.
        Off = "off",
        /// Accept TLS and plaintext, and connect to peers in plaintext.
        Accept = "accept",
        /// Accept TLS and plaintext, and connect to peers with TLS.
        Dial = "dial",
        /// Refuse plaintext and unsigned snapshots.
        Require = "require",
    }
}

catena_proto::named! {
    /// The authorization of clients and operators by a process.
    pub enum AuthMode {
        /// Allow every request.
        Off = "off",
        /// Allow every request, and log those that `enforce` would refuse.
        Audit = "audit",
        /// Refuse requests without valid credentials and rights.
        Enforce = "enforce",
    }
}

/// The PEM files of a certificate and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPairFiles {
    /// The certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The unencrypted private key.
    pub key: PathBuf,
}

/// The PEM files of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate that names this process (`tls_cert` and `tls_key`).
    pub own: KeyPairFiles,
    /// The CAs that vouch for nodes, masters, admins and users (`tls_ca`).
    pub ca: PathBuf,
    /// Further CAs that vouch only for users (`tls_user_ca`).
    pub user_ca: Option<PathBuf>,
    /// Another cluster, whose users' certificates are accepted too (`tls_users_of`).
    pub users_of: Option<ClusterId>,
    /// A certificate to show to clients instead of `own` (`tls_server_cert` and `tls_server_key`).
    pub server: Option<KeyPairFiles>,
}

/// The security options of a node or master. The default is plaintext without authorization.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecurityConfig {
    /// The use of TLS.
    pub tls: TlsMode,
    /// The authorization mode.
    pub auth: AuthMode,
    /// The certificates; required unless `tls` is off.
    pub files: Option<TlsFiles>,
    /// A file that lists identities and keys which this process refuses. It need not exist.
    pub deny_file: Option<PathBuf>,
    /// The time before a certificate's expiry at which the alarm starts.
    pub expiry_warning: Duration,
}

impl Default for SecurityConfig {
    fn default() -> Self {
        Self {
            tls: TlsMode::Off,
            auth: AuthMode::Off,
            files: None,
            deny_file: None,
            expiry_warning: EXPIRY_WARNING_DEFAULT,
        }
    }
}

impl SecurityConfig {
    /// Checks that the modes and files fit together. It reads no file.
    ///
    /// # Errors
    /// Names the option to change.
    pub fn check(&self) -> Result<(), SecurityError> {
        let (tls, auth) = (self.tls, self.auth);
        let why = match (&self.files, auth) {
            (None, _) if tls != TlsMode::Off => format!(
                "`tls` is \"{tls}\", but there are no certificates: set `tls_cert`, `tls_key` and \
                 `tls_ca`; `catena cert` creates the files"
            ),
            (_, AuthMode::Enforce) if tls != TlsMode::Require => format!(
                "`auth` is \"enforce\", but `tls` is \"{tls}\", so anyone could pose as a node: \
                 set `tls` to \"require\""
            ),
            (_, AuthMode::Audit) if tls < TlsMode::Dial => format!(
                "`auth` is \"audit\", but `tls` is \"{tls}\", and users and roles are sent only \
                 over TLS: set `tls` to \"dial\" or \"require\""
            ),
            _ => return Ok(()),
        };
        Err(SecurityError::new(why))
    }
}

/// A problem with the security options or a certificate file. The message names the cause and the
/// fix, and never quotes a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SecurityError {
    message: String,
    is_too_early: bool,
}

impl SecurityError {
    pub(crate) const fn new(message: String) -> Self {
        Self {
            message,
            is_too_early: false,
        }
    }

    pub(crate) fn file(path: &Path, why: impl std::fmt::Display) -> Self {
        Self::new(format!("{}: {why}", path.display()))
    }

    /// Marks the cause as a certificate whose validity has not begun.
    pub(crate) fn too_early(self) -> Self {
        Self {
            is_too_early: true,
            ..self
        }
    }

    /// Returns true if a certificate is not valid yet, as before the machine's clock is set.
    #[must_use]
    pub fn is_too_early(&self) -> bool {
        self.is_too_early
    }
}
