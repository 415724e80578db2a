//! Measures the disk and memory use of the nodes, from their data directories and `/proc`.

use std::path::Path;

use super::verdict::Usage;
use super::{Abort, Cluster};

impl Usage {
    /// Returns the larger value of each field.
    pub(super) fn max(self, other: Self) -> Self {
        Self {
            state_bytes: self.state_bytes.max(other.state_bytes),
            log_bytes: self.log_bytes.max(other.log_bytes),
            resident_bytes: self.resident_bytes.max(other.resident_bytes),
        }
    }
}

/// Returns the maximum over all nodes of the state size, log size and memory use. Memory use is the
/// peak since the node started.
pub(super) async fn largest(cluster: &Cluster<'_>) -> Result<Usage, Abort> {
    let nodes = cluster.directories.iter();
    let nodes = nodes.map(|(node, directory)| (cluster.testbed.pid(*node), directory.clone()));
    let nodes: Vec<_> = nodes.collect();
    let measured = tokio::task::spawn_blocking(move || {
        let usages = nodes.into_iter().map(|(pid, directory)| Usage {
            state_bytes: directory_bytes(&directory.join("state")),
            log_bytes: directory_bytes(&directory.join("log")),
            resident_bytes: pid.and_then(peak_resident_bytes).unwrap_or(0),
        });
        usages.fold(Usage::default(), Usage::max)
    });
    let measured = measured.await;
    measured.map_err(|why| Abort::Harness(format!("measuring the nodes: {why}")))
}

/// Returns the total size in bytes of the files under `path`. Files that disappear during the walk
/// count as empty.
fn directory_bytes(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    });
    sizes.sum()
}

fn peak_resident_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}
