//! The security metrics of a process, and the rate limit of its security log.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use rustls::pki_types::UnixTime;

use crate::certificate::{CertificateInfo, unix_seconds};

/// Maximum log lines per second about refused callers, who need no credentials to cause one.
const LOG_LINES_PER_SECOND_MAX: u32 = 10;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FileLabel {
    file: &'static str,
}

/// The security metrics of a process. `Metrics::register` describes each one.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Open plaintext connections to the ports for gRPC and Redis clients.
    pub plaintext_connections: Gauge,
    /// Open connections that have not authenticated.
    pub unauthenticated_connections: Gauge,
    pub(crate) plaintext_requests: Counter,
    pub(crate) handshake_failures: Counter,
    pub(crate) denied: Counter,
    pub(crate) reloads: Counter,
    pub(crate) alarms: Gauge,
    pub(crate) access_version: Gauge,
    expiry: Family<FileLabel, Gauge>,
    log_second: AtomicU64,
    log_lines: AtomicU32,
}

impl Metrics {
    /// Adds the metrics to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let gauges = [
            (
                "plaintext_connections",
                "Open connections to the ports for gRPC and Redis clients that do not use TLS",
                &self.plaintext_connections,
            ),
            (
                "unauthenticated_connections",
                "Open connections that have not authenticated yet",
                &self.unauthenticated_connections,
            ),
            (
                "security_alarms",
                "Number of open alarms about certificates and the deny file",
                &self.alarms,
            ),
            (
                "access_table_version",
                "Number of changes in the table of users and roles that is in effect",
                &self.access_version,
            ),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }
        let counters = [
            (
                "plaintext_requests",
                "Calls and streams that arrived without TLS, except health probes",
                &self.plaintext_requests,
            ),
            (
                "tls_handshake_failures",
                "Incoming TLS handshakes that failed",
                &self.handshake_failures,
            ),
            (
                "access_denied",
                "Requests that lacked TLS, credentials or rights, including those that audit mode allowed",
                &self.denied,
            ),
            (
                "tls_reloads",
                "Changes of the certificate files that took effect",
                &self.reloads,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        registry.register(
            "certificate_expiry_timestamp_seconds",
            "Unix time at which the first certificate in each file expires; only with TLS",
            self.expiry.clone(),
        );
    }

    pub(crate) fn set_expiry(&self, loaded: &[(&'static str, CertificateInfo)]) {
        for same_file in loaded.chunk_by(|a, b| a.0 == b.0) {
            if let Some((file, first)) = same_file.iter().min_by_key(|(_, info)| info.not_after) {
                let seconds = i64::try_from(unix_seconds(first.not_after)).unwrap_or(i64::MAX);
                self.expiry.get_or_create(&FileLabel { file }).set(seconds);
            }
        }
    }

    /// Returns true if another line about a refused caller may be logged now.
    pub(crate) fn may_log(&self) -> bool {
        let now = UnixTime::now().as_secs();
        if self.log_second.swap(now, Ordering::Relaxed) != now {
            self.log_lines.store(0, Ordering::Relaxed);
        }
        self.log_lines.fetch_add(1, Ordering::Relaxed) < LOG_LINES_PER_SECOND_MAX
    }
}
