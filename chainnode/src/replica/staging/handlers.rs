//! A replica's handlers for staged transfers (rule F5): when it stages a copy, installs it, and
//! deletes it.

use catena_proto::config::ChainConfig;
use catena_proto::ids::Seq;
use catena_proto::message::{Hello, StatePage};
use catena_proto::time::Mono;

use super::{Install, StagedCopy, Staging, StagingOp, StagingResult};
use crate::replica::link::state_transfer::{Transfer, last_key, row_bytes};
use crate::replica::log::meta::Descent;
use crate::replica::split::parent::is_wider;
use crate::replica::{Event, Meta, Mutant, Outputs, Replica, TransferCursor};

impl Replica {
    /// Takes the next step for a `Hello` whose log cannot bring this replica up to date. Returns the
    /// transfer to request, if there is one now. The sender repeats its `Hello` until then.
    pub(in crate::replica) fn next_transfer(
        &mut self,
        now: Mono,
        hello: &Hello,
        out: &mut Outputs,
    ) -> Option<Transfer> {
        if !self.staging.is_idle() {
            return None;
        }
        let has_failed = self.staging.failure(now).is_some();
        if !self.must_stage(hello) || (has_failed && self.is_outdated(hello)) {
            let may_wipe = self.prepare_wipe(out) && self.staging.discard_complete(out);
            return may_wipe.then(|| Transfer::new(now, &self.state, hello.retained_after));
        }
        let is_current = |copy: &StagedCopy| {
            let fits = |chain: &ChainConfig| {
                (chain.recovered, &chain.range) == (copy.chain.recovered, &copy.chain.range)
            };
            self.chain().is_some_and(fits) && hello.retained_after <= copy.applied
        };
        if !self.staging.complete.as_deref().is_some_and(is_current) {
            let transfer = Transfer::staged(now, self.staging.cursor(self.epoch()));
            return (!has_failed).then_some(transfer);
        }
        // The install waits for a `Hello`, which shows that the source still runs. No recovery is
        // thus being planned from a report of the old rows.
        if !self.guards_child_rows() {
            self.begin_install(out);
        }
        None
    }

    /// Returns true if the chain lacks copies, and a wipe could destroy one on this node.
    fn must_stage(&self, hello: &Hello) -> bool {
        let has_rows = self.ancestry.is_covered()
            || self.staging.has_complete()
            || (self.log.last() > Seq::ZERO && self.has_consistent_state());
        hello.withheld_after.is_some() && has_rows && !self.has_mutant(Mutant::TransferWipesFirst)
    }

    /// Returns true if the replica lacks acknowledged writes, so that another disk has had all of
    /// its own. The source trims no withheld record (F1), but may trim the split record before them.
    fn is_outdated(&self, hello: &Hello) -> bool {
        self.state.is_complete() && self.log.last().next() < hello.retained_after
    }

    /// F4: returns true if the replica has missed a split whose child lacks copies. The parent's copy
    /// does not replace the child's rows, so they stay until this node's child takes them.
    fn guards_child_rows(&self) -> bool {
        self.floor().is_in_short_split
            && self.meta.newest().is_some_and(has_further_rows)
            && !self.has_mutant(Mutant::ParentDropsChildRows)
    }

    /// Returns the staged copy from which a recovery under `meta` continues, in place of the state.
    /// A replica that still has further rows has given up nothing, and continues with its own.
    pub(in crate::replica) fn copy_to_recover(&self, meta: &Meta) -> Option<&StagedCopy> {
        self.staging.complete.as_deref().filter(|copy| {
            copy.chain.range == meta.chain.range
                && !has_further_rows(meta)
                && self.staging.install != Install::Done
                && !self.has_mutant(Mutant::RecoveryIgnoresStagedCopy)
        })
    }

    /// Like [`Self::copy_to_recover`], for the newest config.
    pub(crate) fn staged_copy(&self) -> Option<&StagedCopy> {
        self.copy_to_recover(self.meta.newest()?)
    }

    /// M3: returns true if a recovery has chosen the staged copy, and waits for its install.
    pub(in crate::replica) fn must_install(&self) -> bool {
        self.staged_copy().is_some() && self.awaits_recovered_state()
    }

