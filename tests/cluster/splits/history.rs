//! Watches that resume after their shards have moved. With one replica, each move leaves the
//! history behind. Each key is a counter, so a lost, repeated or reordered change shows.

use std::path::PathBuf;

use catena_client::{Cause, Seq, WatchRange};
use catena_testkit::wait_until;
use tokio::runtime::Runtime;

use super::watches::{Counts, KEYS, follow, follow_plainly, request};
use super::{connect, grpc, move_member, retry, run, start_placed};
use crate::harness::Cluster;

/// A cluster with shard 2 for the keys from `w`, and the tokens of a watch of those.
struct Scene {
    cluster: Cluster,
    runtime: Runtime,
    /// The nodes, of which the first has all shards at the start.
    nodes: Vec<u64>,
    /// A version from before all changes.
    first: Seq,
    counts: Counts,
    tokens: Vec<(String, Counts)>,
}

impl Scene {
    fn start(nodes: &str) -> Self {
        let (cluster, runtime) = (start_placed(nodes, "1"), Runtime::new().unwrap());
        let (mut nodes, solo) = (cluster.node_ids(), cluster.with_role(1, "solo"));
        nodes.sort_by_key(|node| *node != solo);
        // The log of a split-off shard cannot be replayed into an empty replica.
        retry(&cluster, "chain split 1 --at w");
        let first = Seq::new(cluster.json(&["put", "w", ""])["version"].as_u64().unwrap());
        let (counts, tokens) = Default::default();
        Self {
            cluster,
            runtime,
            nodes,
            first,
            counts,
            tokens,
        }
    }

    /// Takes a token, and then changes every key.
    fn write(&mut self) {
        self.runtime.block_on(async {
            let client = connect(&self.cluster, self.nodes[1]).await;
            let watch = client.watch(WatchRange::prefix("w/")).await.unwrap();
            self.tokens.push((watch.token(), self.counts.clone()));
            for key in KEYS {
                client.increment(key, 1).await.unwrap();
                *self.counts.0.entry(key.to_owned()).or_default() += 1;
            }
        });
    }

    /// Checks that every token and the first version resume.
    fn resume_all(&self) {
        self.runtime.block_on(async {
            let client = connect(&self.cluster, self.nodes[1]).await;
            for (token, seen) in &self.tokens {
                let watch = client.watch(WatchRange::prefix("w/").resume(token).unwrap());
                follow(watch.await.unwrap(), seen.clone(), self.counts.clone()).await;
            }
            for key in KEYS {
                let watch = client.watch(WatchRange::key(key).after(self.first));
                follow(
                    watch.await.unwrap(),
                    Counts::default(),
                    self.counts.only(key),
                )
                .await;
            }
            let mut kv = grpc(&self.cluster, self.nodes[1]).await;
            let messages = kv.watch(request(Vec::new(), Some(self.first.get()))).await;
            follow_plainly(
                messages.unwrap().into_inner(),
                Counts::default(),
                self.counts.clone(),
            )
            .await;
        });
    }

    fn step(&mut self, change: impl FnOnce(&Cluster)) {
        self.write();
        change(&self.cluster);
        self.resume_all();
    }

    fn pieces(&self, node: u64) -> Vec<PathBuf> {
        let files = std::fs::read_dir(self.cluster.node(node).dir.join("history"));
        files
            .into_iter()
            .flatten()
            .map(|file| file.unwrap().path())
            .collect()
    }
}

#[test]
#[ignore = "slow"]
fn history_follows_moves_splits_and_merges_and_outlasts_its_first_node() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut scene = Scene::start("3");
    let [first, second, third] = scene.nodes[..] else {
        unreachable!("there are three nodes");
    };
    scene.step(|cluster| retry(cluster, "chain split 2 --at w/m"));
    scene.step(|cluster| move_member(cluster, 3, first, second));
    scene.step(|cluster| move_member(cluster, 2, first, second));
    scene.step(|cluster| retry(cluster, "chain merge 2 --yes"));
    // Shard 4 keeps the log of shard 3, whose positions lead through that of shard 2.
    scene.step(|cluster| retry(cluster, "chain split 2 --at w/f"));
    scene.step(|cluster| move_member(cluster, 4, second, third));
    move_member(&scene.cluster, 1, first, third);

    run(&scene.cluster, &format!("node decommission {first} --yes"));
    scene.cluster.kill_all();
    for node in [second, third] {
        scene.cluster.restart(node);
    }
    scene.resume_all();
}

#[test]
#[ignore = "slow"]
fn a_deleted_replica_replaces_a_corrupt_copy_until_the_retention_ends() {
    let mut scene = Scene::start("2");
    let (old, new) = (scene.nodes[0], scene.nodes[1]);
    scene.step(|cluster| {
        // A transfer sends the applied state. Later records come with the log, and are no history.
        let version = cluster.json(&["put", "x", ""])["version"].as_f64().unwrap();
        wait_until("the writes are applied", || {
            cluster.gauge(old, "catena_replica_applied_seq{shard=\"2\"}") >= version
        });
        move_member(cluster, 2, old, new);
    });
    wait_until("the old replica is deleted", || {
        let metrics = scene.cluster.http_get(old, "/metrics").body;
        !metrics.contains("catena_replica_applied_seq{shard=\"2\"}")
    });
    // The new member copies in the background, and the deletion does not wait for that.
    let finished = || {
        scene
            .pieces(new)
            .into_iter()
            .find(|file| file.extension().is_none())
    };
    wait_until("the history is copied", || finished().is_some());
    let piece = finished().unwrap();
    scene.cluster.stop_node(old);
    scene.cluster.restart(old);
    std::fs::write(&piece, "corrupt").unwrap();
    scene.resume_all();
    wait_until("the piece is copied again", || {
        std::fs::read(&piece).is_ok_and(|bytes| bytes != b"corrupt")
    });

    run(
        &scene.cluster,
        "settings set history_retained_ms 1 --at-once",
    );
    let client = scene.runtime.block_on(connect(&scene.cluster, new));
    wait_until("the history is gone", || {
        let range = WatchRange::prefix("w/").resume(&scene.tokens[0].0).unwrap();
        let watch = scene.runtime.block_on(client.watch(range));
        watch.is_err_and(|error| matches!(error.cause(), Cause::Compacted { .. }))
            && scene.pieces(new).is_empty()
    });
}

#[test]
#[ignore = "slow"]
fn a_drain_ends_only_once_a_slow_copy_is_complete() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut scene = Scene::start("2");
    let (old, new) = (scene.nodes[0], scene.nodes[1]);
    run(
        &scene.cluster,
        "settings set repair_bytes_per_s 1MiB --at-once",
    );
    scene.write();
    scene.runtime.block_on(async {
        let client = connect(&scene.cluster, old).await;
        for _ in 0..100 {
            client.put("x", vec![0; 100_000]).await.unwrap();
        }
    });
    move_member(&scene.cluster, 1, old, new);
    scene.step(|cluster| move_member(cluster, 2, old, new));
    run(&scene.cluster, &format!("node drain {old} --yes"));
    scene.cluster.stop_node(old);
    scene.resume_all();
}
