//! Epoch changes: accepting chain configs, announcing them to peers, waiting for old leases, and
//! fencing (rules C, R3, R4).

use catena_proto::config::{
    Acceptance, ChainConfig, ChainPhase, ConfigError, Member, accept_chain,
};
use catena_proto::ids::{Epoch, NodeId, Seq};
use catena_proto::limits;
use catena_proto::message::{Body, Round};
use catena_proto::time::Mono;

use super::deletion::Deletion;
use super::inherit::AWAITS_FORK;
use super::lease::{self, Lease};
use super::lease_wait::Promise;
use super::{Event, Meta, MetaNo, Mutant, Outputs, Persist, Replica};

/// Minimum interval between two `Refuse` messages to one peer for the same epoch.
const REFUSE_EVERY: std::time::Duration = std::time::Duration::from_millis(20);

impl Replica {
    /// Checks an offered chain config against rules C1 and C2, and persists it if it is newer.
    /// Configs from every source pass through here.
    pub(super) fn on_config(&mut self, now: Mono, chain: ChainConfig, out: &mut Outputs) {
        if chain.shard != self.id.shard {
            let why = format!(
                "config was delivered to the replica of shard {}",
                self.id.shard
            );
            let error = ConfigError::Chain {
                shard: chain.shard,
                why,
            };
            out.events.push(Event::ConfigRefused(error));
            return;
        }
        // A config that is still being persisted counts as held, so later offers are compared with
        // it.
        let held = self.meta.as_ref().map(|m| &m.chain);
        let verdict = match accept_chain(held, &chain) {
            Err(ConfigError::StaleEpoch { .. }) if self.has_mutant(Mutant::OlderConfigAccepted) => {
                Ok(Acceptance::Newer)
            }
            verdict => verdict,
        };
        match verdict {
            Ok(Acceptance::Same) => {}
            Ok(Acceptance::Newer) => {
                let mut meta = match self.meta.take() {
                    Some(meta) => Meta { chain, ..meta },
                    None if self.may_find_foreign_rows(&chain) => Meta {
                        descends: AWAITS_FORK,
                        ..Meta::new(chain)
                    },
                    None => Meta::new(chain),
                };
                self.apply_recovery(&mut meta, out);
                self.invalidate_superseded_data(&mut meta);
                self.persist_meta(meta, out);
                if self.has_mutant(Mutant::ConfigBeforePersist) {
                    self.enter_persisted_epoch(now, out);
                }
            }
            Err(error) => {
                out.events.push(Event::ConfigRefused(error.clone()));
                if matches!(error, ConfigError::Conflict { .. }) {
                    self.fence(error.to_string(), out);
                }
            }
        }
    }

    /// M3: applies an operator's recovery, if it chose this replica's data.
    ///
    /// The chosen member becomes synced with the data it has. That is persisted together with the
    /// config, so no later start can mistake a new data loss for the accepted one. A replica that
    /// missed the recovery or was not chosen holds an abandoned history and needs a state transfer.
    /// A chosen member without a complete state starts empty instead: see `advance_deletion`.
    pub(super) fn apply_recovery(&mut self, meta: &mut Meta, out: &mut Outputs) {
        if let Some(member) = self.chosen_in(&meta.chain)
            && meta.descends != AWAITS_FORK
            && self.has_complete_state()
        {
            self.transfer_needed = false;
            meta.synced_for = Some((member.disk, member.joined_epoch));
            meta.descends = meta.chain.recovered;
            if let Some(evidence) = meta.fenced.take() {
                out.events.push(Event::Unfenced { evidence });
            }
        }
    }

    /// Returns this replica's entry if `chain` is a recovery that chooses it (M3).
    pub(super) fn chosen_in(&self, chain: &ChainConfig) -> Option<Member> {
        let is_own = |m: &Member| m.node == self.id.node && m.disk == self.id.disk;
        chain.recovered_member().copied().filter(is_own)
    }

