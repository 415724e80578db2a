//! The workloads of Redis clients, which go through the listeners of all nodes.
//!
//! A history names each key by its row, such as `resp/0/counter/…`. `-UNAVAILABLE` is recorded as a
//! failure, so a checker objects if such a write takes effect. `-UNKNOWN`, a timeout and a broken
//! connection are unknown outcomes. Any other error fails the run.
//!
//! | module | job |
//! |---|---|
//! | `connection` | the wire protocol |
//! | `request` | operations as commands, and replies as outcomes |
//! | `client` | sends and records requests, and moves between nodes |
//! | `register`, `counter`, `bank`, `pipeline`, `queue` | the workloads |

pub(super) mod bank;
mod client;
pub(in crate::live) mod connection;
pub(super) mod counter;
pub(super) mod pipeline;
pub(super) mod queue;
pub(super) mod register;
mod request;

use std::collections::BTreeSet;

use bytes::Bytes;

use self::bank::Bank;
use self::client::RespClient;
use self::request::Request;
use super::Workload;
use super::worker::Worker;
use crate::check::operation::Outcome;

/// The prefix of the rows of database 0.
pub(super) const DATABASE: &str = "resp/0/";

/// The requests of a run's Redis clients, by their kind of reply.
#[derive(Debug, Default)]
pub(crate) struct ReplyStats {
    /// The indexes of the listeners that served a request.
    listeners: BTreeSet<usize>,
    unavailable: u64,
    unknown: u64,
    /// Requests that ended in a timeout or a broken connection.
    unanswered: u64,
    /// Requests with a reply that no correct listener sends.
    unexpected: u64,
    first_unexpected: Option<String>,
}

impl ReplyStats {
    /// Describes the replies. Returns an error if one was unexpected, or no request was served.
    pub(crate) fn judge(&self) -> Result<String, String> {
        let (nodes, unavailable, unknown) = (self.listeners.len(), self.unavailable, self.unknown);
        let counts = format!(
            "{nodes} nodes served; {unavailable} UNAVAILABLE, {unknown} UNKNOWN, {} without a reply",
            self.unanswered
        );
        match &self.first_unexpected {
            Some(first) => Err(format!("{} unexpected; first {first}", self.unexpected)),
            None if nodes == 0 => Err(counts),
            None => Ok(counts),
        }
    }
}

/// Reads everything that `workload` stored under the drawn `keys`, retrying until each read
/// succeeds. Returns each row, and the key under which the history records its writes.
pub(super) async fn read_last(
    worker: &mut Worker,
    workload: Workload,
    mut keys: Vec<Bytes>,
) -> Vec<(Bytes, Bytes)> {
    if workload == Workload::RespPipeline {
        keys = keys.iter().flat_map(pipeline::members).collect();
    }
    let is_bank = workload == Workload::RespBank;
    let (mut client, mut rows) = (RespClient::new(worker), Vec::new());
    for key in keys {
        let read = || {
            if is_bank {
                Bank::new(key.clone()).mget()
            } else {
                Request::get(key.clone())
            }
        };
        while !matches!(client.invoke(read()).await, Outcome::Ok(_)) {
            client.worker.pause().await;
        }
        if is_bank {
            rows.extend(super::bank::accounts(&key).map(|row| (row, key.clone())))
        } else {
            rows.push((key.clone(), key))
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unexpected_reply_or_no_served_request_fails_the_run() {
        let mut stats = ReplyStats::default();
        assert!(stats.judge().is_err());
        stats.listeners.insert(0);
        assert!(stats.judge().is_ok());
        stats.first_unexpected = Some("GET at node 1: ERR".into());
        assert!(stats.judge().is_err_and(|why| why.contains("node 1: ERR")));
    }
}
