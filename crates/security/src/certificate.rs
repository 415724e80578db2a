//! The fields of a certificate that Catena uses. Parsing a certificate does not verify it.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use catena_proto::access::{Digest, Identity};
use catena_proto::ids::ClusterId;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use crate::SecurityError;
use crate::files::PemFile;

/// The last second of the year 9999, which X.509 uses for "never".
const TIME_MAX_S: u64 = 253_402_300_799;

/// The fields of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The subject's common name, if it has exactly one.
    pub common_name: Option<String>,
    /// The URIs among the subject alternative names.
    pub uris: Vec<String>,
    /// The DNS names and IP addresses among the subject alternative names.
    pub hosts: Vec<String>,
    /// The digest of the public key, by which a certificate is revoked.
    pub key: Digest,
    /// The start of the validity period.
    pub not_before: SystemTime,
    /// The end of the validity period.
    pub not_after: SystemTime,
    /// True if the certificate may issue others.
    pub is_ca: bool,
}

impl CertificateInfo {
    pub(crate) fn parse(der: &[u8]) -> Result<Self, String> {
        let invalid = |why: &dyn std::fmt::Display| format!("invalid X.509 certificate: {why}");
        let (_, cert) = x509_parser::parse_x509_certificate(der).map_err(|why| invalid(&why))?;
        let names = cert
            .subject_alternative_name()
            .map_err(|why| invalid(&why))?;
        let (mut uris, mut hosts) = (Vec::new(), Vec::new());
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::URI(uri) => uris.push((*uri).to_owned()),
                GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => hosts.extend(ip(bytes).map(|ip| ip.to_string())),
                _ => {}
            }
        }
        let common_name = match cert.subject().iter_common_name().collect::<Vec<_>>()[..] {
            [only] => only.as_str().ok().map(str::to_owned),
            _ => None,
        };
        Ok(Self {
            subject: cert.subject().to_string(),
            issuer: cert.issuer().to_string(),
            common_name,
            uris,
            hosts,
            key: Digest::of(cert.public_key().raw),
            not_before: system_time(cert.validity().not_before),
            not_after: system_time(cert.validity().not_after),
            is_ca: cert.is_ca(),
        })
    }

    /// Returns the identities that the certificate's URIs name, each with its cluster.
    pub fn identities(&self) -> impl Iterator<Item = (ClusterId, Identity)> {
        self.uris.iter().filter_map(|uri| Identity::from_uri(uri))
    }
}

/// Reads the certificates of a PEM file, of which there is at least one. Blocks.
///
/// # Errors
/// The file is unreadable or holds no valid certificate.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateInfo>, SecurityError> {
    describe(&PemFile::read(path)?)
}

pub(crate) fn describe(file: &PemFile) -> Result<Vec<CertificateInfo>, SecurityError> {
    let parse = |der: &[u8]| CertificateInfo::parse(der).map_err(|why| file.error(why));
    file.certificates()?.iter().map(|der| parse(der)).collect()
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

fn system_time(time: ASN1Time) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}

pub(crate) fn unix_seconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

/// Formats Unix time as RFC 3339.
pub(crate) fn date(seconds: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(seconds.min(TIME_MAX_S));
    humantime::format_rfc3339_seconds(time).to_string()
}
