//! Backups of a modeled shard under seeded faults, restored and compared with the model.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the store is a directory"
)]

mod clocks;
mod handover;
mod idle;
mod losses;
mod merges;
mod ranges;
mod splits;
mod standby;
mod transactions;
mod world;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use catena_backup::BackupStore;
use catena_backup::read::{Backup, Plan};
use catena_backup::ship::{Options, Shipper};
use catena_proto::ids::NodeId;
use catena_proto::restore::RestoredRow;
use parking_lot::Mutex;
use tempfile::TempDir;

use self::world::{CLUSTER, Node, World};

const RETENTION_MS: u64 = 1500;

struct Rig {
    dir: TempDir,
    store: BackupStore,
    world: Arc<Mutex<World>>,
}

impl Rig {
    fn new(seed: u64) -> Self {
        // A memory file system makes the many fsyncs free.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let dir = dir.expect("a directory");
        let store = BackupStore::open(&format!("file://{}", dir.path().display()));
        Self {
            dir,
            store: store.expect("an address"),
            world: Arc::new(Mutex::new(World::new(seed, 1))),
        }
    }

    /// Starts a node's process with a short schedule.
    fn start(&self, id: u64) -> Shipper {
        let mut options = Options::default();
        // Time passes only with writes, so the node must not wait for another one to fill a gap.
        options.interval = Duration::ZERO;
        options.full_interval = Duration::from_millis(600);
        options.retention = Duration::from_millis(RETENTION_MS);
        self.start_with(id, options)
    }

    /// Returns a rig whose one shard has many keys and a backup, with its tail, node 1. The schedule
    /// is the default one, and only a tail backs up.
    async fn with_default_schedule(seed: u64) -> (Self, Shipper) {
        let rig = Self::new(seed);
        rig.world.lock().is_spread = true;
        rig.world.lock().append_tail(1);
        rig.write(60);
        let node = rig.start_with(1, Options::default());
        settle(&node).await;
        node.check().await;
        (rig, node)
    }

    /// Lets one interval pass on `nodes`.
    async fn interval(&self, nodes: &[&Shipper]) {
        self.wait(5000);
        for node in nodes {
            while node.ship_logs().await {}
            while node.check().await {}
            node.maintain_copies().await;
        }
    }

    /// Returns the objects whose path contains `fragment`, sorted.
    fn objects_in(&self, fragment: &str) -> Vec<PathBuf> {
        let mut objects = self.objects();
        objects.retain(|path| path.to_string_lossy().contains(fragment));
        objects.sort();
        objects
    }

    fn start_with(&self, id: u64, mut options: Options) -> Shipper {
        options.bytes_per_s = u64::MAX;
        options.object_bytes = 300;
        let world = Arc::clone(&self.world);
        Shipper::new(
            &self.store,
            CLUSTER,
            NodeId::new(id),
            Arc::new(Node { id, world }),
            options,
        )
    }

    fn write(&self, records: usize) {
        (0..records).for_each(|_| self.world.lock().write());
    }

    fn now_ms(&self) -> u64 {
        self.world.lock().now_ms
    }

    async fn open(&self) -> Backup {
        Backup::open(&self.store, CLUSTER).await.expect("a store")
    }

    async fn restore(&self, to_ms: Option<u64>) -> (Plan, Vec<RestoredRow>) {
        let backup = self.open().await;
        let plan = backup.plan(to_ms).await.expect("a plan");
        let mut all = Vec::new();
        for shard in &plan.shards {
            let mut rows = backup.rows(shard.clone());
            while let Some(batch) = rows.next().await.expect("rows") {
                all.extend(batch);
            }
        }
        (plan, all)
    }

    fn objects(&self) -> Vec<PathBuf> {
        fn below(path: &Path) -> Vec<PathBuf> {
            let Ok(entries) = std::fs::read_dir(path) else {
                return vec![path.to_owned()];
            };
            entries
                .flatten()
                .flat_map(|entry| below(&entry.path()))
                .collect()
        }
        below(self.dir.path())
    }
}

/// Runs enough rounds for a gap, a new copy and its manifest.
async fn settle(shipper: &Shipper) {
    for _ in 0..4 {
        while shipper.ship_logs().await {}
        shipper.maintain_copies().await;
    }
}

