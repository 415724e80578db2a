//! What a leader or candidate knows about each voter from its responses.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::MasterId;
use catena_proto::time::Mono;

use super::local::Local;
use super::messages::PingResponse;
use crate::raft::timing::Timing;
use crate::raft::types::Vote;

/// The responses of the other voters in one candidacy and the term that follows it.
#[derive(Debug)]
pub(super) struct Contacts {
    timing: Timing,
    voters: BTreeMap<MasterId, Contact>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Contact {
    /// The time of the last response to an append or a snapshot chunk.
    replicated_at: Option<Mono>,
    /// The time of the last response that showed progress, or a write that explains its absence.
    /// Other pings do not count, or a leader whose appends all fail would keep its followers.
    supported_at: Option<Mono>,
    /// The time of the last response to a ping.
    pinged_at: Option<Mono>,
    /// The voter's vote in that response.
    vote: Vote,
    has_ping_in_flight: bool,
}

impl Contacts {
    pub(super) const fn new(timing: Timing) -> Self {
        Self {
            timing,
            voters: BTreeMap::new(),
        }
    }

    pub(super) fn on_support(&mut self, from: MasterId, at: Mono) {
        let contact = self.voters.entry(from).or_default();
        contact.supported_at = contact.supported_at.max(Some(at));
    }

    pub(super) fn on_replicated(&mut self, from: MasterId, at: Mono) {
        self.voters.entry(from).or_default().replicated_at = Some(at);
        self.on_support(from, at);
    }

    pub(super) fn on_ping_response(
        &mut self,
        local: &Local,
        from: MasterId,
        response: Option<PingResponse>,
    ) {
        let contact = self.voters.entry(from).or_default();
        contact.has_ping_in_flight = false;
        let Some(response) = response else { return };
        contact.pinged_at = Some(local.now);
        contact.vote = response.vote;
        if response.is_writing || local.is_writing() {
            contact.supported_at = Some(local.now);
        }
    }

    /// Returns true if `voter` needs a ping because Raft's own heartbeats do not get through, and
    /// records the ping as sent.
    pub(super) fn start_ping(&mut self, local: &Local, voter: MasterId) -> bool {
        let contact = self.voters.entry(voter).or_default();
        let replicates = is_within(local, contact.replicated_at, self.timing.ping_after());
        // openraft sends nothing during an fsync, so a writing master pings before any heartbeat is
        // missed.
        let is_due = !contact.has_ping_in_flight && (local.is_writing() || !replicates);
        contact.has_ping_in_flight |= is_due;
        is_due
    }

    /// Returns true if `voter` makes progress for this master, or one of the two waits for a disk.
    pub(super) fn supports(&self, local: &Local, voter: MasterId) -> bool {
        let at = self
            .voters
            .get(&voter)
            .and_then(|contact| contact.supported_at);
        is_within(local, at, self.timing.silence_max())
    }

    /// Returns true if `voter` responds to anything.
    pub(super) fn responds(&self, local: &Local, voter: MasterId) -> bool {
        let at = self
            .voters
            .get(&voter)
            .and_then(|contact| contact.pinged_at);
        is_within(local, at, self.timing.silence_max()) || self.supports(local, voter)
    }

    /// Returns true if a voter that still responds has voted in a later election.
    pub(super) fn is_superseded(&self, local: &Local) -> bool {
        self.voters.values().any(|contact| {
            contact.vote > local.vote
                && is_within(local, contact.pinged_at, self.timing.silence_max())
        })
    }
}

fn is_within(local: &Local, at: Option<Mono>, age_max: Duration) -> bool {
    at.is_some_and(|at| local.now.since(at) <= age_max)
}
