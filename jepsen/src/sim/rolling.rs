//! Runs that restart every node or replace its disk, each as soon as a gate allows it. Every stop
//! must leave two copies of each shard, and a further disk that is lost then must lose no write.
//!
//! The seeds enumerate the orders of three and of four nodes, the nodes that get a new disk, a short
//! and a long downtime, and both gates. One of the two shards takes many times as long to copy. A
//! seed is run once for each *moment*, which is a stop and the node that then loses its disk.

use catena_chainnode::StartPhase;
use catena_proto::ids::ShardId;

use super::cluster::Cluster;
use super::config_source::{complete_members, head, list, members};
use super::faults::disaster::Stage;
use super::faults::kinds::Fault;

const REPLICAS: u64 = 3;
const POLL_MS: u64 = 30;
/// The polls between two writes of a client.
const WRITE_POLLS: u64 = 8;
/// The downtimes: one in which the masters only remove the node, and one in which a spare begins to
/// copy. A node that is back before its removal is ready until it learns of that.
const DOWNTIMES_MS: [u64; 2] = [300, 3_000];
/// The rows of the large shard. A chunk has two, and an engine writes one chunk in `ENGINE_MS`.
const LARGE_ROWS: u64 = 60;
const ENGINE_MS: u64 = 150;
/// The time within which a gate must open.
const OPENS_WITHIN_MS: u64 = 60_000;
const COPIES_KEPT: usize = 2;

const KEEPS_COPIES: &str = "a stop that its gate allows leaves two copies";

/// The condition on which an operator stops the next node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Gate {
    /// The leader gives a permit, which it may while the previous node is still down.
    MayStop,
    /// The previous node is ready again.
    Readiness,
}

/// The case of one seed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    order: Vec<u64>,
    /// The nodes that get a new disk, as one bit for each.
    replaced: u64,
    downtime_ms: u64,
    gate: Gate,
}

fn orders(hosts: u64) -> Vec<Vec<u64>> {
    (1..=hosts).fold(vec![Vec::new()], |shorter, n| {
        let with_n = |order: Vec<u64>| {
            (0..=order.len()).map(move |at| [&order[..at], &[n], &order[at..]].concat())
        };
        shorter.into_iter().flat_map(with_n).collect()
    })
}

/// Returns the cases of all seeds, those with three hosts first.
fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for order in [REPLICAS, REPLICAS + 1].into_iter().flat_map(orders) {
        for replaced in 0..1 << order.len() {
            for downtime_ms in DOWNTIMES_MS {
                cases.extend([Gate::MayStop, Gate::Readiness].map(|gate| Case {
                    order: order.clone(),
                    replaced,
                    downtime_ms,
                    gate,
                }));
            }
        }
    }
    cases
}

/// Plays the case of `seed`, and destroys a disk at its moment of this number. Returns true if the
/// operation had ended before that moment. Seeds beyond the last case start over.
pub(super) fn play<S: Stage>(stage: &mut S, seed: u64, moment: u64) -> Result<bool, S::Error> {
    let cases = cases();
    let case = &cases[(seed % cases.len() as u64) as usize];
    let hosts = case.order.len() as u64;
    let (stops, victim) = (moment / hosts + 1, moment % hosts + 1);
    set_up(stage, hosts)?;
    let mut run = Run {
        stage,
        case,
        polls: 0,
        down: Vec::new(),
        previous: None,
    };
    for n in case.order.iter().take(stops as usize) {
        run.wait_for_gate(*n)?;
        run.stop(*n)?;
    }
    if stops <= hosts {
        run.stage.count(Fault::LostDisk);
        run.stage.execute(format!("destroy {victim}"))?;
    }
    while !run.down.is_empty() {
        run.poll()?;
    }
    run.stage.execute("end".to_owned())?;
    Ok(stops > hosts)
}

