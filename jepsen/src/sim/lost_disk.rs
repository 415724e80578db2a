//! Runs that destroy one disk while a chain with a floor of two suffers a pattern of faults, or is
//! repaired after it. No acknowledged write may be lost.
//!
//! A *pattern* pauses or crashes any of three or four nodes, and fails any links between the others.
//! Its faults begin together, or one after the other. The masters have their own hosts, because
//! without a majority of them no chain would shrink. A seed is a pattern and the node that loses its
//! disk, and is run once for each *moment*: the start, each new config of the masters, each step of a
//! state transfer, and the time just after those.
//!
//! Further seeds begin a split or a merge together with the last fault, so that a former member
//! misses it. They include chains of two, whose second copy has nobody to be filled before it.

use catena_proto::config::ConfigPosition;
use catena_proto::ids::Seq;

use super::cluster::Cluster;
use super::config_source::{head, list, members};
use super::faults::disaster::Stage;
use super::faults::kinds::Fault;
use super::masters::Masters;

const REPLICAS: u64 = 3;
/// One iteration of the masters.
const POLL_MS: u64 = 30;
/// The polls after which the nodes have acted on a config, and those between two writes.
const ACTED_POLLS: u64 = 2;
const WRITE_POLLS: u64 = 4;
/// The time between faults that begin one after the other, in which the masters repair a chain.
const STAGGER_MS: u64 = 2_500;
/// The time for which the whole pattern lasts.
const FAULTY_MS: u64 = 6_000;
/// The longest repair whose steps are enumerated.
const REPAIR_MS: u64 = 20_000;
/// The time for which the faults go on after the loss of the disk.
const AFTER_LOSS_MS: u64 = 1_500;
/// The writes that the head gets as the first fault begins. If it is cut off, its log then stays
/// longer than those that have acknowledged later writes.
const BURST: u64 = 64;

/// The time in which an engine writes one chunk, so that a transfer lasts for several polls.
const ENGINE_MS: u64 = 2 * POLL_MS;
/// The first letters of the keys below and above the split key.
const HALVES: [&str; 2] = ["b", "n"];

/// A change of the shards that begins with the last fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reshape {
    Split,
    Merge,
}

/// The command that begins a fault, and the one that ends it.
type Outage = (String, String);

/// The case of one seed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    hosts: u64,
    replicas: u64,
    reshape: Option<Reshape>,
    outages: Vec<Outage>,
    is_staggered: bool,
    victim: u64,
}

/// Returns all patterns among `hosts` nodes. Those that differ only in the links of a stopped node
/// count as one.
fn patterns(hosts: u64) -> Vec<Vec<Outage>> {
    let mut patterns = Vec::new();
    for states in 0..3_u64.pow(hosts as u32) {
        let state = |n: u64| states / 3_u64.pow(n as u32 - 1) % 3;
        let stopped = Vec::from_iter((1..=hosts).filter_map(|n| match state(n) {
            1 => Some((format!("pause {n}"), format!("resume {n}"))),
            2 => Some((format!("crash {n}"), format!("restart {n}"))),
            _ => None,
        }));
        let pairs = (1..=hosts).flat_map(|a| (a + 1..=hosts).map(move |b| (a, b)));
        let links = Vec::from_iter(pairs.filter(|(a, b)| state(*a) + state(*b) == 0));
        for failed in 0..1_u64 << links.len() {
            let cut = (links.iter().enumerate()).filter(|(bit, _)| failed >> bit & 1 == 1);
            let cut =
                cut.map(|(_, (a, b))| (format!("partition {a}-{b}"), format!("heal {a}-{b}")));
            patterns.push(stopped.iter().cloned().chain(cut).collect());
        }
    }
    patterns
}

/// Returns the cases of all seeds, those without a split or a merge first.
fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let plain = [REPLICAS, REPLICAS + 1].map(|hosts| (hosts, REPLICAS, None));
    let reshaped = [(2, 2), (3, 2), (3, 3)]
        .into_iter()
        .flat_map(|(hosts, replicas)| {
            [Reshape::Split, Reshape::Merge].map(|reshape| (hosts, replicas, Some(reshape)))
        });
    for (hosts, replicas, reshape) in plain.into_iter().chain(reshaped) {
        for outages in patterns(hosts) {
            let timings = [false, true].into_iter();
            for is_staggered in timings.take(outages.len().max(1)) {
                cases.extend((1..=hosts).map(|victim| Case {
                    hosts,
                    replicas,
                    reshape,
                    outages: outages.clone(),
                    is_staggered,
                    victim,
                }));
            }
        }
    }
    cases
}

/// Plays the case of `seed`, and destroys the disk at its moment of this number. Returns true if the
/// repair had ended before that moment. Seeds beyond the last case start over.
pub(super) fn play<S: Stage>(stage: &mut S, seed: u64, moment: u64) -> Result<bool, S::Error> {
    let cases = cases();
    let case = &cases[(seed % cases.len() as u64) as usize];
    set_up(stage, case)?;
    let mut run = Run {
        stage,
        polls: 0,
        step: Default::default(),
        moments_left: None,
    };
    run.write_for(20 * POLL_MS, |_| false)?;
    run.moments_left = Some(moment);
    let is_reached = run.until_moment(case)?;
    run.moments_left = None;
    run.stage.count(Fault::LostDisk);
    run.stage.execute(format!("destroy {}", case.victim))?;
    run.write_for(AFTER_LOSS_MS, |_| false)?;
    run.stage.execute("end".to_owned())?;
    Ok(!is_reached)
}

