//! The client workload of a random run: few keys, for contention, and unique values.

use catena_proto::rng::Rng;

use super::cluster::Cluster;

/// The keys of a run and the counter for unique values.
#[derive(Debug)]
pub(super) struct Workload {
    keys: Vec<&'static str>,
    values: u64,
    /// True if some writes are sent without a session.
    without_session: bool,
}

impl Workload {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        // Few keys cause contention; many keys make scans long.
        let limit = [2, 8][rng.index(2)];
        let keys = ["a", "b", "c", "d", "e", "f", "g", "h"][..=rng.index(limit)].to_vec();
        Self {
            keys,
            values: 0,
            without_session: rng.one_in(3),
        }
    }

    /// Returns the command that creates the workers and clients, with random timeouts.
    pub(super) fn setup_commands(rng: &mut Rng) -> String {
        let workers = 1 + rng.below(4);
        let sdks = 1 + rng.below(workers);
        let per_attempt = [50, 300, 300, 2_000][rng.index(4)];
        let per_operation = [1_000, 5_000][rng.index(2)];
        format!("clients {workers} {sdks} {per_attempt} {per_operation}")
    }

    /// Draws a write for an idle worker, or a batch.
    pub(super) fn write(&mut self, world: &Cluster, rng: &mut Rng) -> Option<String> {
        let mut replicas = world
            .nodes
            .values()
            .filter_map(|node| node.replica.as_ref());
        if replicas.any(|replica| replica.own_shortage().is_some()) && rng.one_in(2) {
            return Self::markers(world, rng);
        }
        if rng.one_in(12) {
            return self.batch(world, rng);
        }
        let worker = rng.pick(&world.clients.idle())?;
        self.values += 1;
        let value = format!("v{}", self.values);
        let key = rng.pick(&self.keys)?;
        let what = match rng.below(12) {
            0..=3 => format!("put {key} {value}"),
            4 => format!("del {key}"),
            5 => format!("cas {key} absent {value}"),
            6 | 7 => {
                let version = world.clients.versions.get(key.as_bytes());
                let version = version.map_or(1, |version| version.get());
                format!("cas {key} {version} {value}")
            }
            8 => format!("append l {value},"),
            _ => "incr n 1".to_owned(),
        };
        let once = if self.without_session && rng.one_in(4) {
            "once "
        } else {
            ""
        };
        Some(format!("client {worker} {once}{what}"))
    }

    /// Draws a batch on two dedicated keys, one of which may have a TTL. The oracle checks them;
    /// they are not in the history.
    fn batch(&mut self, world: &Cluster, rng: &mut Rng) -> Option<String> {
        let head = world.chain_of(world.shard_of(b"t"))?.head()?.node;
        self.values += 1;
        let value = self.values;
        let ms = [1, 50, 400, 3_000][rng.index(4)];
        Some(match rng.below(5) {
            0 if value.is_multiple_of(2) => {
                format!("at {head} batch keep t {value} + incr u 1 + read u")
            }
            0 => format!("at {head} batch put t {value} + incr u 1 + read u"),
            1 => format!("at {head} batch live t {value} {ms} + put u {value}"),
            2 => format!("at {head} batch if t present + ttl t {ms} + put u {value}"),
            3 => format!("at {head} batch append t {value}, + put u {value} + read t"),
            _ => format!("at {head} batch if t absent + put t {value} + read t + else + del t"),
        })
    }

    /// Draws a batch of markers, one that only resembles it, a renewal or a deletion (D1).
    fn markers(world: &Cluster, rng: &mut Rng) -> Option<String> {
        let head = world.chain_of(world.shard_of(b"t"))?.head()?.node;
        let (key, declaration) = (format!("t{}", rng.below(4)), "if t9 absent + del t9");
        let batch = match rng.below(8) {
            0 => format!("del {key}"),
            1 => format!("del t9 + put {key} m"),
            2 => format!("{declaration} + put {key} {}", "m".repeat(65)),
            3 => format!("{declaration} + if {key} present + put {key} m"),
            4 => format!("if {key} present + live {key} m 3000"),
            5 => format!("if {key} present + live {key} mm 3000"),
            _ => format!("{declaration} + put {key} m"),
        };
        Some(format!("at {head} batch {batch}"))
    }

    /// Draws a command that starts or finishes a read at node `n`.
    pub(super) fn read(&self, n: u64, world: &Cluster, rng: &mut Rng) -> Vec<String> {
        if world.is_up(n) && !world.is_running(n) {
            // A paused process keeps its admitted read, and responds only after it resumes.
            return Vec::new();
        }
        if !world.shards_with_pending_read(n).is_empty() {
            return vec![format!("answer {n}")];
        }
        let key = self.some_key(rng);
        if rng.one_in(12) {
            return vec![format!("stale {n} {key}")];
        }
        let what = match rng.below(6) {
            0 => {
                let other = self.some_key(rng);
                let rows = ["", "", " 2", " 2 reverse"][rng.index(4)];
                match rng.below(3) {
                    0 => format!("..{rows}"),
                    _ => format!("{}..{}{rows}", key.min(other), key.max(other)),
                }
            }
            _ => key.to_owned(),
        };
        let verb = if rng.one_in(2) { "read" } else { "admit" };
        let read = format!("{verb} {n} {what}");
        if what.starts_with("..") {
            vec![world.for_current_shard(&read)]
        } else {
            vec![read]
        }
    }

    fn some_key(&self, rng: &mut Rng) -> &'static str {
        let at = rng.index(self.keys.len() + 2);
        let other = if at == self.keys.len() { "l" } else { "n" };
        self.keys.get(at).copied().unwrap_or(other)
    }
}
