//! The recovery of a home whose transactions other shards have prepared (T14).

use catena_client::{Batch, Client, Consistency, Options};
use catena_testkit::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::batches::values;
use crate::harness::{Cluster, signal};

const PREPARES: &str = "catena_transaction_open_prepares";

/// Loses the only node of the home of `a`, `m` and `z`, after the shard of `m` has voted and before
/// it has the verdict. With `is_decided`, the shard of `z` has applied the transaction. Returns the
/// output of the recovery, the values, and the log of the node of `m`.
fn lose_home(is_decided: bool) -> (Value, Vec<String>, String) {
    let layout = ["--nodes", "3", "--replicas", "1", "--split-keys", "g,t"];
    let mut cluster = Cluster::start(&[&["--masters", "1"], &layout[..]].concat());
    cluster.wait_healthy();
    cluster.json(&["controller", "pause", "placement"]);
    let [home, middle, last] = [1, 2, 3].map(|shard| cluster.with_role(shard, "solo"));
    let (runtime, client) = cluster.patient_client();
    let put = |value: &'static str| Batch::new().put("a", value).put("m", value).put("z", value);
    let send = |client: &Client| {
        let client = client.clone();
        runtime.spawn(async move { client.batch(put("new")).await })
    };

    // The home gives up an attempt after half a second, so a slow machine needs several.
    wait_until("the shard of `m` keeps its prepare", || {
        wait_until("the old values are written", || {
            runtime.block_on(client.batch(put("old"))).is_ok()
                && runtime.block_on(values(&client, &["m", "z"])) == ["old", "old"]
        });
        let endpoint = [cluster.node(home).addr.to_string()];
        let writer = runtime.block_on(Client::connect(endpoint, Options::default()));
        signal(cluster.pid(last), Signal::STOP);
        let sent = send(&writer.expect("a client"));
        wait_until("the shard of `m` has prepared", || {
            cluster.gauge(middle, PREPARES) > 0.0 || sent.is_finished()
        });
        let mut is_prepared = true;
        if is_decided {
            // The vote leaves with the commit of the prepare, which this write follows.
            runtime.block_on(client.put("n", "")).expect("a write");
            signal(cluster.pid(middle), Signal::STOP);
            signal(cluster.pid(last), Signal::CONT);
            is_prepared = runtime.block_on(sent).expect("no panic").is_ok()
                && runtime.block_on(values(&client, &["z"])) == ["new"];
            signal(cluster.pid(home), Signal::STOP);
            cluster.kill(middle);
            cluster.restart(middle);
        } else {
            signal(cluster.pid(home), Signal::STOP);
            sent.abort();
            cluster.kill(last);
            cluster.restart(last);
        }
        wait_until("the prepare stays, or has ended", || {
            runtime.block_on(client.put("n", "")).is_ok()
                && (cluster.gauge(middle, PREPARES) == 0.0
                    || cluster.gauge(middle, "catena_transaction_oldest_lock_seconds") > 1.0)
        });
        let is_kept = is_prepared && cluster.gauge(middle, PREPARES) > 0.0;
        if !is_kept {
            signal(cluster.pid(home), Signal::CONT);
        }
        is_kept
    });
    cluster.kill(home);

    // Only a read without any bound may pass the lock, which could be of the client's own batch.
    let stale = Consistency::Stale { lag_ms_max: None };
    let read = runtime.block_on(client.get_with("m", stale));
    assert_eq!(read.expect("a response").expect("a row").value, "old");
    let zero = ["get", "m", "--consistency", "seen=0", "--timeout", "2s"];
    assert_ne!(cluster.run(&zero).status, 0);

    let node = middle.to_string();
    let recover = |flag| cluster.run(&["chain", "recover", "1", &node, flag, "--output", "json"]);
    wait_until("the masters accept the recovery", || {
        recover("--dry-run").status == 0
    });
    let planned = recover("--dry-run").ended(0).json();
    assert!(cluster.gauge(middle, PREPARES) > 0.0);
    let done = recover("--yes").ended(0).json();
    assert_eq!(done["transactions"], planned["transactions"]);
    let values = runtime.block_on(values(&client, &["m", "z"]));
    (done, values, cluster.log(middle))
}

fn part(done: &Value) -> Value {
    let parts = done["transactions"].as_array().expect("a list");
    let part = parts.iter().find(|part| part["shard"] == 2);
    part.cloned().unwrap_or_default()
}

#[test]
#[ignore = "slow"]
fn a_recovery_completes_a_transaction_that_one_shard_has_applied() {
    let (done, values, _) = lose_home(true);
    assert_eq!(values, ["new", "new"]);
    let expected = json!({"shard": 2, "committed": true, "key_count": 1, "keys": ["m"]});
    assert_eq!(part(&done), expected);
}

#[test]
#[ignore = "slow"]
fn a_recovery_names_the_keys_of_a_transaction_that_it_aborts() {
    let (done, values, log) = lose_home(false);
    assert_eq!(values, ["old", "old"]);
    assert_eq!(part(&done)["committed"], false);
    let effects = done["effects"].to_string();
    assert!(effects.contains("had them confirmed: m"), "{effects}");
    assert!(log.contains("no decision after its recovery"), "{log}");
}
