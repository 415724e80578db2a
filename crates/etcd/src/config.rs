//! The settings of one listener.

use std::str::FromStr;
use std::time::Duration;

use catena_proto::ids::{ClusterId, NodeId};

use crate::limits::NAMESPACE_BYTES_MAX;

/// The settings of one listener.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster of the node.
    pub cluster: ClusterId,
    /// The node that runs the listener.
    pub node: NodeId,
    /// The name of the namespace, as [`parse_namespace`] accepts it.
    pub namespace: String,
    /// The URL at which clients reach the listener.
    pub url: String,
    /// The age beyond which revisions are compacted; `None` leaves that to the clients.
    pub history: Option<Duration>,
    /// The memory that the index may take.
    pub index_bytes_max: usize,
    /// A deliberate bug, for tests of the checkers.
    pub mutant: Option<Mutant>,
}

/// A deliberate bug that a checker must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Reads use the index as it is (K4).
    NoWait,
    /// A put keeps no replaced value (K5).
    NoHistory,
    /// Progress is reported before the events up to it are sent (K9).
    EarlyProgress,
    /// Puts and renewals do not require the lease's timer (K12).
    NoTimer,
}

impl FromStr for Mutant {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "no-wait" => Ok(Self::NoWait),
            "no-history" => Ok(Self::NoHistory),
            "early-progress" => Ok(Self::EarlyProgress),
            "no-timer" => Ok(Self::NoTimer),
            _ => Err(format!(
                "`{name}` is no mutant: use no-wait, no-history, early-progress or no-timer"
            )),
        }
    }
}

/// Checks the name of a namespace.
///
/// # Errors
/// The name is empty, too long, or has other characters than letters, digits, `.`, `_` and `-`.
pub fn parse_namespace(name: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if name.is_empty() || name.len() > NAMESPACE_BYTES_MAX || !name.bytes().all(is_allowed) {
        return Err(format!(
            "a namespace has 1 to {NAMESPACE_BYTES_MAX} ASCII letters, digits, `.`, `_` and `-`, \
             such as `default`"
        ));
    }
    Ok(name.to_owned())
}