    /// Returns true if log and state are a consistent copy of some history, however old or short.
    pub(super) fn has_complete_state(&self) -> bool {
        let state = &self.state;
        let lacks_origin = state.applied > Seq::ZERO && state.applied_origin.is_none();
        // A transferred state is complete once the log has reached its newest row.
        self.deletion == Deletion::None
            && self.meta.as_ref().is_none_or(|m| m.descends != AWAITS_FORK)
            && state.scan.is_none()
            && state.merge_until <= self.log.last()
            && !(self.transfer_needed && lacks_origin)
    }

    /// Records, after a complete state transfer, that log and state now belong to the history of
    /// the chain's latest operator recovery (M3).
    pub(super) fn adopt_recovery(&mut self, out: &mut Outputs) {
        if let Some(recovered) = self.chain.as_ref().map(|c| c.recovered) {
            self.change_meta(out, |meta| meta.descends = recovered);
        }
    }

    /// M3: invalidates log and state from before a recovery that chose another member.
    pub(super) fn invalidate_superseded_data(&mut self, meta: &mut Meta) {
        if meta.descends != meta.chain.recovered {
            meta.synced_for = None;
            // The evidence for the fence concerns data that is now abandoned.
            meta.fenced = None;
            self.transfer_needed = true;
        }
    }

    pub(super) fn persist_meta(&mut self, meta: Meta, out: &mut Outputs) {
        self.meta_no = MetaNo(self.meta_no.0 + 1);
        self.meta_in_flight.push_back((self.meta_no, meta.clone()));
        self.meta = Some(meta.clone());
        if self.has_mutant(Mutant::ConfigBeforePersist) {
            self.meta_durable = Some(meta.clone());
        }
        out.persist.push(Persist::Meta {
            no: self.meta_no,
            meta: Box::new(meta),
        });
    }

    /// Changes the metadata, if there is any, and persists it.
    pub(super) fn change_meta(&mut self, out: &mut Outputs, change: impl FnOnce(&mut Meta)) {
        if let Some(mut meta) = self.meta.clone() {
            change(&mut meta);
            if self.meta.as_ref() != Some(&meta) {
                self.persist_meta(meta, out);
            }
        }
    }

    /// C1: enters the epoch of a config once that config is durable.
    pub(super) fn enter_persisted_epoch(&mut self, now: Mono, out: &mut Outputs) {
        let Some(durable) = self.meta_durable.as_ref() else {
            return;
        };
        let newer = durable.chain.epoch > self.epoch()
            || (self.has_mutant(Mutant::OlderConfigAccepted)
                && durable.chain.epoch != self.epoch());
        if newer {
            let chain = durable.chain.clone();
            self.enter_epoch(now, chain, out);
        }
    }

    fn enter_epoch(&mut self, now: Mono, chain: ChainConfig, out: &mut Outputs) {
        let was_head = self.is_head();
        let epoch = chain.epoch;
        let is_split = self.chain.as_ref().is_some_and(|c| c.range != chain.range);
        if is_split && self.has_mutant(Mutant::LeaseOutlivesSplit) {
            self.promises.clear();
        }
        self.start_lease_waits(now, &chain);
        let descends = self.meta.as_ref().map(|m| m.descends);
        // A transfer that began while the config was being persisted copied an abandoned history
        // (M3).
        self.transfer_needed |= descends.is_some_and(|descends| descends != chain.recovered);
        let old = self.chain.replace(chain);
        self.own_entry = self.find_own_entry();
        let peers = |c: &ChainConfig| c.members.iter().map(|m| m.node).collect::<Vec<_>>();
        self.unconfirmed_peers = old.as_ref().map(peers).unwrap_or_default();
        if let Some(chain) = &self.chain {
            self.unconfirmed_peers.extend(peers(chain));
        }
        self.unconfirmed_peers.extend(self.lease_waits.peers());
        if was_head && !self.is_head() {
            self.interrupt_waiters(out);
        }
        if !was_head {
            // Time without a head does not count as log time.
            self.clock.restart(now);
        }
        out.events.push(Event::EpochEntered { epoch });
        self.start_epoch(now, out);
    }

