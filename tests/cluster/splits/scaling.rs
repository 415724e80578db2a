//! Automatic splitting on real processes: advice while it is off, splits by size, and growth under
//! load.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use catena_client::Batch;
use catena_proto::rng::Rng;
use catena_testkit::{http, require, wait_until};
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::harness::contents::Contents;

/// Returns the members of every chain.
fn chains(cluster: &Cluster) -> Vec<BTreeSet<u64>> {
    let status = cluster.status().unwrap_or(Value::Null);
    let members = |chain: &Value| {
        let members = chain["members"].as_array().into_iter().flatten();
        members
            .filter_map(|member| member["node"].as_u64())
            .collect()
    };
    let chains = status["chains"].as_array().into_iter().flatten();
    chains.map(members).collect()
}

#[test]
fn a_large_shard_gets_advice_and_is_split_only_after_scaling_is_enabled() {
    let cluster = Cluster::start(&["--masters", "1"]);
    cluster.wait_healthy();
    // Long keys reach the smallest limit with few writes.
    let contents = Contents::write(&cluster, &"user/".repeat(46), 220);
    let mut bytes = 0;
    wait_until("the shard is measured", || {
        let status = cluster.status().unwrap_or(Value::Null);
        bytes = status["chains"][0]["bytes"].as_u64().unwrap_or(0);
        bytes > 100_000
    });

    cluster.run(&["scaling", "set"]).ended(2);
    let refused = cluster.run(&["scaling", "set", "--shard-size-max", "1KiB"]);
    assert!(refused.stderr.contains("choose 65536 to"), "{refused:?}");
    let limit = (bytes * 3 / 4).to_string();
    let policy = cluster.json(&["scaling", "set", "--shard-size-max", &limit]);
    assert_eq!(policy["enabled"], false);
    cluster.run(&["controller", "resume"]).ended(0);
    assert_eq!(
        cluster.json(&["scaling", "enable", "--dry-run"])["enabled"],
        true
    );

    wait_until("the status has advice", || {
        let text = cluster.run(&["status"]).ended(0).text();
        text.contains("shard 1 is too large") && text.contains("`catena scaling enable`")
    });
    let status = cluster.status().expect("the status request succeeds");
    assert_eq!(status["scaling"]["enabled"], false);
    assert_eq!(status["scaling"]["findings"][0]["kind"], "too-large");
    assert_eq!(status["chains"][0]["state"], "healthy");
    assert_eq!(status["alarms"], json!([]));
    let why = cluster.json(&["why", "scaling"]);
    assert_eq!(why["to_do"][0], status["scaling"]["findings"][0]["to_do"]);

    cluster.run(&["scaling", "enable"]).ended(0);
    wait_until("the shard is split", || chains(&cluster).len() == 2);
    cluster.wait_healthy();
    contents.check(&cluster);
    assert_eq!(cluster.json(&["scaling", "status"])["splits_last_hour"], 1);
    let metrics = http::get(&cluster.master(1).http, "/metrics").body;
    assert!(metrics.contains("catena_master_scaling_splits_last_hour 1"));
}

#[test]
fn a_split_avoids_the_keys_of_recent_batches_and_shows_their_share() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1", "--replicas", "1"]);
    cluster.wait_healthy();
    let (runtime, client) = cluster.patient_client();
    let key = |no: u32| format!("k/{no:03}");
    let all = (0..1000).fold(Batch::new(), |batch, no| batch.put(key(no), "value"));
    runtime.block_on(client.batch(all)).expect("a batch");
    let dry_run =
        |flags: &[&str]| cluster.json(&[&["chain", "split", "1", "--dry-run"], flags].concat());

    wait_until("the shard is measured", || {
        let status = cluster.status().unwrap_or(Value::Null);
        status["chains"][0]["bytes"].as_u64() > Some(0)
    });
    // The median is inside every batch.
    wait_until("the masters have sampled the batches", || {
        for _ in 0..40 {
            let batch = Batch::new().put(key(400), "value").put(key(900), "value");
            runtime.block_on(client.batch(batch)).expect("a batch");
        }
        // The batch that wrote all keys is among the samples too.
        let percent = dry_run(&[])["spanning_percent"].as_u64();
        percent.is_some_and(|percent| percent < 10)
    });
    let chosen = dry_run(&[]);
    assert!(chosen["key"].as_str() <= Some("k/400"), "{chosen}");
    // The node's listeners send a few requests of their own, which are sampled too.
    let median = dry_run(&["--at", "k/500"]);
    assert!(median["spanning_percent"].as_u64() > Some(90), "{median}");
}

#[test]
fn a_rate_or_size_that_an_operator_has_set_holds_until_it_is_auto_again() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1", "--replicas", "1"]);
    cluster.wait_healthy();
    let by_capacity =
        |rate| cluster.json(&["scaling", "set", "--hot-requests", rate])["hot_by_capacity"] == true;
    assert_eq!(["20000", "auto"].map(by_capacity), [false, true]);
    wait_until("the level lets 300 be a choice too", || !by_capacity("300"));
    assert!(by_capacity("auto"));
    assert_eq!(cluster.json(&["scaling", "status"])["shard_bytes_max"], 0);
    let size = |size| cluster.run(&["scaling", "set", "--shard-size-max", size]);
    assert!(size("4GiB").ended(0).text().contains("above 4.0 GiB"));
    assert!(size("auto").ended(0).text().contains("an automatic size"));
    size("0").ended(2);
    cluster
        .run(&["scaling", "set", "--hot-requests", "many"])
        .ended(2);
}

#[test]
fn half_of_a_hot_shard_moves_to_idle_nodes_without_a_failed_request() {
    if require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "6"]);
    cluster.wait_healthy();
    let (runtime, client) = cluster.patient_client();
    let stop = Arc::new(AtomicBool::new(false));
    let writers = [1, 2, 3, 4].map(|seed| {
        let (client, stop) = (client.clone(), Arc::clone(&stop));
        runtime.spawn(async move {
            let mut rng = Rng::new(seed);
            while !stop.load(Ordering::Relaxed) {
                let key = format!("user/{:05}", rng.below(10_000));
                client.put(key, "value").await.expect("no put fails");
            }
        })
    });

    // A busy machine may stay below the default rate.
    cluster.json(&["scaling", "enable", "--hot-requests", "20"]);
    wait_until("the shard is split", || chains(&cluster).len() == 2);
    wait_until(
        "the halves have no node in common",
        || matches!(&chains(&cluster)[..], [lower, upper] if lower.is_disjoint(upper)),
    );
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        runtime.block_on(writer).expect("the writer succeeds");
    }
    let status = cluster.status().expect("the status request succeeds");
    let bound = status["chains"][1]["start"].as_str().expect("a text key");
    assert!(("user/04".."user/06").contains(&bound), "{bound}");
}
