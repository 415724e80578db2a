//! Startup recovery (L5): rebuilds a replica from its log and state, and detects when they do not
//! match. Also holds the operations that append to, truncate and reset the log.

use std::collections::{BTreeMap, VecDeque};

use catena_proto::config::Role;
use catena_proto::ids::{Origin, Seq};
use catena_proto::level::Level;
use catena_proto::message::OriginSpan;
use catena_proto::record::{Group, ORIGIN_NONE};
use catena_proto::time::Mono;

use super::catch_up::CatchUp;
use super::deletion::Deletion;
use super::expiry::Expiry;
use super::lease::Lease;
use super::lease_wait::LeaseWaits;
use super::log::{self, LogWindow, Origins};
use super::log_clock::LogClock;
use super::log_pins::LogPins;
use super::overlay::Overlay;
use super::sessions::Sessions;
use super::split::Splits;
use super::{
    Event, Identity, MemoryBudget, MetaNo, Mutant, Outputs, Persist, Recovered, Replica,
    ReplicaSettings,
};

impl Replica {
    /// Rebuilds a replica at startup. Pass `Recovered::default()` if the disk never held it.
    ///
    /// The recovered log must already be durable (rule L5).
    pub fn recover(
        id: Identity,
        settings: ReplicaSettings,
        recovered: Recovered,
        now: Mono,
        out: &mut Outputs,
    ) -> Self {
        Self::recover_with_mutant(id, settings, recovered, None, now, out)
    }

    /// Like [`Replica::recover`], with a mutant. Builds without the `mutants` feature ignore it.
    pub fn recover_with_mutant(
        id: Identity,
        settings: ReplicaSettings,
        mut recovered: Recovered,
        mutant: Option<Mutant>,
        now: Mono,
        out: &mut Outputs,
    ) -> Self {
        #[cfg(not(feature = "mutants"))]
        let _ = mutant;
        let new_fork = recovered.take_new_fork();
        let fork = recovered.fork.take();
        let Recovered {
            meta,
            state,
            sessions,
            ..
        } = &recovered;
        let (meta, state, sessions) = (meta.clone(), state.clone(), sessions.clone());
        let log = LogWindow::new(
            state.applied,
            state.applied,
            Origins::new(Vec::new(), Seq::ZERO),
            recovered.generation,
        );
        let mut replica = Self {
            id,
            settings,
            memory: MemoryBudget::per_replica(1),
            level: Level::NEWEST,
            started: recovered.held_since.unwrap_or(now),
            chain: meta.as_ref().map(|m| m.chain.clone()),
            own_entry: None,
            chain_at_start: meta.as_ref().map(|m| m.chain.clone()),
            meta_durable: meta.clone(),
            meta,
            meta_in_flight: VecDeque::new(),
            meta_no: MetaNo::default(),
            learn: false,
            follow_attempt: 0,
            log,
            // L5: the commit point is the persisted applied position, never the log's durable end.
            commit: state.applied,
            applying: state.applied,
            flushed: if state.scan.is_none() {
                state.applied
            } else {
                Seq::ZERO
            },
            splits: Splits::default(),
            is_covered: recovered.is_covered,
            parent_applied: fork.as_ref().map(|fork| fork.applied),
            overlay: fork.map_or_else(|| Overlay::new(state.applied), |fork| fork.overlay),
            sessions: Sessions::new(sessions),
            session_limits: super::SessionLimits::default(),
            transfer_needed: false,
            deletion: Self::recovered_deletion(&recovered),
            barrier: None,
            in_sync: false,
            up: None,
            catch_up: CatchUp::default(),
            down: Vec::new(),
            links_made: 0,
            log_pins: LogPins::default(),
            lease: Lease::default(),
            fresh_until: None,
            last_at_round: Seq::ZERO,
            used_at: now,
            promises: Vec::new(),
            lease_waits: LeaseWaits::default(),
            announced: BTreeMap::new(),
            unconfirmed_peers: Vec::new(),
            announce_until: Mono::ZERO,
            refused: BTreeMap::new(),
            clock: LogClock::new(state.log_time, now),
            wall_ms: None,
            expiry: Expiry::default(),
            state,
            waiters: VecDeque::new(),
            found_bytes: 0,
            shortages: super::Shortages::default(),
            armed: [None; 3],
            #[cfg(feature = "mutants")]
            mutant,
        };
        replica.own_entry = replica.find_own_entry();
        // After an interrupted deletion, log and state need not match.
        if replica.deletion != Deletion::Recorded {
            replica.replay_log(recovered, out);
            replica.repeat_forks(out);
        }
        if let Some(mut meta) = replica.meta.take() {
            replica.invalidate_superseded_data(&mut meta);
            replica.meta = Some(meta.clone());
            replica.meta_durable = Some(meta);
        }
        replica.start_epoch(now, out);
        if let Some(fork) = new_fork {
            replica.on_inherit(now, *fork, out);
        }
        replica.advance(now, out);
        replica
    }