    /// Starts to wait for each peer of an older epoch whose lease this replica has promised to
    /// respect, if that promise is still valid (R3).
    fn start_lease_waits(&mut self, now: Mono, chain: &ChainConfig) {
        let me = self.id.node;
        if self.has_mutant(Mutant::DebtForgottenAtSecondChange) {
            let before = self.epoch();
            self.lease_waits.clear();
            self.promises.retain(|p| p.epoch == before);
        }
        self.promises.retain(|p| p.until > now);
        let removed_only = self.has_mutant(Mutant::DebtToRemovedOnly);
        if !self.has_mutant(Mutant::NoDebt) {
            for promise in self.promises.iter().filter(|p| p.epoch < chain.epoch) {
                for peer in promise.peers.iter().filter(|f| **f != me) {
                    if !removed_only || chain.position(*peer).is_none() {
                        self.lease_waits.add(*peer, promise.until);
                    }
                }
            }
            if removed_only {
                self.promises.clear();
            }
            // R4: promises made before this process started, in the epoch it started in, may still
            // be valid.
            let unsure_until = self.started.plus(limits::LEASE_MAX);
            if let Some(start) = &self.chain_at_start
                && now < unsure_until
                && !self.has_mutant(Mutant::DebtForgottenByRestart)
            {
                for peer in start.members.iter().map(|m| m.node).filter(|f| *f != me) {
                    self.lease_waits.add(peer, unsure_until);
                }
            }
        }
        // A peer that announced this epoch or a newer one no longer serves an older one.
        for (peer, epoch) in &self.announced {
            if *epoch >= chain.epoch {
                self.lease_waits.clear_peer(*peer);
            }
        }
    }

    /// Starts the current epoch, after a config change or a restart, without links, lease or
    /// barrier.
    pub(super) fn start_epoch(&mut self, now: Mono, out: &mut Outputs) {
        self.up = None;
        self.down.clear();
        self.lease = Lease::default();
        // Peers that learn of the new epoch stop waiting for our old lease.
        self.fresh_until = self.fresh_until.map(|until| until.min(now));
        self.in_sync = false;
        self.barrier = None;
        let Some(chain) = self.chain.clone() else {
            return;
        };
        if self.is_head() {
            // S2: the barrier of a head or solo member is its log end on entering the epoch.
            self.barrier = Some(self.log.last());
            self.record_activity(now, out);
        }
        let started_here = self.chain_at_start.as_ref().map(|c| c.epoch) == Some(chain.epoch);
        let paid = self.meta.as_ref().is_some_and(|m| m.paid == chain.epoch);
        if started_here && !paid && !self.has_mutant(Mutant::DebtForgottenByRestart) {
            // R4: the remaining lease waits are unknown, but all end within `L_max`.
            self.lease_waits
                .add_unknown_peers(self.started.plus(limits::LEASE_MAX));
        }
        if chain.phase == ChainPhase::Creating {
            self.create(&chain, out);
        }
        if self.unconfirmed_peers.is_empty() {
            self.unconfirmed_peers = chain.members.iter().map(|m| m.node).collect();
        }
        self.unconfirmed_peers.sort();
        self.unconfirmed_peers.dedup();
        self.unconfirmed_peers.retain(|n| *n != self.id.node);
        self.announce_until = now.plus(limits::LEASE_MAX);
        self.announce(out);
        self.spread_config(out);
    }

    /// Marks an empty member of a newly created chain as synced. Only in a chain's creating epoch
    /// may a replica be in sync and empty (C4).
    fn create(&mut self, chain: &ChainConfig, out: &mut Outputs) {
        let empty = self.log.last() == Seq::ZERO && self.commit == Seq::ZERO;
        let Some(member) = self.membership().filter(|_| empty && !self.transfer_needed) else {
            return;
        };
        self.change_meta(out, |meta| {
            meta.synced_for = Some((member.disk, member.joined_epoch))
        });
        out.events.push(Event::InSync {
            epoch: chain.epoch,
            joined_epoch: member.joined_epoch,
        });
    }

    /// Announces our persisted epoch to every peer that has not confirmed it (C5).
    pub(super) fn announce(&mut self, out: &mut Outputs) {
        for peer in self.unconfirmed_peers.clone() {
            let reply_wanted = self.lease_waits.peers().any(|f| f == peer);
            self.send(peer, Body::Announce { reply_wanted }, out);
        }
    }

