//! Sends one unary gRPC call many times with `h2load`, and parses its report.
//!
//! `h2load` counts a failed call as a success, because its HTTP status is 200. The caller must
//! verify the calls.

use std::path::Path;
use std::time::Duration;

use crate::BoxError;
use crate::systems::process::{Child, command};

const CONNECTIONS: u64 = 8;
const CALLS_PER_CONNECTION: u64 = 32;
/// The number of calls in flight.
pub(crate) const IN_FLIGHT: u64 = CONNECTIONS * CALLS_PER_CONNECTION;
/// Seconds without a response after which `h2load` gives up a connection.
const INACTIVITY_TIMEOUT: &str = "10";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of one run.
#[derive(Debug, PartialEq)]
pub(crate) struct Report {
    pub(crate) per_second: f64,
    /// The total size of the response bodies. A failed call has none.
    pub(crate) data_bytes: u64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

/// Sends `calls` calls with the encoded `message` to `url`.
pub(crate) async fn run(
    binary: &Path,
    url: &str,
    message: &[u8],
    calls: u64,
) -> Result<Report, BoxError> {
    let dir = tempfile::Builder::new().prefix("catena-peers-").tempdir()?;
    let (body, log) = (dir.path().join("body"), dir.path().join("calls"));
    // gRPC's framing: a flag for compression, and the length.
    let length = u32::try_from(message.len())?.to_be_bytes();
    std::fs::write(&body, [&[0][..], &length, message].concat())?;
    let mut command = command(binary);
    command.arg(format!("--requests={calls}"));
    command.arg(format!("--clients={}", CONNECTIONS.min(calls)));
    command.arg(format!("--max-concurrent-streams={CALLS_PER_CONNECTION}"));
    command.args(["--connection-inactivity-timeout", INACTIVITY_TIMEOUT]);
    command.args(["-H", "content-type: application/grpc", "-H", "te: trailers"]);
    command
        .arg("--data")
        .arg(body)
        .arg("--log-file")
        .arg(&log)
        .arg(url);
    let mut child = Child::spawn(&mut command, dir.path().join("output"))?;
    while child.exit_status().is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let (output, log) = (
        child.output(),
        std::fs::read_to_string(log).unwrap_or_default(),
    );
    parse(&output, &log).ok_or_else(|| format!("h2load failed for {url}: {}", output.trim()).into())
}

/// Parses the summary, and the log, which has the start, status and microseconds of each call.
fn parse(output: &str, log: &str) -> Option<Report> {
    let field = |line: &str, suffix: &str| {
        let line = output.lines().find(|it| it.starts_with(line))?;
        line.split(", ").find_map(|it| it.strip_suffix(suffix))
    };
    let latency = |line: &str| line.split('\t').nth(2)?.parse().ok();
    let mut latencies: Vec<u32> = log.lines().filter_map(latency).collect();
    latencies.sort_unstable();
    let percentile = |percent| latencies.get(latencies.len() * percent / 100).copied();
    Some(Report {
        per_second: field("finished in", " req/s")?.parse().ok()?,
        data_bytes: field("traffic:", ") data")?
            .rsplit('(')
            .next()?
            .parse()
            .ok()?,
        p50_us: percentile(50_usize)?.into(),
        p99_us: percentile(99)?.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_the_data_bytes_and_the_latencies_are_parsed() {
        let output = "finished in 2.05s, 9745.31 req/s, 1.26MB/s\n\
            traffic: 2.59MB (2715512) total, 39.65KB (40600) headers (space savings 95.94%), \
            2.16MB (2260000) data\n";
        let expected = Report {
            per_second: 9745.31,
            data_bytes: 2_260_000,
            p50_us: 20.0,
            p99_us: 30.0,
        };
        assert_eq!(
            parse(output, "1\t200\t30\n2\t200\t10\n3\t200\t20\n"),
            Some(expected)
        );
        assert_eq!(parse(output, ""), None);
    }
}
