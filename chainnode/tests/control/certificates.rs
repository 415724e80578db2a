//! A CA for tests.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::issue::{Authority, Validity};
use catena_security::{AuthMode, KeyPairFiles, Security, SecurityConfig, TlsFiles, TlsMode};

/// The validity of every certificate. It is short enough to raise the expiry alarm.
const VALID_FOR: Duration = Duration::from_secs(86_400);

/// A CA and the directory of the files that it has issued.
pub(crate) struct Certificates {
    dir: tempfile::TempDir,
    authority: Authority,
    issued: AtomicU32,
}

impl Certificates {
    pub(crate) fn new(cluster: ClusterId) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let created = Authority::create(cluster, Validity::from_now(VALID_FOR));
        let (authority, ca) = created.expect("a CA");
        std::fs::write(dir.path().join("ca.pem"), ca.cert_pem).expect("written");
        Self {
            dir,
            authority,
            issued: AtomicU32::new(0),
        }
    }

    /// Returns the state of a new process `me` that requires TLS and enforces authorization.
    pub(crate) fn security(&self, me: Identity) -> Security {
        let issued = self.authority.issue(
            &me,
            &[],
            Validity {
                from: std::time::UNIX_EPOCH,
                ..Validity::from_now(VALID_FOR)
            },
        );
        let (issued, number) = (
            issued.expect("issued"),
            self.issued.fetch_add(1, Ordering::Relaxed),
        );
        let [cert, key] =
            ["pem", "key"].map(|kind| self.dir.path().join(format!("{number}.{kind}")));
        std::fs::write(&cert, issued.cert_pem).expect("written");
        std::fs::write(&key, issued.key_pem).expect("written");
        let config = SecurityConfig {
            tls: TlsMode::Require,
            auth: AuthMode::Enforce,
            files: Some(TlsFiles {
                own: KeyPairFiles { cert, key },
                ca: self.dir.path().join("ca.pem"),
                user_ca: None,
                server: None,
            }),
            ..SecurityConfig::default()
        };
        Security::load(config, self.authority.cluster(), me).expect("loaded")
    }
}
