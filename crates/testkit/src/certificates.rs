//! A CA for tests that run secured processes in memory.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::issue::{Authority, Validity};
use catena_security::{AuthMode, KeyPairFiles, Security, SecurityConfig, TlsFiles, TlsMode};

/// A CA and the directory of the files that it has issued.
#[derive(Debug)]
pub struct Certificates {
    dir: tempfile::TempDir,
    authority: Authority,
}

/// Returns a period that ends soon enough to raise `CERT_EXPIRING`.
fn validity() -> Validity {
    Validity {
        from: UNIX_EPOCH,
        ..Validity::from_now(Duration::from_secs(86_400))
    }
}

impl Certificates {
    /// Creates a CA.
    pub fn new(cluster: ClusterId) -> Self {
        let (authority, ca) = Authority::create(cluster, validity()).expect("a CA");
        let dir = tempfile::tempdir().expect("a directory");
        let certificates = Self { dir, authority };
        std::fs::write(certificates.ca_file(), ca.cert_pem).expect("written");
        certificates
    }

    fn ca_file(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Issues a certificate for `me`, and replaces the files of its last one.
    pub fn issue(&self, me: &Identity) -> KeyPairFiles {
        let issued = self.authority.issue(me, &[], validity()).expect("issued");
        let name = me.to_string().replace('/', "-");
        let [cert, key] = ["pem", "key"].map(|kind| self.dir.path().join(format!("{name}.{kind}")));
        std::fs::write(&cert, issued.cert_pem).expect("written");
        std::fs::write(&key, issued.key_pem).expect("written");
        KeyPairFiles { cert, key }
    }

    /// Returns the state of a new process `me` that requires TLS and enforces authorization.
    pub fn security(&self, me: Identity) -> Security {
        self.security_in(TlsMode::Require, AuthMode::Enforce, me)
    }

    /// Like [`Self::security`], in other modes.
    pub fn security_in(&self, tls: TlsMode, auth: AuthMode, me: Identity) -> Security {
        let config = SecurityConfig {
            tls,
            auth,
            files: Some(TlsFiles {
                own: self.issue(&me),
                ca: self.ca_file(),
                user_ca: None,
                users_of: None,
                server: None,
            }),
            ..SecurityConfig::default()
        };
        Security::load(config, self.authority.cluster(), me).expect("loaded")
    }
}
