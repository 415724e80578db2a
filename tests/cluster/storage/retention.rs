//! The setting `log_retained_bytes` applies without a restart.

use catena_testkit::wait_until;

use crate::harness::{self, Cluster};

const MIB: u64 = 1 << 20;

/// Writes 130 MiB.
fn fill(cluster: &Cluster) {
    let fill = "bench --workload get --seconds 1 --clients 2 --keys 130 --value-size 1048576 --timeout 60s";
    cluster.run(&fill.split(' ').collect::<Vec<_>>()).ended(0);
}

const ONE_NODE: [&str; 6] = ["--masters", "1", "--nodes", "1", "--replicas", "1"];

#[test]
#[ignore = "slow"]
fn the_retention_applies_from_the_first_start_and_can_be_raised_and_lowered() {
    let scratch = tempfile::tempdir().expect("a directory");
    let settings = "log_retained_bytes = 67108864\n";
    let settings = harness::write(scratch.path(), "settings.toml", settings);
    let cluster = Cluster::start(&[&ONE_NODE[..], &["--settings", &settings]].concat());
    let set = |value| cluster.run(&["settings", "set", "log_retained_bytes", value, "--at-once"]);
    fill(&cluster);
    wait_until("the log is trimmed", || cluster.log_bytes(1) <= 96 * MIB);

    let version = || cluster.node_status(1).map(|status| status.settings_version);
    let before = version();
    set("1GiB").ended(0);
    wait_until("the node has the setting", || version() > before);
    fill(&cluster);
    wait_until("the log keeps all writes", || {
        cluster.log_bytes(1) > 128 * MIB
    });

    set("64MiB").ended(0);
    wait_until("the log is trimmed again", || {
        cluster.log_bytes(1) <= 96 * MIB
    });
}
