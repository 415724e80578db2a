//! The pool of connections to other masters, and the reachability that their traffic shows.
//!
//! openraft creates a new client for every vote and barrier. The clients share one connection per
//! address, so that a request takes one round trip and a timeout does not undo the TCP handshake.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::ids::MasterId;
use catena_proto::limits::MASTERS_MAX;
use catena_proto::wire::raft_client::RaftClient;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::raft::timing::Timing;
use crate::raft::types::RAFT_MESSAGE_BYTES_MAX;

/// The maximum number of cached connections: to the members, and to the addresses in the startup
/// config.
const CHANNELS_MAX: usize = 2 * MASTERS_MAX;

/// The connection pool and reachability state that all Raft clients of this master share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Peers {
    timing: Timing,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    channels: BTreeMap<String, Channel>,
    /// The time of the oldest unanswered request to each master.
    unanswered_since: BTreeMap<MasterId, Instant>,
    /// Time of the last snapshot chunk from the leader.
    snapshot_received_at: Option<Instant>,
    /// True if a voter had a longer log than this master in its last election, and no leader has
    /// replicated to this master since.
    longer_log: bool,
}

impl Peers {
    pub(crate) fn new(timing: Timing) -> Self {
        Self {
            timing,
            state: Arc::default(),
        }
    }

    /// Returns a client for `addr`. It connects on first use, and again after a failed keepalive.
    pub(crate) fn client(&self, addr: &str) -> Result<RaftClient<Channel>, String> {
        let channels = &mut self.state.lock().channels;
        let channel = match channels.get(addr) {
            Some(channel) => channel.clone(),
            None => {
                let endpoint = catena_transport::endpoint(addr, self.timing.keepalive());
                let endpoint = endpoint.map_err(|error| format!("{addr}: {error}"))?;
                if channels.len() >= CHANNELS_MAX {
                    // Some connections are to former masters. Clients keep the ones that they still
                    // use.
                    channels.clear();
                }
                let channel = catena_transport::lazy_channel(
                    &endpoint,
                    &Default::default(),
                    catena_security::Peer::AnyMaster,
                );
                channels.insert(addr.to_owned(), channel.clone());
                channel
            }
        };
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX))
    }

    pub(crate) fn record_request(&self, to: MasterId) {
        let unanswered = &mut self.state.lock().unanswered_since;
        unanswered.entry(to).or_insert_with(Instant::now);
    }

    pub(crate) fn record_response(&self, from: MasterId) {
        self.state.lock().unanswered_since.remove(&from);
    }

    /// Returns the time for which `master` has not responded, or `None` if it still counts as
    /// reachable.
    pub(crate) fn unreachable_for(&self, master: MasterId) -> Option<Duration> {
        let silence = self.state.lock().unanswered_since.get(&master)?.elapsed();
        (silence > self.timing.silence_max()).then_some(silence)
    }

    /// Counts a snapshot chunk as a heartbeat. Raft sees only the complete snapshot.
    pub(crate) fn record_snapshot_chunk(&self) {
        self.state.lock().snapshot_received_at = Some(Instant::now());
    }

    pub(crate) fn snapshot_received_at(&self) -> Option<Instant> {
        self.state.lock().snapshot_received_at
    }

    pub(crate) fn set_longer_log(&self, seen: bool) {
        self.state.lock().longer_log = seen;
    }

    pub(crate) fn has_longer_log(&self) -> bool {
        self.state.lock().longer_log
    }
}
