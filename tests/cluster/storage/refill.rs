//! A new member that gets its rows in their stored form.

use catena_testkit::wait_until;

use crate::harness::Cluster;

fn run(cluster: &Cluster, line: &str) -> String {
    let args = Vec::from_iter(line.split(' '));
    cluster.run(&args).ended(0).text()
}

fn metric(cluster: &Cluster, node: u64, name: &str) -> u64 {
    let metrics = cluster.http_get(node, "/metrics").body;
    let value = |line: &str| line.strip_prefix(name)?.trim().parse().ok();
    metrics.lines().find_map(value).expect(name)
}

#[test]
#[ignore = "slow"]
fn a_moved_shard_arrives_compressed_and_whole_and_outlasts_a_crash() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "1"]);
    run(&cluster, "controller pause placement");
    let source = cluster.with_role(1, "solo");
    let target = 3 - source;
    run(&cluster, "put zz expiring --ttl 1h");
    run(
        &cluster,
        "bench --workload get --values json --value-size 1024 --keys 20000 --seconds 1 --timeout 60s",
    );
    // The log of a split's child lacks the earlier rows, so a new member needs a state transfer.
    run(&cluster, "chain split 1 --at ! --yes");
    run(&cluster, &format!("node compact {source} --timeout 60s"));
    let (rows, stored) = (
        run(&cluster, "scan"),
        metric(&cluster, source, "catena_state_bytes"),
    );
    assert!(rows.len() as u64 > 2 * stored);

    run(
        &cluster,
        &format!("chain add-member 2 {target} --wait-timeout 60s"),
    );
    let written = [
        "catena_state_bytes",
        "catena_compaction_written_bytes_total",
    ];
    let written = written.map(|name| metric(&cluster, target, name));
    assert!(
        written[0] + written[1] < stored * 13 / 10,
        "{written:?} for {stored}"
    );
    run(
        &cluster,
        &format!("chain remove-member 2 {source} --yes --wait-timeout 60s"),
    );
    cluster.kill(target);
    cluster.restart(target);
    wait_until("the shard serves", || {
        cluster.run(&["get", "zz"]).status == 0
    });
    assert!(run(&cluster, "scan") == rows);
    assert!(cluster.json(&["get", "zz"])["ttl_ms"].as_u64() > Some(3_000_000));
}