    /// Returns the reason why a staged transfer does not receive chunks, if there is one.
    pub(in crate::replica) fn why_not_staging(&self, now: Mono) -> Option<String> {
        if self.staging.is_installing() {
            return Some("installing the copy that it has received (rule F5)".into());
        }
        if self.staging.has_complete() && self.guards_child_rows() {
            let why =
                "it has rows of a shard that was split off, which must take them first (rule F5)";
            return Some(why.into());
        }
        let why = self.staging.failure(now)?;
        let shard = self.id.shard;
        (self.links.up().is_none() && !self.is_synced()).then(|| {
            format!(
                "cannot store a copy of shard {shard} beside its old rows, which may be the only \
                 second copy ({why}): free disk space or start another node, or accept the risk \
                 with `catena chain min-copies 1 --shard {shard}`"
            )
        })
    }

    pub(in crate::replica) fn on_staging(
        &mut self,
        now: Mono,
        result: StagingResult,
        out: &mut Outputs,
    ) {
        self.staging.is_busy = false;
        match result {
            StagingResult::Written(chunk_no) => {
                self.links.on_chunk_staged(now, chunk_no, &self.config, out)
            }
            StagingResult::Complete(copy) => {
                (self.staging.partial, self.staging.complete) = (None, Some(Box::new(copy)));
                self.links.end_staged_link(&self.config, out);
                out.events.push(Event::Scan { done: true });
            }
            StagingResult::Read(chunk) => self.install_chunk(now, *chunk, out),
            StagingResult::Discarded => {}
            StagingResult::WriteFailed(why) => {
                self.staging.failure = Some((now, why));
                self.staging.discard_partial(out);
                self.links.end_staged_link(&self.config, out);
            }
            StagingResult::ReadInterrupted => self.staging.install = Install::NotBegun,
            StagingResult::ReadFailed(why) => {
                let what = format!("the staged copy is unreadable: {why}");
                out.events.push(Event::Damaged { what });
                self.staging.discard_complete(out);
                // M3: a recovery continues with the old state instead, if that is still there.
                if self.awaits_recovered_state()
                    && let Some(mut meta) = self.meta.newest().cloned()
                {
                    self.apply_recovery(&mut meta, out);
                    self.meta.change(out, |held| *held = meta);
                }
            }
        }
    }

    /// Begins the install for which a recovery waits. The retry timer repeats this call.
    pub(in crate::replica) fn poll_install(&mut self, out: &mut Outputs) {
        if self.staging.is_idle() && self.must_install() {
            self.begin_install(out);
        }
    }

    fn begin_install(&mut self, out: &mut Outputs) {
        if self.prepare_wipe(out) {
            self.links.unlink_up(&self.config, out);
            self.staging.read(0, out);
        }
    }

    fn install_chunk(&mut self, now: Mono, chunk: StatePage, out: &mut Outputs) {
        let (chunk_no, is_last) = (chunk.page_no, chunk.last);
        // The replica may have changed during the read.
        let may_write = self.staging.install == Install::Reading(chunk_no)
            && !self.is_copy_obsolete()
            && (chunk_no > 0 || self.prepare_wipe(out));
        if !may_write {
            self.staging.install = Install::NotBegun;
            return;
        }
        self.staging.install = Install::Writing { chunk_no, is_last };
        self.staging.installed_bytes += row_bytes(&chunk) as u64;
        let cursor = TransferCursor {
            after: last_key(&chunk).cloned(),
            page_no: chunk_no + 1,
        };
        self.write_chunk(now, chunk, cursor, chunk_no == 0, out);
    }

    /// Runs the next step for any staged copy.
    #[inline]
    pub(in crate::replica) fn advance_staging(&mut self, out: &mut Outputs) {
        if self.staging.complete.is_none() && self.staging.partial.is_none() {
            return;
        }
        let has_wiped = self.staging.is_installing() && self.staging.install != Install::Reading(0);
        if has_wiped && self.state.is_invalid() {
            // A new epoch or a loss of keys has voided the chunks that were written.
            self.staging.install = Install::NotBegun;
        }
        if self.staging.is_busy {
            return;
        }
        if self.is_copy_obsolete() {
            // A crash must not bring back metadata under which the state is incomplete.
            if self.meta.is_all_durable() {
                self.staging.discard_complete(out);
            }
            return;
        }
        match self.staging.install {
            Install::NotBegun if self.is_partial_abandoned() => self.staging.discard_partial(out),
            Install::Flushing if self.positions.flushed() >= self.log.start() => {
                self.finish_install(out);
            }
            _ => {}
        }
    }

