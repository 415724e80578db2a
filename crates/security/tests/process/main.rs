//! Tests of a process's security state, with real certificates and without sockets.

#![allow(
    clippy::disallowed_methods,
    reason = "the tests write certificate files"
)]

mod exchange;
mod modes;
mod signatures;

use std::time::Duration;

use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::issue::{Authority, Issued, Validity};
use catena_security::{AuthMode, KeyPairFiles, Security, SecurityConfig, TlsFiles, TlsMode};

const CLUSTER: ClusterId = ClusterId::new(7);

fn valid() -> Validity {
    Validity::from_now(Duration::from_secs(365 * 86_400))
}

fn identity(text: &str) -> Identity {
    text.parse().expect("an identity")
}

/// A CA, and the directory of the files that it issues.
struct Ca {
    authority: Authority,
    own: Issued,
    dir: tempfile::TempDir,
}

impl Ca {
    fn new() -> Self {
        let (authority, own) = Authority::create(CLUSTER, valid()).expect("a CA");
        let dir = tempfile::tempdir().expect("a directory");
        Self {
            authority,
            own,
            dir,
        }
    }

    /// Issues a certificate for the process `me`, and loads it.
    fn process(&self, me: &str, tls: TlsMode, auth: AuthMode) -> Security {
        let issued = self
            .authority
            .issue(&identity(me), &[], valid())
            .expect("issued");
        let write = |name: &str, contents: &str| {
            let path = self.dir.path().join(format!("{}-{name}", issued.info.key));
            std::fs::write(&path, contents).expect("written");
            path
        };
        let files = TlsFiles {
            own: KeyPairFiles {
                cert: write("cert", &issued.cert_pem),
                key: write("key", &issued.key_pem),
            },
            ca: write("ca", &self.own.cert_pem),
            user_ca: None,
            users_of: None,
            server: None,
        };
        let config = SecurityConfig {
            tls,
            auth,
            files: Some(files),
            ..SecurityConfig::default()
        };
        Security::load(config, CLUSTER, identity(me)).expect("usable files")
    }
}
