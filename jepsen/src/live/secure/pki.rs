//! The CAs of a secured run, and the certificate files of its processes.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: writes small files and reads the wall clock"
)]

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use catena_client::Connector;
use catena_proto::access::{Digest, Identity, Token};
use catena_proto::ids::{ClusterId, MasterId, NodeId};
use catena_security::issue::{Authority, Issued, Validity};

use super::{name, text};
use crate::live::testbed::{Member, Testbed};

/// Certificates are valid for this long before and after now. It exceeds every jump of the `clock`
/// fault, which the schedule does not count as an impairment.
const VALIDITY_EACH_WAY: Duration = Duration::from_secs(3 * 365 * 86_400);

fn validity() -> Validity {
    let now = SystemTime::now();
    Validity {
        from: now - VALIDITY_EACH_WAY,
        until: now + VALIDITY_EACH_WAY,
    }
}

/// A CA, and an admin certificate from it.
#[derive(Debug)]
pub(super) struct Ca {
    authority: Authority,
    pub(super) pem: String,
    admin: Issued,
}

impl Ca {
    pub(super) fn create(cluster: ClusterId) -> Result<Self, String> {
        let (authority, own) = Authority::create(cluster, validity()).map_err(text)?;
        let admin = authority.issue(&Identity::Admin(name("jepsen")), &[], validity());
        Ok(Self {
            authority,
            pem: own.cert_pem,
            admin: admin.map_err(text)?,
        })
    }

    pub(super) const fn key(&self) -> Digest {
        self.authority.info().key
    }

    /// Issues a certificate with a new key for a member at its address.
    pub(super) fn issue(&self, member: Member, testbed: &Testbed) -> Result<Issued, String> {
        let identity = match member {
            Member::Master(id) => Identity::Master(MasterId::new(id)),
            Member::Node(id) => Identity::Node(NodeId::new(id)),
        };
        let hosts = [testbed.address(member).grpc.ip().to_string()];
        let issued = self.authority.issue(&identity, &hosts, validity());
        issued.map_err(text)
    }

    /// Returns a connector that shows this CA's admin certificate and trusts `bundle`.
    pub(super) fn admin(&self, bundle: &str) -> Result<Connector, String> {
        let (cert, key) = (&self.admin.cert_pem, &self.admin.key_pem);
        let builder = Connector::builder().ca_pem(bundle);
        builder.certificate_pem(cert, key).build().map_err(text)
    }
}

/// Returns a connector that sends `token` and trusts `bundle`.
pub(super) fn user(token: &Token, bundle: &str) -> Result<Connector, String> {
    let builder = Connector::builder().ca_pem(bundle);
    builder.token(token.expose()).build().map_err(text)
}

/// The directory with each member's certificate, key and CA bundle. It is outside the data
/// directories, which faults destroy.
#[derive(Debug)]
pub(super) struct Files(pub(super) PathBuf);

impl Files {
    /// Returns the flags that name a member's files.
    pub(super) fn flags(&self, member: Member) -> Vec<String> {
        let flags = [
            ("--tls-cert", "pem"),
            ("--tls-key", "key"),
            ("--tls-ca", "ca.pem"),
        ];
        let words = |(flag, extension): (&str, &str)| {
            [
                flag.to_owned(),
                self.path(member, extension).display().to_string(),
            ]
        };
        flags.into_iter().flat_map(words).collect()
    }

    pub(super) fn write_certificate(&self, member: Member, issued: &Issued) -> Result<(), String> {
        self.replace(member, "key", &issued.key_pem)?;
        self.replace(member, "pem", &issued.cert_pem)
    }

    pub(super) fn write_bundle(&self, member: Member, bundle: &str) -> Result<(), String> {
        self.replace(member, "ca.pem", bundle)
    }

    fn path(&self, member: Member, extension: &str) -> PathBuf {
        let stem = member.to_string().replace(' ', "-");
        self.0.join(format!("{stem}.{extension}"))
    }

    /// Replaces a file atomically, with mode 0600.
    fn replace(&self, member: Member, extension: &str, contents: &str) -> Result<(), String> {
        let path = self.path(member, extension);
        let write = || -> std::io::Result<()> {
            std::fs::create_dir_all(&self.0)?;
            let mut file = tempfile::NamedTempFile::new_in(&self.0)?;
            file.write_all(contents.as_bytes())?;
            file.persist(&path)?;
            Ok(())
        };
        write().map_err(|why| format!("cannot write {}: {why}", path.display()))
    }
}
