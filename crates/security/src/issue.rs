//! A certificate authority for one cluster. Keys are ECDSA P-256, which every TLS library supports.

use std::fmt;
use std::time::{Duration, SystemTime};

use catena_proto::access::{Digest, Identity};
use catena_proto::ids::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
};
use rustls::pki_types::ServerName;
use time::OffsetDateTime;

use crate::certificate::{CertificateInfo, unix_seconds};
use crate::files::KeyPairPem;
use crate::{KeyPairFiles, SecurityError};

/// The time by which a certificate is backdated, so that a machine with a slow clock accepts it.
pub(crate) const BACKDATE: Duration = Duration::from_secs(7 * 86_400);
/// The longest validity period. Longer ones are shortened, to stay within the dates that X.509 can
/// express.
const VALIDITY_MAX: Duration = Duration::from_secs(1000 * 365 * 86_400);

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The time from which the certificate is valid.
    pub from: SystemTime,
    /// The time until which the certificate is valid, inclusive.
    pub until: SystemTime,
}

impl Validity {
    /// Returns a period that began a week ago and ends after `duration`.
    #[must_use]
    pub fn from_now(duration: Duration) -> Self {
        let now = SystemTime::now();
        Self {
            from: now - BACKDATE,
            until: now + duration.min(VALIDITY_MAX),
        }
    }
}

/// A new certificate and its private key, in PEM. `Debug` hides the key.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub cert_pem: String,
    /// The private key, in PKCS #8.
    pub key_pem: String,
    /// The fields of the certificate.
    pub info: CertificateInfo,
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Issued").field(&self.info).finish()
    }
}

/// A CA that can issue the certificates of a cluster.
pub struct Authority {
    cluster: ClusterId,
    issuer: Issuer<'static, KeyPair>,
    info: CertificateInfo,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Authority").field(&self.info).finish()
    }
}

fn failed(why: impl fmt::Display) -> SecurityError {
    SecurityError::new(format!("cannot create the certificate: {why}"))
}

impl Authority {
    /// Creates a CA, and returns it with its certificate and key. The certificate records the
    /// cluster as the URI `catena://CLUSTER`.
    ///
    /// # Errors
    /// The system's random source fails, or a date is out of range.
    pub fn create(cluster: ClusterId, validity: Validity) -> Result<(Self, Issued), SecurityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        Self::with_key(cluster, key, validity)
    }

    /// Returns this CA for another cluster, with a certificate and key like [`Self::create`].
    ///
    /// The certificate of a CA that records a cluster is signed anew, with the same name and key.
    /// Either certificate then verifies what the other has issued. For a CA that records none, the
    /// certificate is `None`, and the old one serves.
    ///
    /// # Errors
    /// Signing fails.
    pub fn for_cluster(self, cluster: ClusterId) -> Result<(Self, Option<Issued>), SecurityError> {
        if recorded_cluster(&self.info).is_none() {
            return Ok((Self { cluster, ..self }, None));
        }
        let key = KeyPair::from_pem(&self.key_pem()).map_err(failed)?;
        let validity = Validity {
            from: self.info.not_before,
            until: self.info.not_after,
        };
        let (authority, issued) = Self::with_key(cluster, key, validity)?;
        Ok((authority, Some(issued)))
    }

    /// Returns the CA's private key, in PKCS #8.
    #[must_use]
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    fn with_key(
        cluster: ClusterId,
        key: KeyPair,
        validity: Validity,
    ) -> Result<(Self, Issued), SecurityError> {
        // Two CAs that are trusted together during a rotation need different names.
        let name = format!(
            "Catena CA {}",
            Digest::of(&key.subject_public_key_info()).short()
        );
        let mut params = parameters(&name, &format!("catena://{cluster}"), &[], validity)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let issued = issued(&params.self_signed(&key).map_err(failed)?, &key)?;
        let authority = Self {
            cluster,
            issuer: Issuer::new(params, key),
            info: issued.info.clone(),
        };
        Ok((authority, issued))
    }

    /// Loads the CA whose key is in `files.key`; `files.cert` may be a bundle. `cluster` is needed
    /// for a CA that [`Authority::create`] did not make. Blocks.
    ///
    /// # Errors
    /// A file is unusable, the key belongs to no CA in the bundle, or the cluster is unknown.
    pub fn load(files: &KeyPairFiles, cluster: Option<ClusterId>) -> Result<Self, SecurityError> {
        let KeyPairPem { cert, key } = KeyPairPem::read(files)?;
        let pair = KeyPair::try_from(&key.private_key()?).map_err(|_| {
            key.error("unsupported CA key: use an ECDSA, Ed25519 or RSA key in PKCS #8 format")
        })?;
        let digest = Digest::of(&pair.subject_public_key_info());
        let mut bundle = cert.certificates()?.into_iter();
        let found = bundle.find_map(|der| {
            let info = CertificateInfo::parse(&der).ok()?;
            (info.is_ca && info.key == digest).then_some((der, info))
        });
        let (der, info) = found.ok_or_else(|| {
            key.error(format!(
                "the key belongs to no CA certificate in {}",
                cert.path.display()
            ))
        })?;
        let cluster = cluster
            .or(recorded_cluster(&info))
            .ok_or_else(|| cert.error("the CA does not record a cluster: give the cluster ID"))?;
        Ok(Self {
            cluster,
            issuer: Issuer::from_ca_cert_der(&der, pair).map_err(|why| cert.error(why))?,
            info,
        })
    }

    /// Returns the cluster that the CA's certificates name.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the fields of the CA's own certificate.
    #[must_use]
    pub const fn info(&self) -> &CertificateInfo {
        &self.info
    }

    /// Issues a certificate with a new key. `hosts` are the DNS names and IP addresses at which
    /// clients reach a node or master. Only those two can act as servers.
    ///
    /// # Errors
    /// A host is invalid, or signing fails.
    pub fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        validity: Validity,
    ) -> Result<Issued, SecurityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let name = match identity {
            Identity::Admin(name) | Identity::User(name) => name.to_string(),
            Identity::Node(id) => format!("node {id}"),
            Identity::Master(id) => format!("master {id}"),
        };
        let mut params = parameters(&name, &identity.uri(self.cluster), hosts, validity)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.is_process() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        issued(&params.signed_by(&key, &self.issuer).map_err(failed)?, &key)
    }
}

fn recorded_cluster(ca: &CertificateInfo) -> Option<ClusterId> {
    let mut uris = ca.uris.iter();
    uris.find_map(|uri| uri.strip_prefix("catena://")?.parse().ok())
}

fn parameters(
    name: &str,
    uri: &str,
    hosts: &[String],
    validity: Validity,
) -> Result<CertificateParams, SecurityError> {
    for host in hosts {
        if ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_err() {
            return Err(SecurityError::new(format!(
                "{host:?} is not a DNS name or an IP address: give the host without a port"
            )));
        }
    }
    let date = |time: SystemTime| {
        let seconds = i64::try_from(unix_seconds(time)).map_err(failed)?;
        OffsetDateTime::from_unix_timestamp(seconds).map_err(failed)
    };
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params
        .subject_alt_names
        .push(SanType::URI(uri.try_into().map_err(failed)?));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (date(validity.from)?, date(validity.until)?);
    Ok(params)
}

fn issued(certificate: &rcgen::Certificate, key: &KeyPair) -> Result<Issued, SecurityError> {
    Ok(Issued {
        cert_pem: certificate.pem(),
        key_pem: key.serialize_pem(),
        info: CertificateInfo::parse(certificate.der()).map_err(failed)?,
    })
}