/// Runs random steps. With `loses_log`, records may be trimmed or lost before they are uploaded.
async fn run_with_faults(rig: &Rig, loses_log: bool) {
    let mut nodes = [rig.start(1), rig.start(2)];
    settle(&nodes[0]).await;
    rig.world.lock().has_faults = true;
    for _ in 0..400 {
        let (step, at) = {
            let rng = &mut rig.world.lock().rng;
            (rng.below(40), rng.index(2))
        };
        match step {
            0..=11 => rig.write(2),
            12..=21 => drop(nodes[at].ship_logs().await),
            22..=24 => drop(nodes[at].check().await),
            25..=32 => nodes[at].maintain_copies().await,
            33..=35 => nodes[at] = rig.start(at as u64 + 1),
            36..=37 => rig.world.lock().tail = at as u64 + 1,
            38 if loses_log => rig.world.lock().trim(),
            39 if loses_log => rig.world.lock().recover(),
            _ => {}
        }
    }
    rig.world.lock().has_faults = false;
    let tail = rig.world.lock().tail;
    settle(&nodes[tail as usize - 1]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn every_listed_time_restores_the_state_of_that_time_under_faults() {
    let seeds = std::env::var("CATENA_TEST_SEEDS").map_or(6, |text| text.parse().expect("a count"));
    for seed in 0..seeds {
        let (rig, loses_log) = (Rig::new(seed), seed % 2 == 1);
        run_with_faults(&rig, loses_log).await;
        let backup = rig.open().await;
        assert_eq!(backup.verify().await, Ok(Vec::new()), "seed {seed}");
        let windows = backup.summarize().await.expect("a summary").windows;
        let now = rig.now_ms();
        assert_eq!(
            windows.last().map(|window| window.1),
            Some(now),
            "seed {seed}"
        );
        if !loses_log {
            assert!(
                windows.len() == 1 && windows[0].0 <= now - RETENTION_MS,
                "seed {seed}"
            );
            assert!(
                windows[0].0 > now - 3 * RETENTION_MS,
                "seed {seed}: nothing expired"
            );
        }
        let edges = windows
            .iter()
            .flat_map(|(from, to)| [from - 1, *from, *to, to + 1]);
        for at in (now - 2 * RETENTION_MS..now).step_by(97).chain(edges) {
            let (plan, rows) = rig.restore(Some(at)).await;
            let is_listed = windows.iter().any(|(from, to)| (*from..=*to).contains(&at));
            assert!(
                plan.problems.is_empty() || !is_listed,
                "seed {seed} at {at}: {plan:?}"
            );
            if plan.problems.is_empty() {
                assert_eq!(rows, rig.world.lock().rows_at(at), "seed {seed} at {at}");
            }
        }
        let (plan, rows) = rig.restore(None).await;
        assert_eq!(
            (plan.problems, rows),
            (Vec::new(), rig.world.lock().rows_at(now))
        );
    }
}

#[tokio::test]
async fn each_missing_or_corrupt_object_is_named_and_never_changes_a_restore_silently() {
    let rig = Rig::new(1);
    rig.write(20);
    let node = rig.start(1);
    settle(&node).await;
    for lease_ms in [600, 700] {
        rig.world.lock().now_ms += 350;
        rig.write(8);
        rig.world.lock().set_lease(lease_ms);
        settle(&node).await;
    }
    let (now, objects) = (rig.now_ms(), rig.objects());
    assert!(objects.len() >= 10, "{objects:?}");
    for (path, is_missing) in objects
        .iter()
        .flat_map(|path| [(path, true), (path, false)])
    {
        let name = path.strip_prefix(rig.dir.path()).expect("inside").to_str();
        let intact = std::fs::read(path).expect("an object");
        if is_missing {
            std::fs::remove_file(path)
        } else {
            std::fs::write(path, &intact[..intact.len() - 1])
        }
        .expect("a fault");
        let problems = rig.open().await.verify().await.expect("a store");
        let named: Vec<_> = problems.iter().map(|problem| problem.object()).collect();
        assert_eq!(named, [name]);
        for to_ms in [None, Some(now), Some(now - 40)] {
            let (plan, rows) = rig.restore(to_ms).await;
            if let Some(first) = plan.problems.first() {
                assert_eq!(first.object(), name, "{to_ms:?}");
                continue;
            }
            let at = to_ms.unwrap_or(now);
            assert_eq!(rows, rig.world.lock().rows_at(at), "{name:?}");
            assert_eq!(
                plan.settings.lease_ms,
                if at == now { 700 } else { 600 },
                "{name:?}"
            );
        }
        std::fs::write(path, intact).expect("the object");
    }
}

#[tokio::test]
async fn a_copy_is_continued_by_the_next_process_and_not_started_again() {
    let rig = Rig::new(3);
    rig.write(60);
    let rows = rig.world.lock().rows_at(u64::MAX).len();
    let first = rig.start(1);
    first.ship_logs().await;
    let has_two_parts = async {
        while rig
            .objects()
            .iter()
            .filter(|path| path.to_string_lossy().contains("/rows/"))
            .count()
            < 2
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        biased;
        () = has_two_parts => {}
        () = first.maintain_copies() => panic!("{rows} rows need more than two parts"),
    }
    rig.world.lock().rows_read = 0;
    rig.world.lock().tail = 2;
    settle(&rig.start(2)).await;
    assert!(rig.world.lock().rows_read < rows);
    assert_eq!(
        rig.restore(None).await.1,
        rig.world.lock().rows_at(u64::MAX)
    );
}

#[tokio::test]
async fn a_new_cluster_with_the_same_id_leaves_the_backup_alone_and_raises_the_alarm() {
    let rig = Rig::new(4);
    rig.write(10);
    settle(&rig.start(1)).await;
    let expected = rig.world.lock().rows_at(u64::MAX);
    *rig.world.lock() = World::new(5, 2);
    rig.write(30);
    let node = rig.start(1);
    settle(&node).await;
    assert_eq!(rig.restore(None).await.1, expected);
    assert!(node.alarm().is_none());
    rig.world.lock().now_ms += 61_000;
    assert!(
        node.alarm()
            .expect("an alarm")
            .detail
            .contains("earlier cluster")
    );
}

#[tokio::test]
async fn an_emptied_store_gets_a_complete_backup_again() {
    let rig = Rig::new(6);
    let node = rig.start(1);
    rig.write(10);
    settle(&node).await;
    std::fs::remove_dir_all(rig.dir.path().join(CLUSTER.to_string())).expect("the backup");
    rig.write(1);
    settle(&node).await;
    assert!(
        node.gap_alarm()
            .expect("an alarm")
            .detail
            .contains("emptied")
    );
    let (plan, rows) = rig.restore(None).await;
    assert_eq!(
        (plan.problems, rows),
        (Vec::new(), rig.world.lock().rows_at(u64::MAX))
    );
}

#[tokio::test]
async fn an_idle_shard_stays_complete_when_its_node_restarts_without_a_lease() {
    let rig = Rig::new(7);
    rig.write(10);
    let node = rig.start(1);
    settle(&node).await;
    rig.world.lock().now_ms += 500;
    node.ship_logs().await;
    rig.world.lock().tail = 2;
    rig.start(1).ship_logs().await;
    assert_eq!(rig.restore(Some(rig.now_ms())).await.0.problems, []);
}

#[tokio::test]
async fn a_clock_that_is_ahead_of_the_store_deletes_nothing() {
    let rig = Rig::new(8);
    let node = rig.start(1);
    let year_2100_ms = 4_102_444_800_000;
    for day in 0..4 {
        rig.world.lock().now_ms = year_2100_ms + day * 86_400_000;
        rig.write(3);
        settle(&node).await;
    }
    let summary = rig.open().await.summarize().await.expect("a summary");
    assert_eq!(summary.shards[0].copies.len(), 4);
}

#[tokio::test]
async fn a_copy_keeps_to_its_rate_limit() {
    let rig = Rig::new(3);
    rig.write(60);
    let mut options = Options::default();
    options.bytes_per_s = 1;
    let (id, world) = (1, Arc::clone(&rig.world));
    let node = Shipper::new(
        &rig.store,
        CLUSTER,
        NodeId::new(id),
        Arc::new(Node { id, world }),
        options,
    );
    node.ship_logs().await;
    // The log goes on while the copy waits after its first part.
    let rounds = async {
        for _ in 0..20 {
            rig.write(1);
            node.ship_logs().await;
        }
    };
    tokio::select! {
        () = rounds => assert!(rig.world.lock().rows_read <= 3),
        () = node.maintain_copies() => panic!("the copy was not throttled"),
    }
}