fn set_up<S: Stage>(stage: &mut S, case: &Case) -> Result<(), S::Error> {
    let (nodes, replicas) = (list(&Vec::from_iter(1..=case.hosts)), case.replicas);
    let setup = format!(
        "nodes {nodes}; masters 3 {replicas}; run 3500; op rest; op min-copies 2; \
         clients 2 2 300 5000"
    );
    (setup.split("; ")).try_for_each(|command| stage.execute(command.to_owned()))?;
    let Some(reshape) = case.reshape else {
        return Ok(());
    };
    let head = head(stage.cluster()).unwrap_or(1);
    for key in ["a0", "a1", "x0", "x1"] {
        stage.execute(format!("at {head} put {key} v"))?;
    }
    stage.execute("run 200".to_owned())?;
    // A spare then copies the rows of one shard, and not the log of both.
    for n in members(stage.cluster()) {
        stage.execute(format!("trim {n} 1"))?;
    }
    if reshape == Reshape::Merge {
        stage.execute("op split m".to_owned())?;
        stage.execute("run 1500".to_owned())?;
    }
    (1..=case.hosts).try_for_each(|n| stage.execute(format!("engine {n} {ENGINE_MS}")))
}

/// A step of a repair: the masters' config, and for each replica whether it has a staged copy, and
/// whether it has a complete state.
type Step = (Option<ConfigPosition>, Vec<(bool, bool)>);

fn step_of(cluster: &mut Cluster) -> Step {
    let mut replicas = Vec::new();
    for shard in cluster.shards() {
        cluster.at(shard, |world| {
            replicas.extend(world.nodes.values().map(|node| {
                let state = &node.disk.state.progress;
                (
                    node.disk.has_staged_copy(),
                    state.scan.is_none() && state.applied > Seq::ZERO,
                )
            }));
        });
    }
    (cluster.masters.as_ref().map(Masters::position), replicas)
}

/// A case in progress.
struct Run<'a, S> {
    stage: &'a mut S,
    polls: u64,
    /// The newest step, and the poll that found it.
    step: (Step, u64),
    /// The moments that pass before the disk is destroyed, while they are counted.
    moments_left: Option<u64>,
}

impl<S: Stage> Run<'_, S> {
    /// Begins the faults, ends them, and waits for the repair. Returns true as soon as the moment has
    /// come, and false if it never does.
    fn until_moment(&mut self, case: &Case) -> Result<bool, S::Error> {
        let head = head(self.stage.cluster()).unwrap_or(1);
        for value in 0..BURST {
            let half = HALVES[value as usize % 2];
            (self.stage).execute(format!("at {head} batch put {half}-burst {value}"))?;
        }
        for (no, (begin, _)) in case.outages.iter().enumerate() {
            if no > 0 && case.is_staggered && self.write_for(STAGGER_MS, |_| false)? {
                return Ok(true);
            }
            match case.reshape.filter(|_| no + 1 == case.outages.len()) {
                Some(Reshape::Split) => self.stage.execute("op split m".to_owned())?,
                Some(Reshape::Merge) => self.stage.execute("s2 op merge".to_owned())?,
                None => {}
            }
            self.stage.execute(begin.clone())?;
        }
        if self.pass_moment() || self.write_for(FAULTY_MS, |_| false)? {
            return Ok(true);
        }
        for (_, end) in &case.outages {
            self.stage.execute(end.clone())?;
        }
        self.write_for(REPAIR_MS, |cluster| cluster.divergence().is_none())
    }

    /// Counts a moment. Returns true if the disk is to be destroyed in it.
    fn pass_moment(&mut self) -> bool {
        let is_due = self.moments_left == Some(0);
        self.moments_left = self.moments_left.and_then(|left| left.checked_sub(1));
        is_due
    }

    /// Lets the clients increment their counters for `ms`, or until `is_over`. Returns true as soon
    /// as the moment has come.
    fn write_for(&mut self, ms: u64, is_over: fn(&mut Cluster) -> bool) -> Result<bool, S::Error> {
        for _ in 0..ms / POLL_MS {
            if self.polls.is_multiple_of(WRITE_POLLS) {
                for worker in self.stage.cluster().clients.idle() {
                    let half = HALVES[worker % 2];
                    (self.stage).execute(format!("client {worker} incr {half}{worker} 1"))?;
                }
            }
            self.stage.execute(format!("run {POLL_MS}"))?;
            self.polls += 1;
            let step = step_of(self.stage.cluster());
            if step != self.step.0 {
                self.step = (step, self.polls);
            }
            let age = self.polls - self.step.1;
            if (age == 0 || age == ACTED_POLLS) && self.pass_moment() {
                return Ok(true);
            }
            if is_over(self.stage.cluster()) {
                break;
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The manual and the tests name these numbers of seeds.
    #[test]
    fn the_seeds_are_all_different_cases() {
        assert_eq!((patterns(3).len(), patterns(4).len()), (40, 224));
        let cases = BTreeSet::from_iter(cases());
        let plain = cases.iter().filter(|case| case.reshape.is_none());
        let small = plain.clone().filter(|case| case.hosts == 3).count();
        assert_eq!((small, plain.count(), cases.len()), (210, 1_942, 2_838));
    }
}
