//! `catena cert show`, and the description of a certificate that the other commands print.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use catena_security::CertificateInfo;
use serde::Serialize;

use crate::cert_dir::{cluster_of, read_certificates};
use crate::cli::exit::Failure;
use crate::cli::output::{self, Format, Output, printable};

/// The JSON output for one certificate.
#[derive(Clone, Debug, Serialize)]
pub(super) struct CertificateLine {
    file: String,
    /// Such as `node/1`; null for a CA, and for a certificate without a Catena URI.
    identity: Option<String>,
    cluster_id: Option<String>,
    is_ca: bool,
    subject: String,
    issuer: String,
    hosts: Vec<String>,
    not_before: String,
    not_after: String,
    /// `valid`, `expired` or `not_yet_valid`, by the dates alone.
    status: &'static str,
    /// The SHA-256 of the public key.
    key: String,
}

impl CertificateLine {
    /// Describes a certificate in `file`.
    pub(super) fn new(file: &Path, info: &CertificateInfo) -> Self {
        let status = match SystemTime::now() {
            now if now > info.not_after => "expired",
            now if now < info.not_before => "not_yet_valid",
            _ => "valid",
        };
        Self {
            file: file.display().to_string(),
            identity: info
                .identities()
                .next()
                .map(|(_, identity)| identity.to_string()),
            cluster_id: cluster_of(info).map(|id| id.to_string()),
            is_ca: info.is_ca,
            subject: info.subject.clone(),
            issuer: info.issuer.clone(),
            hosts: info.hosts.clone(),
            not_before: date(info.not_before),
            not_after: date(info.not_after),
            status,
            key: info.key.to_string(),
        }
    }

    fn text(&self) -> String {
        let identity = match (&self.identity, self.is_ca) {
            (_, true) => "none: this is a CA",
            (Some(identity), _) => identity,
            (None, _) => "none: it has no URI of the form catena://CLUSTER_ID/KIND/NAME",
        };
        let status = self.status.replace('_', " ");
        let dates = format!("{} to {} ({status})", self.not_before, self.not_after);
        let fields = [
            ("identity", identity),
            ("cluster", self.cluster_id.as_deref().unwrap_or_default()),
            ("subject", &self.subject),
            ("hosts", &self.hosts.join(", ")),
            ("dates", &dates),
            ("issuer", &self.issuer),
            ("key", &self.key),
        ];
        let known = fields.iter().filter(|(_, value)| !value.is_empty());
        let lines =
            known.map(|(name, value)| format!("  {name:9} {}\n", printable(value.as_bytes())));
        format!("{}\n{}", self.file, lines.collect::<String>())
    }
}

/// Formats a time as RFC 3339 in UTC.
pub(super) fn date(time: SystemTime) -> String {
    let mut text = String::new();
    // `to_string` would panic on a year that does not have four digits.
    let _ = write!(text, "{}", humantime::format_rfc3339_seconds(time));
    text
}

/// Describes the certificates of all usable files, and fails if any file is not.
pub(super) fn run(files: &[PathBuf], format: Format, output: &mut Output) -> Result<(), Failure> {
    let mut last_failure = None;
    for file in files {
        let infos = read_certificates(file).unwrap_or_else(|failure| {
            if let Some(earlier) = last_failure.replace(failure) {
                output::report(format, &earlier);
            }
            Vec::new()
        });
        for line in infos.iter().map(|info| CertificateLine::new(file, info)) {
            if output.is_json() {
                output.json(&line)?
            } else {
                output.bytes(line.text().as_bytes())?
            }
        }
    }
    output.flush()?;
    last_failure.map_or(Ok(()), Err)
}
