//! The certificates of `catena dev --secure`, which it creates and renews at each start.

use std::time::{Duration, SystemTime};

use catena_client::Connector;
use catena_proto::access::{Identity, Name};
use catena_proto::ids::{ClusterId, MasterId, NodeId};
use catena_security::issue::{Authority, Issued, Validity};
use catena_security::{
    CertificateInfo, EXPIRY_WARNING_DEFAULT, Security, SecurityConfig, TlsFiles, TlsMode,
};

use super::layout::{ClusterFile, Layout};
use crate::cert_dir::{self, CertDir, LOCAL_HOSTS, first_certificate};
use crate::cli::exit::Failure;

const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// The identities in which `catena dev` itself acts on a secured cluster.
#[derive(Debug)]
pub(super) struct Credentials {
    /// An admin's connector. Its certificate is in no file, so revoking the printed one does not
    /// keep the cluster from starting.
    pub(super) admin: Connector,
    /// A node's connector, for handing out the access table in place of masters.
    pub(super) node: Connector,
    /// The keys of master 1, for signing snapshots in place of masters.
    pub(super) signer: Security,
}

/// Parses a name that is a constant of this program.
pub(super) fn name(text: &'static str) -> Name {
    text.parse().expect("a valid name")
}

/// Returns the identity of the admin certificate that `catena dev` prints.
pub(super) fn admin() -> Identity {
    Identity::Admin(name("dev"))
}

/// Returns the keys with which snapshots are signed and verified; none in a plaintext cluster.
pub(super) fn signer(credentials: Option<&Credentials>) -> Security {
    credentials
        .map(|credentials| credentials.signer.clone())
        .unwrap_or_default()
}

/// Creates the certificates that are missing, and renews those that expire soon. Returns `None` for
/// a plaintext cluster. Blocks.
pub(super) fn prepare(
    layout: &Layout,
    cluster: &ClusterFile,
) -> Result<Option<Credentials>, Failure> {
    if !cluster.secure {
        return Ok(None);
    }
    let dir = CertDir::create(&layout.certs_dir())?;
    let failed = |why: &dyn std::fmt::Display| failed(&dir, why);
    let ca = authority(&dir, cluster.cluster_id)?;
    let trusted = cert_dir::read_certificates(&dir.ca().cert)?;
    let first_master = Identity::Master(MasterId::new(1));
    let masters = cluster
        .masters
        .iter()
        .map(|master| MasterId::new(master.id));
    let nodes = cluster.nodes.iter().map(|node| NodeId::new(node.id));
    let identities = masters
        .map(Identity::Master)
        .chain(nodes.map(Identity::Node));
    for identity in identities.chain([first_master.clone(), admin()]) {
        let files = dir.files_of(&identity);
        let old = first_certificate(&files.cert);
        let is_usable = |old: &CertificateInfo| {
            lasts(old) && files.key.exists() && trusted.iter().any(|ca| ca.subject == old.issuer)
        };
        if !old.as_ref().is_some_and(is_usable) {
            let issued = issue(&dir, &ca, &identity)?;
            // If this is interrupted, the next start must not pair the new key with the old file.
            let _ = std::fs::remove_file(&files.cert);
            cert_dir::write_pair(&files, &issued)?;
        }
    }
    let connector = |identity: Identity| {
        let issued = issue(&dir, &ca, &identity)?;
        let builder = Connector::builder().ca_file(dir.ca().cert);
        let builder = builder.certificate_pem(issued.cert_pem, issued.key_pem);
        builder.build().map_err(|why| failed(&why))
    };
    let signing = SecurityConfig {
        tls: TlsMode::Require,
        files: Some(TlsFiles {
            own: dir.files_of(&first_master),
            ca: dir.ca().cert,
            user_ca: None,
            users_of: None,
            server: None,
        }),
        ..SecurityConfig::default()
    };
    let signer = if cluster.masters.is_empty() {
        Security::load(signing, cluster.cluster_id, first_master)
    } else {
        Ok(Security::default())
    };
    Ok(Some(Credentials {
        admin: connector(Identity::Admin(name("catena-dev")))?,
        node: connector(Identity::Node(NodeId::new(1)))?,
        signer: signer.map_err(|why| failed(&why))?,
    }))
}

/// Loads the CA, or replaces it if it is incomplete or expires soon.
fn authority(dir: &CertDir, cluster: ClusterId) -> Result<Authority, Failure> {
    let files = dir.ca();
    if files.cert.exists() && files.key.exists() {
        let ca = Authority::load(&files, Some(cluster)).map_err(|why| failed(dir, &why))?;
        if lasts(ca.info()) {
            return Ok(ca);
        }
    }
    let created = Authority::create(cluster, Validity::from_now(10 * YEAR));
    let (ca, issued) = created.map_err(|why| failed(dir, &why))?;
    dir.keep_old_ca(true)?;
    // If this is interrupted, the next start must find the CA incomplete.
    let _ = std::fs::remove_file(&files.key);
    dir.write_ca(&issued, &[])?;
    Ok(ca)
}

/// Returns true if a certificate is valid now, and raises no expiry alarm.
fn lasts(info: &CertificateInfo) -> bool {
    let now = SystemTime::now();
    info.not_before <= now && now + EXPIRY_WARNING_DEFAULT < info.not_after
}

fn issue(dir: &CertDir, ca: &Authority, identity: &Identity) -> Result<Issued, Failure> {
    let hosts = LOCAL_HOSTS.map(String::from);
    let hosts: &[String] = if identity.is_process() { &hosts } else { &[] };
    let issued = ca.issue(identity, hosts, Validity::from_now(YEAR));
    issued.map_err(|why| failed(dir, &why))
}

fn failed(dir: &CertDir, why: &dyn std::fmt::Display) -> Failure {
    Failure::local(
        format!("preparing the certificates in {}", dir.path().display()),
        why,
        "delete the file that is named, and the next start creates it again",
    )
}
