//! The faults that follow the final checks of a run without masters: `stale-recovery`, `lost-split`
//! and `lost-state`.
//!
//! The first loses acknowledged writes, so it cannot be mixed into a history that must be
//! linearizable. Each starts from the healthy cluster that the run has left, with whatever splits,
//! trims and removed replicas it had, and ends with the final checks again.

use catena_proto::ids::{Seq, ShardId};
use catena_proto::rng::Rng;

use super::kinds::{Fault, Faults};
use crate::sim::cluster::Cluster;
use crate::sim::config_source::{head, list, members};

/// One in this many runs that allow one has a disaster, which takes about as long as the run.
const RUNS_ONE_IN: u64 = 2;
/// The time for lease waits after a restart, and for state transfers, in milliseconds.
const SETTLE_MS: u64 = 2_600;
/// The keys that a disaster writes, and at which it splits.
const KEYS: [&str; 6] = ["c1", "g1", "j1", "p1", "s1", "w1"];

/// The run in which a disaster takes place.
pub(in crate::sim) trait Stage {
    /// A violated rule.
    type Error;

    fn cluster(&mut self) -> &mut Cluster;

    /// Executes a script command, and records it.
    fn execute(&mut self, command: String) -> Result<(), Self::Error>;

    /// Counts an injected fault.
    fn count(&mut self, kind: Fault);
}

/// The disaster of a run. It has its own generator, so the run itself is not affected.
#[derive(Debug)]
pub(in crate::sim) struct Disaster {
    rng: Rng,
    faults: Faults,
    writes: u64,
}

type Played<S> = Result<(), <S as Stage>::Error>;

impl Disaster {
    /// Draws the disaster of a run, if the run has one.
    pub(in crate::sim) fn draw(seed: u64, faults: &Faults) -> Option<Self> {
        let mut rng = Rng::new(!seed.rotate_left(40) ^ 4);
        let mut faults = faults.clone();
        let kinds = [Fault::StaleRecovery, Fault::LostSplit, Fault::LostState];
        faults.retain(|kind| kinds.contains(kind) && !rng.one_in(3));
        let is_drawn = rng.one_in(RUNS_ONE_IN) && kinds.iter().any(|kind| faults.has(*kind));
        is_drawn.then_some(Self {
            rng,
            faults,
            writes: 0,
        })
    }

    /// Injects the drawn faults one after the other.
    pub(in crate::sim) fn strike<S: Stage>(mut self, stage: &mut S) -> Played<S> {
        let key = self.rng.pick(&KEYS).unwrap_or(KEYS[0]);
        let cluster = stage.cluster();
        let shard = cluster.shard_of(key.as_bytes());
        let chain = cluster.at(shard, |world| members(world));
        let Some(victim) = self.rng.pick(&chain).filter(|_| chain.len() > 1) else {
            return Ok(());
        };
        if self.faults.has(Fault::LostSplit) {
            self.lose_split(stage, (shard, key), victim)?;
        }
        if self.faults.has(Fault::StaleRecovery) {
            self.recover_stale(stage, shard, victim)?;
        }
        if self.faults.has(Fault::LostState) {
            self.lose_state(stage, victim)?;
        }
        Ok(())
    }

    /// Only `victim` learns of a split before the masters are restored without it (P9).
    fn lose_split<S: Stage>(
        &mut self,
        stage: &mut S,
        (shard, key): (ShardId, &str),
        victim: u64,
    ) -> Played<S> {
        stage.count(Fault::LostSplit);
        self.write(stage)?;
        let others = without(stage, shard, victim);
        stage.execute(format!("s{shard} split {key} to {victim}"))?;
        // The split reaches no peer.
        for _ in 0..self.rng.below(3) {
            stage.execute(format!("persist {victim}"))?;
        }
        stage.execute(format!("crash {victim} keep {}", self.rng.below(3)))?;
        stage.execute(format!("s{shard} unsplit"))?;
        stage.execute(format!("s{shard} config {}", list(&others)))?;
        stage.execute(format!("run {SETTLE_MS}"))?;
        self.write(stage)?;
        self.trim(stage, shard)?;
        stage.execute(format!("restart {victim}"))?;
        stage.execute(format!("s{shard} offer {victim}"))?;
        self.disturb(stage, victim)?;
        rejoin(stage, shard, victim)?;
        if self.rng.one_in(2) {
            stage.execute(format!("s{shard} split {key}"))?;
        }
        stage.execute("end".to_owned())
    }

