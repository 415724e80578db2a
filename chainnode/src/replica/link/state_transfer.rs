//! State transfer: copying a shard's rows to a follower that the log cannot bring up to date (M4).
//!
//! The follower requests chunks one at a time, in key order, and writes each one before it requests
//! the next. The source keeps serving writes, so later chunks hold newer rows. The follower then
//! replays the log from the position of the first chunk, and compares row versions up to
//! `merge_until`. The messages and the public types call a chunk a "page" and a transfer a "scan".

use bytes::Bytes;
use catena_proto::ids::NodeId;
use catena_proto::limits;
use catena_proto::message::{Body, Hello, PullPage, StatePage};
use catena_proto::time::Mono;

use crate::replica::log::engine_state::EngineState;
use crate::replica::log::positions::Positions;
use crate::replica::session::sessions::Sessions;
use crate::replica::transaction::table::Table;
use crate::replica::{
    Apply, ChunkRead, Event, Mutant, Outputs, Replica, StateProgress, TransferCursor,
};

/// The follower's state of a transfer.
#[derive(Clone, Debug)]
pub(in crate::replica) struct Transfer {
    page_no: u64,
    after: Option<Bytes>,
    /// True until the first chunk of a new transfer, which replaces the local log and state.
    fresh: bool,
    /// Set while the engine writes a chunk; `Some(true)` for the last chunk.
    writing: Option<bool>,
    requested_at: Mono,
}

impl Replica {
    /// Resumes an interrupted transfer if the source still has the log from its base on. Otherwise
    /// starts a new one.
    pub(in crate::replica) fn new_transfer(&self, now: Mono, hello: &Hello) -> Transfer {
        let resumable = !self.state.is_invalid() && hello.retained_after <= self.state.applied();
        match self.state.progress().scan.clone().filter(|_| resumable) {
            Some(TransferCursor { after, page_no }) => Transfer {
                page_no,
                after,
                fresh: false,
                writing: None,
                requested_at: now,
            },
            None => Transfer {
                page_no: 0,
                after: None,
                fresh: true,
                writing: None,
                requested_at: now,
            },
        }
    }

    /// Requests the next chunk from the source.
    pub(in crate::replica) fn request_chunk(&mut self, now: Mono, out: &mut Outputs) {
        let Some(up) = &mut self.up else { return };
        let Some(transfer) = &mut up.transfer else {
            return;
        };
        transfer.requested_at = now;
        let pull = PullPage {
            link: up.link,
            page_no: transfer.page_no,
            after: transfer.after.clone(),
        };
        let peer = up.peer;
        self.send(peer, Body::PullPage(pull), out);
    }

    /// Repeats a chunk request that got no response.
    pub(in crate::replica) fn retry_chunk_request(&mut self, now: Mono, out: &mut Outputs) {
        let waiting = self
            .up
            .as_ref()
            .and_then(|up| up.transfer.as_ref())
            .filter(|s| s.writing.is_none());
        if waiting.is_some_and(|s| now.since(s.requested_at) >= 5 * limits::RETRY_INTERVAL) {
            self.request_chunk(now, out);
        }
    }

    pub(in crate::replica) fn on_state_page(
        &mut self,
        now: Mono,
        from: NodeId,
        mut page: StatePage,
        out: &mut Outputs,
    ) {
        let Some(up) = self
            .up
            .as_mut()
            .filter(|up| up.peer == from && up.link == page.link)
        else {
            return;
        };
        let Some(transfer) = up.transfer.as_mut().filter(|s| s.writing.is_none()) else {
            return;
        };
        // A restarted source may be behind the position that this transfer resumes from. Its chunk
        // would restore overwritten rows, so the request is repeated until it has caught up.
        let behind = !transfer.fresh && page.applied < self.state.applied();
        if page.page_no != transfer.page_no || behind {
            return;
        }
        let in_order = page.rows.windows(2).all(|w| w[0].key < w[1].key)
            && page
                .rows
                .first()
                .is_none_or(|r| transfer.after.as_ref().is_none_or(|a| r.key > *a));
        if !in_order || (page.rows.is_empty() && !page.last) {
            out.events.push(Event::PeerRefused {
                from,
                why: "state transfer chunk is out of order".into(),
            });
            let link = page.link;
            self.up = None;
            return self.send(from, Body::Unlink { link }, out);
        }
        let bytes = page.rows.iter().map(|r| r.key.len() + r.value.len());
        self.catch_up.on_chunk(bytes.sum(), page.state_bytes);
        transfer.after = page
            .rows
            .last()
            .map(|r| r.key.clone())
            .or(transfer.after.take());
        transfer.page_no += 1;
        transfer.writing = Some(page.last);
        let cursor = TransferCursor {
            after: transfer.after.clone(),
            page_no: transfer.page_no,
        };
        let fresh = std::mem::take(&mut transfer.fresh);
        if !fresh || self.has_mutant(Mutant::TransferLosesLocks) {
            page.transactions.clear();
        }
        if fresh {
            self.reset_for_transfer(now, &page, out);
        }
        self.state.on_chunk(page.applied, cursor);
        let mut progress = Box::new(self.state.progress().clone());
        if page.last {
            progress.scan = None;
        }
        out.apply.push(Apply::Page {
            rows: page.rows,
            sessions: fresh.then_some(page.sessions),
            transactions: page.transactions,
            dependencies: page.dependencies,
            progress,
            page_no: page.page_no,
        });
    }

