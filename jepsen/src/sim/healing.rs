//! The last step of a run with masters: one tolerated fault strikes the restored cluster, and lasts.
//! Every chain must serve again within the bound that the manual gives.

use catena_chainnode::sim::ScriptError;
use catena_proto::limits::LEASE_MAX;
use catena_proto::rng::Rng;

use super::cluster::Cluster;
use super::config_source::members;
use super::faults::disaster::Stage;
use super::faults::kinds::{Fault, Faults};
use super::final_checks;
use super::masters::ELECTION_MS;

/// The time after which a leader whose disk hangs steps down.
const STEP_DOWN_MS: u64 = 1_000;
/// The duration of a commit on a slow disk.
const SLOW_COMMIT_MS: u64 = 300;
const POLL_MS: u64 = 50;
const RULE: &str = "a chain heals within a bound from one tolerated fault";

/// Each kind with its bound in milliseconds.
const BOUNDS: [(Fault, u64); 5] = [
    (Fault::SilentMember, 1_500),
    (Fault::HungMember, 3_000),
    (Fault::SilentHost, 2_500),
    (Fault::HungHostDisk, 3_000),
    (Fault::SlowMasterDisk, 1_500 + SLOW_COMMIT_MS),
];

/// Injects one of the allowed kinds. It has its own generator, so the run itself is not affected.
pub(super) fn strike<S: Stage>(stage: &mut S, seed: u64, faults: &Faults) -> Result<(), S::Error> {
    let mut rng = Rng::new(!seed.rotate_left(24) ^ 5);
    let allowed: Vec<_> = BOUNDS
        .into_iter()
        .filter(|(kind, _)| faults.has(*kind))
        .collect();
    let cluster = stage.cluster();
    let chain = rng.pick(&cluster.shards());
    let chain = chain.map_or_else(Vec::new, |shard| cluster.at(shard, |world| members(world)));
    let masters = cluster.masters.as_ref();
    let leaders = masters.and_then(|masters| Some((masters.leader()?, masters.count())));
    let (Some((kind, bound_ms)), Some(n), Some((leader, count))) =
        (rng.pick(&allowed), rng.pick(&chain), leaders)
    else {
        return Ok(());
    };
    let hangs = matches!(kind, Fault::HungMember | Fault::HungHostDisk);
    // A chain of two waits for the node to disconnect itself, which is not simulated.
    let shards = cluster.shards().into_iter();
    let chains = shards.map(|shard| cluster.at(shard, |world| members(world)));
    let shortest = chains
        .filter(|chain| chain.contains(&n))
        .map(|chain| chain.len())
        .min();
    if shortest < Some(if hangs { 3 } else { 2 }) {
        return Ok(());
    }
    let next = (leader + 1) % count;
    let (script, spent_ms) = match kind {
        Fault::HungMember => (format!("hang {n}"), 0),
        Fault::SilentHost => (
            format!("pause {n}; alone {leader}; run {ELECTION_MS}; usurp {next}"),
            ELECTION_MS,
        ),
        // To the nodes, a leader that steps down and ends its subscriptions looks like one that crashed.
        Fault::HungHostDisk => (
            format!(
                "hang {n}; commits {bound_ms}; run {STEP_DOWN_MS}; mcrash {leader}; \
                 run {ELECTION_MS}; commits 0; lead {next}"
            ),
            STEP_DOWN_MS + ELECTION_MS,
        ),
        Fault::SlowMasterDisk => (format!("pause {n}; commits {SLOW_COMMIT_MS}"), 0),
        _ => (format!("pause {n}"), 0),
    };
    stage.count(kind);
    // Chains without load have longer leases, which must have expired.
    let script = format!(
        "write everywhere; run {}; write everywhere; {script}",
        LEASE_MAX.as_millis()
    );
    for command in script.split("; ") {
        stage.execute(command.to_owned())?;
    }
    stage.execute(format!("heals {n} {}", bound_ms - spent_ms))
}

/// Executes the script command `write everywhere`: a new client starts a write in each shard.
pub(super) fn write_everywhere(cluster: &mut Cluster) -> Result<(), ScriptError> {
    cluster.shards().into_iter().try_for_each(|shard| {
        let start = cluster.at(shard, |world| world.range().start);
        let now = cluster.now;
        let (client, start) = (
            cluster.clients.add_client(now),
            String::from_utf8_lossy(&start),
        );
        cluster.execute(&format!("client {client} put {start}_load x"))
    })
}

/// Executes the script command `heals N MS`: advances time until every chain serves without node
/// `n`, and reports a violation if that takes longer than `ms`.
pub(super) fn wait(cluster: &mut Cluster, n: u64, ms: u64) {
    let obstacle = |cluster: &mut Cluster| {
        cluster.shards().into_iter().find_map(|shard| {
            let what = cluster.at(shard, |world| {
                if members(world).contains(&n) {
                    return Some(format!("node {n} is still a member"));
                }
                world.chain()?;
                final_checks::serves(world).err().map(|(_, what)| what)
            });
            Some(format!("shard {shard} after {ms} ms: {}", what?))
        })
    };
    for _ in 0..ms / POLL_MS {
        if obstacle(cluster).is_none() {
            return;
        }
        cluster.advance(POLL_MS, true);
    }
    if let Some(what) = obstacle(cluster) {
        let events = cluster
            .masters
            .as_ref()
            .map(|masters| masters.recent_events());
        let what = format!("{what}\n{}", events.unwrap_or_default());
        cluster.oracle.report_violation(RULE, what);
    }
}