    /// `stale` misses some splits of `shard`, and then has the only copy of some halves (P7, P8).
    fn recover_stale<S: Stage>(&mut self, stage: &mut S, shard: ShardId, stale: u64) -> Played<S> {
        let others = without(stage, shard, stale);
        if others.is_empty() {
            return Ok(());
        }
        stage.count(Fault::StaleRecovery);
        self.write(stage)?;
        stage.execute(format!("crash {stale}"))?;
        stage.execute(format!("s{shard} config {}", list(&others)))?;
        stage.execute(format!("s{shard} learn {stale} off"))?;
        stage.execute(format!("run {SETTLE_MS}"))?;
        let mut family = vec![shard];
        for _ in 0..=self.rng.below(4) {
            self.write(stage)?;
            let key = self.rng.pick(&KEYS).unwrap_or(KEYS[0]);
            let cluster = stage.cluster();
            let parent = cluster.shard_of(key.as_bytes());
            let may_split = |world: &Cluster| world.range().start != key && world.may_split();
            if family.contains(&parent) && cluster.at(parent, may_split) {
                stage.execute(format!("s{parent} split {key}"))?;
                family.extend(stage.cluster().shards().pop());
                stage.execute("run 300".to_owned())?;
            }
        }
        self.write(stage)?;
        stage.execute(format!("crash {}", list(&others)))?;
        stage.execute(format!("restart {stale}"))?;
        let mut spared = Vec::new();
        while !family.is_empty() {
            let half = family.swap_remove(self.rng.index(family.len()));
            if self.rng.one_in(3) {
                spared.push(half);
                continue;
            }
            stage.execute(format!("s{half} recover {stale} lossy"))?;
            self.disturb(stage, stale)?;
            for shard in stage.cluster().shards() {
                stage.execute(format!("s{shard} offer {stale}"))?;
            }
        }
        stage.execute(format!("run {SETTLE_MS}"))?;
        stage.execute(format!("restart {}", list(&others)))?;
        // The halves may now be recovered in the same epoch, on different nodes.
        for half in spared.into_iter().filter(|_| self.rng.one_in(2)) {
            stage.execute(format!("s{half} recover {} lossy", others[0]))?;
        }
        stage.execute("end".to_owned())?;
        self.write(stage)?;
        for shard in stage.cluster().shards() {
            for n in [stale, others[0]] {
                rejoin(stage, shard, n)?;
            }
        }
        stage.execute("end".to_owned())
    }

    /// `victim` starts without its engine, and crashes while it rebuilds that (P4).
    fn lose_state<S: Stage>(&mut self, stage: &mut S, victim: u64) -> Played<S> {
        let shards = stage.cluster().shards();
        let mut chains = shards
            .into_iter()
            .map(|shard| stage.cluster().at(shard, |world| members(world)));
        if chains.any(|chain| chain == [victim]) {
            return Ok(());
        }
        stage.count(Fault::LostState);
        for command in ["crash", "stateless", "restart"] {
            stage.execute(format!("{command} {victim}"))?;
        }
        self.disturb(stage, victim)?;
        stage.execute("run 100".to_owned())?;
        stage.execute("end".to_owned())
    }

    /// Writes or deletes some keys, at heads that may be unable to commit them.
    fn write<S: Stage>(&mut self, stage: &mut S) -> Played<S> {
        for key in KEYS {
            let cluster = stage.cluster();
            let shard = cluster.shard_of(key.as_bytes());
            let Some(n) = cluster.at(shard, |world| head(world)) else {
                continue;
            };
            self.writes += 1;
            match self.rng.below(4) {
                0 => stage.execute(format!("s{shard} at {n} del {key}"))?,
                1 => {}
                _ => stage.execute(format!("s{shard} at {n} put {key} d{}", self.writes))?,
            }
        }
        stage.execute("run 50".to_owned())
    }

    /// Sometimes trims the logs of the members, so that a node rejoins by a state transfer.
    fn trim<S: Stage>(&mut self, stage: &mut S, shard: ShardId) -> Played<S> {
        let chain = stage.cluster().at(shard, |world| members(world));
        let trims = self.rng.one_in(2);
        for n in chain.into_iter().filter(|_| trims) {
            let floor = |world: &Cluster| Some(world.nodes.get(&n)?.replica.as_ref()?.log_floor());
            if let Some(floor) = stage
                .cluster()
                .at(shard, floor)
                .filter(|floor| *floor > Seq::ZERO)
            {
                stage.execute(format!("s{shard} trim {n} {floor}"))?;
            }
        }
        Ok(())
    }

    /// Lets node `n` take a few single steps, with crashes between them.
    fn disturb<S: Stage>(&mut self, stage: &mut S, n: u64) -> Played<S> {
        for _ in 0..self.rng.below(12) {
            match self.rng.below(8) {
                0..=3 => stage.execute(format!("persist {n}"))?,
                4 => stage.execute(format!("apply {n} lazy"))?,
                5 => stage.execute(format!("apply {n} first {}", 1 + self.rng.below(3)))?,
                6 => stage.execute("tick 100".to_owned())?,
                _ => {
                    stage.execute(format!("crash {n} keep {}", self.rng.below(4)))?;
                    stage.execute(format!("restart {n}"))?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the members of `shard` apart from node `n`.
fn without(stage: &mut impl Stage, shard: ShardId, n: u64) -> Vec<u64> {
    let mut others = stage.cluster().at(shard, |world| members(world));
    others.retain(|member| *member != n);
    others
}

/// Appends node `n` to the chain of `shard`, unless it is a member or the chain cannot grow.
fn rejoin<S: Stage>(stage: &mut S, shard: ShardId, n: u64) -> Played<S> {
    let can_grow = |world: &Cluster| world.is_settled() && !members(world).contains(&n);
    if !stage.cluster().at(shard, can_grow) {
        return Ok(());
    }
    let mut chain = without(stage, shard, n);
    chain.push(n);
    stage.execute(format!("s{shard} config {}", list(&chain)))?;
    stage.execute(format!("run {SETTLE_MS}"))
}