/// Creates a large and a small shard, whose logs are trimmed so that an empty node copies the rows.
fn set_up<S: Stage>(stage: &mut S, hosts: u64) -> Result<(), S::Error> {
    let nodes = list(&Vec::from_iter(1..=hosts));
    let setup = format!(
        "shards m; nodes {nodes}; masters 3 {REPLICAS}; run 3500; op rest; op min-copies 2; \
         clients 2 2 300 5000; run 200"
    );
    (setup.split("; ")).try_for_each(|command| stage.execute(command.to_owned()))?;
    for (shard, prefix, rows) in [(1, "b", LARGE_ROWS), (2, "p", 1)] {
        let shard = ShardId::new(shard);
        let head = stage.cluster().at(shard, |world| head(world)).unwrap_or(1);
        let puts = Vec::from_iter((0..rows).map(|row| format!("put {prefix}{row} x")));
        stage.execute(format!("at {head} batch {}", puts.join(" + ")))?;
        stage.execute("run 200".to_owned())?;
        for n in stage.cluster().at(shard, |world| members(world)) {
            stage.execute(format!("s{shard} trim {n} 1"))?;
        }
    }
    (1..=hosts).try_for_each(|n| stage.execute(format!("engine {n} {ENGINE_MS}")))
}

/// A case in progress.
struct Run<'a, S> {
    stage: &'a mut S,
    case: &'a Case,
    polls: u64,
    /// The stopped nodes, each with the poll at which it starts again.
    down: Vec<(u64, u64)>,
    /// The node that was stopped last, and the phase in which it starts.
    previous: Option<(u64, StartPhase)>,
}

impl<S: Stage> Run<'_, S> {
    fn wait_for_gate(&mut self, n: u64) -> Result<(), S::Error> {
        for _ in 0..OPENS_WITHIN_MS / POLL_MS {
            if self.is_open(n) {
                return Ok(());
            }
            self.poll()?;
        }
        let condition = match (self.case.gate, self.previous) {
            (Gate::Readiness, Some((previous, _))) => format!("ready {previous}"),
            _ => format!("may-stop {n}"),
        };
        self.stage.execute(format!("expect {condition}"))
    }

    fn is_open(&mut self, n: u64) -> bool {
        let cluster = &*self.stage.cluster();
        (cluster.masters.as_ref()).is_some_and(|masters| match self.case.gate {
            Gate::MayStop => masters.stop_obstacle(cluster, n).is_none(),
            Gate::Readiness => (self.previous).is_none_or(|(previous, phase)| {
                masters.unready(cluster, previous, phase).is_none()
            }),
        })
    }

    fn stop(&mut self, n: u64) -> Result<(), S::Error> {
        self.stage.count(Fault::Rolling);
        if self.case.gate == Gate::MayStop {
            self.stage.execute(format!("op permit {n}"))?;
        }
        self.stage.execute(format!("stop {n}"))?;
        let mut phase = StartPhase::Restarted;
        if self.case.replaced >> (n - 1) & 1 == 1 {
            self.stage.execute(format!("empty {n}"))?;
            phase = StartPhase::Empty;
        }
        self.previous = Some((n, phase));
        (self.down).push((n, self.polls + self.case.downtime_ms / POLL_MS));
        Ok(())
    }

    /// Lets the clients increment a counter in each shard, and starts the nodes that are due.
    fn poll(&mut self) -> Result<(), S::Error> {
        if self.polls.is_multiple_of(WRITE_POLLS) {
            for worker in self.stage.cluster().clients.idle() {
                let key = ["a", "n"][worker % 2];
                self.stage
                    .execute(format!("client {worker} incr {key} 1"))?;
            }
        }
        self.stage.execute(format!("run {POLL_MS}"))?;
        self.polls += 1;
        for (n, _) in self.down.extract_if(.., |(_, due)| *due <= self.polls) {
            self.stage.execute(format!("restart {n}"))?;
        }
        Ok(())
    }
}

/// Executes the script command `stop N`: kills the node, and checks by the actual state of the disks
/// that each chain keeps two running copies.
pub(super) fn stop(cluster: &mut Cluster, n: u64) {
    cluster.kill(n);
    for shard in cluster.shards() {
        let mut copies = cluster.at(shard, |world| complete_members(world));
        copies.retain(|member| cluster.is_running(*member));
        if copies.len() < COPIES_KEPT {
            let events = cluster.masters.as_ref().map(|m| m.recent_events());
            let events = events.unwrap_or_default();
            let what = format!("without node {n}, shard {shard} has {copies:?}\n{events}");
            cluster.oracle.report_violation(KEEPS_COPIES, what);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The manual and the tests name these numbers of seeds.
    #[test]
    fn the_seeds_are_all_different_cases() {
        let cases = BTreeSet::from_iter(cases());
        let small = cases.iter().filter(|case| case.order.len() == 3).count();
        assert_eq!((small, cases.len()), (192, 1_728));
    }
}
