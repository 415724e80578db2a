//! Many simulated nodes against real masters: the leader's push rate stays bounded when all nodes
//! reconnect at once, and a change costs each node only a small delta. The assertions compare
//! counts within one run, never times.

use serde_json::Value;

use crate::harness;

const NODES: u64 = 40;
const SHARDS: u64 = 200;
/// The encoded size of a three-member chain and its key range, with some headroom.
const ITEM_BYTES_MAX: u64 = 400;

#[test]
#[ignore = "slow"]
fn a_reconnect_storm_keeps_the_push_rate_of_the_leader_bounded() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let (nodes, shards) = (NODES.to_string(), SHARDS.to_string());
    let args = ["jepsen", "scale", "--nodes", &nodes, "--shards", &shards];
    let rest = ["--seconds", "4", "--output", "json"];
    let parts = harness::run(&[&args[..], &rest].concat()).ended(0).lines();
    let measured = |part: &str, name: &str| -> u64 {
        let found = parts.iter().find(|line| line["part"] == part);
        let found = found.and_then(|line: &Value| line[name].as_u64());
        found.unwrap_or_else(|| panic!("no {name} of {part}: {parts:#?}"))
    };
    let of_start = |name: &str| parts[0][name].as_f64().expect(name);
    assert!(of_start("serving_seconds") <= of_start("seconds"));
    assert!(of_start("nodes_cpu_s") > 0.0 && of_start("master_cores") > 0.0);
    assert!(measured("start", "subscriptions_opened") >= NODES);
    assert_eq!(measured("quiet", "subscriptions_opened"), 0);
    assert!(measured("reconnect", "subscriptions_opened") >= NODES);
    // A node that already has the newest config gets only a heartbeat.
    for name in ["messages_down_peak_per_s", "bytes_down_peak_per_s"] {
        let (quiet, storm) = (measured("quiet", name), measured("reconnect", name));
        assert!(
            storm <= 3 * quiet,
            "{name}: {quiet}, then {storm}: {parts:#?}"
        );
    }
    let change = measured("change", "bytes_down");
    assert!(change > 0, "the chain changes sent no bytes");
    assert!(
        change <= SHARDS * NODES * ITEM_BYTES_MAX,
        "{change} bytes for {SHARDS} changes and {NODES} nodes"
    );
}

#[test]
#[ignore = "slow"]
fn every_chain_serves_again_after_the_zone_of_the_leader_goes_silent() {
    let line = "jepsen scale --nodes 36 --shards 120 --seconds 1 --lose-zone 60 --output json";
    let args: Vec<&str> = line.split(' ').collect();
    let parts = harness::run(&args).ended(0).lines();
    let zone = parts.iter().find(|line| line["part"] == "zone");
    let zone = zone.expect("the phase has run");
    assert!(zone["blocked_chains"].is_null(), "{zone}");
    assert!(zone["subscriptions_opened"].as_u64() >= Some(24), "{zone}");
}