    /// Replays the recovered log. Marks the replica unsynced if the log is corrupt or does not
    /// match the state.
    fn replay_log(&mut self, recovered: Recovered, out: &mut Outputs) {
        let applied = self.state.applied;
        let Recovered {
            log_start,
            log_end,
            mut origins,
            groups,
            generation,
            mut damage,
            ..
        } = recovered;
        let known = self
            .state
            .applied_origin
            .or((applied == Seq::ZERO).then_some(ORIGIN_NONE));
        // If a truncation entry was corrupted, the truncated records reappear. The state holds only
        // committed records, so its origin is authoritative.
        let logged = origins.iter().rev().find(|s| s.first <= applied);
        let is_other = logged.is_some_and(|s| known.is_some_and(|known| known != s.origin));
        if log_start <= applied && applied <= log_end && !is_other {
            origins.retain(|s| s.first <= applied);
            if let Some(origin) = known
                && origins.is_empty()
                && applied > Seq::ZERO
            {
                origins.push(OriginSpan {
                    origin,
                    first: applied,
                });
            }
            let origins = Origins::new(origins, log_start);
            self.log = LogWindow::new(log_start, applied, origins, generation);
            for group in &groups {
                let intact = log::slice(group, self.log.last(), log_end)
                    .filter(|g| g.first == self.log.last().next() && g.check().is_ok());
                match intact {
                    Some(group) => self.push_group(group),
                    None => break,
                }
            }
            // L5: the recovered log was synced before this replica was made.
            self.log.all_durable();
            let end = self.log.last();
            if end < log_end {
                damage.get_or_insert_with(|| format!("the log is incomplete after seq {end}"));
            }
            if damage.is_some() {
                // Discard any records that remain on disk after this position.
                self.truncate_log(end, out);
            }
        } else {
            damage.get_or_insert_with(|| match is_other {
                true => format!("the log and the state hold different records at {applied}"),
                false => format!("the log holds {log_start}..{log_end}, the state is at {applied}"),
            });
            match known {
                Some(origin) if self.state.scan.is_none() => self.reset_log(applied, origin, out),
                _ => self.transfer_needed = true,
            }
        }
        if let Some(what) = damage.filter(|_| !self.has_mutant(Mutant::DamageCutOff)) {
            out.events.push(Event::Damaged { what });
            self.lose_sync(out);
            // P5: the metadata that recorded a fork may be lost, and a fork must not happen twice.
            // A solo member has the only copy, and commits nothing until an operator recovers it.
            if self.role() != Some(Role::Solo) {
                self.cede_to_config(out);
            }
        }
        if self.has_mutant(Mutant::CommitIsDurableOnStart) {
            self.commit = self.log.last();
        }
    }

    /// Appends a validated group to the log window, the overlay and the sessions.
    pub(super) fn push_group(&mut self, group: Group) {
        self.overlay.push_group(group.clone(), |record| {
            self.sessions.add(record.seq, record.header);
            self.clock.observe(record.header.at);
        });
        self.splits.push(&group);
        self.log.append(group);
    }

    /// Truncates the log after `after`, together with the overlay and the sessions (rules L2, L3).
    pub(super) fn truncate_log(&mut self, after: Seq, out: &mut Outputs) {
        let from = self.log.last();
        self.log.truncate(after);
        self.overlay.truncate(after);
        self.sessions.truncate(after);
        self.splits.truncate(after);
        // S2: a head that lost its log suffix has invalidated the barrier from an earlier
        // handshake.
        self.barrier = self.barrier.map(|barrier| barrier.min(after));
        out.persist.push(Persist::Cut {
            after,
            generation: self.log.generation(),
        });
        out.events.push(Event::LogCut { from, to: after });
    }

    /// Restarts the log after `base`, for a state transfer or a log that does not match the state.
    pub(super) fn reset_log(&mut self, base: Seq, origin: Origin, out: &mut Outputs) {
        self.log.reset(base, origin);
        // The overlay of a fork covers what the engine lacks up to `base`.
        if self.parent_applied.is_none() {
            self.overlay = Overlay::new(base);
        }
        self.sessions.truncate(base);
        self.splits.truncate(Seq::ZERO);
        out.persist.push(Persist::Reset {
            base,
            origin,
            generation: self.log.generation(),
        });
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::Epoch;
    use catena_proto::limits::LEASE_MAX;

    use super::*;
    use crate::sim::{World, execute};

    #[test]
    fn an_unknown_lease_wait_counts_from_locking_the_data_directory() {
        let mut world = World::default();
        for line in ["nodes 1,2", "chain 1,2", "run 1000"] {
            execute(&mut world, line).expect("a valid command");
        }
        let before = world.nodes[&1].replica.as_ref().expect("the node runs");
        let mut meta = before.meta.clone().expect("the replica has a config");
        meta.paid = Epoch::ZERO;
        let (held, now) = (Mono::from_millis(5_000), Mono::from_millis(6_000));
        for (held_since, from) in [(Some(held), held), (None, now)] {
            let found = Recovered {
                held_since,
                meta: Some(meta.clone()),
                ..Recovered::default()
            };
            let out = &mut Outputs::default();
            let replica = Replica::recover(before.id, before.settings, found, now, out);
            assert_eq!(replica.lease_waits.next_end(), Some(from.plus(LEASE_MAX)));
        }
    }
}