    /// Returns true if there is a partial copy that no link will continue.
    fn is_partial_abandoned(&self) -> bool {
        let may_continue = match self.links.up() {
            Some(up) => up.is_staging(),
            None => self.links.is_learner() || self.role().is_some(),
        };
        let is_continued = may_continue && self.staging.cursor(self.epoch()).is_some();
        self.staging.partial.is_some() && !is_continued
    }

    /// Returns true if the replica has all that its complete copy has, or if the shard's keys have
    /// changed. A chain starts a split or a merge only with enough copies.
    fn is_copy_obsolete(&self) -> bool {
        let Some((copy, meta)) = self.staging.complete.as_ref().zip(self.meta.newest()) else {
            return false;
        };
        let has_record = self.log.start() > copy.applied
            || (self.log.durable() >= copy.applied
                && self.log.origins().at(copy.applied) == Some(copy.origin));
        let has_state = self.state.is_complete()
            && self.has_complete_state()
            && self.positions.flushed() >= self.log.start();
        self.staging.install == Install::Done
            || self.is_synced()
            || (has_record && has_state)
            || self.ownership().has_ended()
            || copy.chain.range != meta.chain.range
    }

    /// Records that the state is now the copy, and applies a recovery that has waited for it.
    fn finish_install(&mut self, out: &mut Outputs) {
        let held = self.meta.newest().cloned();
        let Some((copy, mut meta)) = self.staging.complete.as_ref().zip(held) else {
            return;
        };
        meta.set_descent(Descent::Recovery(copy.chain.recovered));
        meta.data_end.clone_from(&copy.chain.range.end);
        self.staging.install = Install::Done;
        self.state.end_transfer();
        // S2: a head has set its barrier for the log that the copy has replaced.
        let barrier = self.is_head().then_some(self.log.last());
        self.sync.set_barrier(barrier);
        self.meta.stage(meta.clone());
        self.apply_recovery(&mut meta, out);
        self.state.invalidate_if_superseded(&mut meta);
        self.meta.persist(meta, out);
    }
}

impl Staging {
    /// Writes the next chunk of a staged transfer to the partial copy. Returns false if the link
    /// must start again.
    pub(in crate::replica) fn stage_chunk(
        &mut self,
        chain: Option<&ChainConfig>,
        chunk: StatePage,
        cursor: TransferCursor,
        out: &mut Outputs,
    ) -> bool {
        let Some(chain) = chain.filter(|_| !self.is_busy).cloned() else {
            return false;
        };
        let copy = StagedCopy::new(chain.clone(), &chunk);
        let begun = self.partial.as_deref().map(|(begun, _)| begun);
        // Chunks of different positions are a state only together with the source's log. A chain
        // below its floor takes no writes (F2), so the next attempt finds the source at rest.
        if chunk.page_no > 0 && begun != Some(&copy) {
            self.discard_partial(out);
            return false;
        }
        self.partial = Some(Box::new((copy, cursor)));
        let write = StagingOp::Write(chain, Box::new(chunk));
        self.run(write, out);
        true
    }

    /// Continues the install, if it waits for the engine to write this chunk.
    pub(in crate::replica) fn on_chunk_installed(&mut self, written: u64, out: &mut Outputs) {
        match self.install {
            Install::Writing { chunk_no, is_last } if chunk_no == written && is_last => {
                self.install = Install::Flushing;
            }
            Install::Writing { chunk_no, .. } if chunk_no == written => {
                self.read(chunk_no + 1, out);
            }
            _ => {}
        }
    }
}

/// Returns true if the replica has rows beyond its config's range, because it has missed a split.
fn has_further_rows(meta: &Meta) -> bool {
    is_wider(&meta.data_end, &meta.chain.range.end)
}