    pub(super) fn on_announce(&mut self, from: NodeId, reply_wanted: bool, out: &mut Outputs) {
        if reply_wanted {
            self.send(
                from,
                Body::Announce {
                    reply_wanted: false,
                },
                out,
            );
        }
    }

    /// Records that a peer has persisted `epoch` (C5).
    pub(super) fn record_peer_epoch(
        &mut self,
        now: Mono,
        from: NodeId,
        epoch: Epoch,
        out: &mut Outputs,
    ) {
        let known = self.announced.entry(from).or_insert(Epoch::ZERO);
        if epoch <= *known {
            return;
        }
        *known = epoch;
        if epoch >= self.epoch() {
            self.lease_waits.clear_peer(from);
            self.unconfirmed_peers.retain(|n| *n != from);
            self.resend_hello(now, from, out);
        }
    }

    /// C3: sends our config to a peer that is in another epoch.
    pub(super) fn refuse(&mut self, now: Mono, to: NodeId, out: &mut Outputs) {
        let Some(chain) = self.chain.clone() else {
            return;
        };
        let last = self.refused.get(&to);
        if last.is_some_and(|(epoch, at)| *epoch == chain.epoch && now.since(*at) < REFUSE_EVERY) {
            return;
        }
        self.refused.insert(to, (chain.epoch, now));
        self.send(to, Body::Refuse(Box::new(chain)), out);
    }

    /// C3: adopts the peer's config unless it is older; otherwise responds with ours.
    pub(super) fn on_refuse(
        &mut self,
        now: Mono,
        from: NodeId,
        chain: ChainConfig,
        out: &mut Outputs,
    ) {
        if chain.epoch >= self.epoch() {
            self.on_config(now, chain, out);
        } else {
            self.refuse(now, from, out);
        }
    }

    /// Records this replica's promise to respect the lease that `round` grants to the members of
    /// this epoch (R1).
    pub(super) fn promise(&mut self, now: Mono, round: Round) {
        let Some(chain) = &self.chain else { return };
        let until = lease::promise_until(now, round);
        match self.promises.last_mut().filter(|p| p.epoch == chain.epoch) {
            Some(promise) => promise.until = promise.until.max(until),
            None => {
                let peers = chain.members.iter().map(|m| m.node).collect();
                self.promises.push(Promise {
                    epoch: chain.epoch,
                    peers,
                    until,
                });
            }
        }
    }

    /// R3: drops expired lease waits. Once none is left, persists that in `Meta::paid`.
    pub(super) fn advance_lease_waits(&mut self, now: Mono, out: &mut Outputs) {
        self.lease_waits.expire(now);
        if !self.lease_waits.is_empty() {
            if let Some(at) = self.lease_waits.next_end() {
                self.arm(super::Timer::Debt, at, out);
            }
            return;
        }
        let epoch = self.epoch();
        // Only for the current epoch: a newer one that is being persisted has its own lease waits.
        let pending = self.meta.as_ref().is_some_and(|m| m.chain.epoch != epoch);
        if epoch > Epoch::ZERO && !pending && self.meta.as_ref().is_some_and(|m| m.paid != epoch) {
            self.change_meta(out, |meta| meta.paid = epoch);
            out.events.push(Event::DebtsPaid { epoch });
        }
    }

    /// Stops the replica permanently and keeps its data (C2, L2). Only an operator can clear the
    /// fence.
    pub(super) fn fence(&mut self, evidence: String, out: &mut Outputs) {
        if self.is_fenced() {
            return;
        }
        self.change_meta(out, |meta| meta.fenced = Some(evidence.clone()));
        self.up = None;
        self.down.clear();
        self.in_sync = false;
        self.interrupt_waiters(out);
        out.events.push(Event::Fenced { evidence });
    }

    /// Marks the replica unsynced. It serves no reads and no follower until a peer has repaired it
    /// (S1).
    pub(super) fn lose_sync(&mut self, out: &mut Outputs) {
        self.in_sync = false;
        self.change_meta(out, |meta| {
            (meta.synced_for, meta.inherited) = (None, Seq::ZERO);
        });
        if let Some(durable) = &mut self.meta_durable {
            durable.synced_for = None;
        }
    }
}