    /// Discards log and state for the first chunk. Both restart at the chunk's position.
    fn reset_for_transfer(&mut self, now: Mono, page: &StatePage, out: &mut Outputs) {
        self.lose_sync(out);
        self.learner.on_transfer();
        // The positions of the new log may belong to other records.
        self.change_meta(out, |meta| (meta.forks, meta.merged) = Default::default());
        self.deletion = crate::replica::Deletion::None;
        self.reset_log(page.applied, page.applied_origin, out);
        out.apply.push(Apply::Wipe);
        self.positions = Positions::unflushed_at(page.applied);
        self.sessions = Sessions::new(page.sessions.clone());
        self.transactions.table = Table::new(&page.transactions);
        self.clock = crate::replica::log::clock::LogClock::new(page.log_time, now);
        let progress = StateProgress {
            applied: page.applied,
            applied_origin: Some(page.applied_origin),
            log_time: page.log_time,
            merge_until: page.applied,
            scan: None,
        };
        self.state = EngineState::new(progress, false);
    }

    pub(in crate::replica) fn on_page_applied(
        &mut self,
        now: Mono,
        page_no: u64,
        out: &mut Outputs,
    ) {
        let Some(up) = self.up.as_mut() else { return };
        let Some(transfer) = up.transfer.as_mut().filter(|s| s.page_no == page_no + 1) else {
            return;
        };
        match transfer.writing.take() {
            None => {}
            Some(false) => self.request_chunk(now, out),
            Some(true) => {
                // The rest comes from the log, which needs a new handshake with the source.
                self.state.finish_transfer();
                let (peer, link) = (up.peer, up.link);
                self.up = None;
                self.adopt_recovery(out);
                self.send(peer, Body::Unlink { link }, out);
                out.events.push(Event::Scan { done: true });
            }
        }
    }

    pub(in crate::replica) fn on_pull_page(
        &mut self,
        now: Mono,
        from: NodeId,
        pull: PullPage,
        out: &mut Outputs,
    ) {
        if !self.down.is_transferring(from, pull.link) {
            return self.send(from, Body::Unlink { link: pull.link }, out);
        }
        self.log_pins.renew(now, from, self.state.applied());
        // M4: rows newer than the position that the chunk names would mislead the follower. It
        // retries the request.
        if self.state.merge_until() > self.state.applied() || self.ancestry.is_forking() {
            return;
        }
        // J6: it could not pass the merge record.
        if self.is_paused_by_merge() && self.seal().is_none() {
            return;
        }
        let PullPage {
            link,
            page_no,
            after,
        } = pull;
        out.page_reads.push(ChunkRead {
            to: from,
            link,
            page_no,
            after,
        });
    }

    pub(in crate::replica) fn on_page_read(
        &mut self,
        now: Mono,
        to: NodeId,
        page: Box<StatePage>,
        out: &mut Outputs,
    ) {
        if !self.down.is_transferring(to, page.link) {
            return;
        }
        // M4: the follower needs the log from the first chunk's position on to complete its state.
        if page.page_no == 0 {
            self.log_pins.begin(now, to, page.applied);
        } else {
            self.log_pins.renew(now, to, page.applied);
        }
        self.send(to, Body::StatePage(page), out);
    }
}
