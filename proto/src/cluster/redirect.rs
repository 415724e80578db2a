//! Control plane errors: redirects to the leader and refused changes.
//!
//! Each is a gRPC status with an `ErrorInfo` in [`ERROR_DOMAIN`]. Data plane errors are in
//! `errors`.

use std::collections::HashMap;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetail, ErrorInfo, RetryInfo, StatusExt};

use crate::errors::ERROR_DOMAIN;

/// The master is not the leader and did not examine the request. Retry at the address in the
/// metadata key `leader_addr`, or after the retry delay if no leader is known.
pub const NOT_LEADER: &str = "NOT_LEADER";
/// A safety rule or the current state forbids the change. Nothing was changed.
pub const CHANGE_REFUSED: &str = "CHANGE_REFUSED";
/// The request names a chain, node or master that does not exist.
pub const NO_SUCH: &str = "NO_SUCH";
const LEADER_ADDR: &str = "leader_addr";
/// The retry delay of a redirect. An election usually completes within it.
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(300);

fn status(code: Code, message: String, reason: &str, leader: Option<&str>) -> Status {
    let mut metadata = HashMap::default();
    if let Some(addr) = leader {
        metadata.insert(LEADER_ADDR.to_owned(), addr.to_owned());
    }
    let mut details = vec![ErrorDetail::ErrorInfo(ErrorInfo::new(
        reason,
        ERROR_DOMAIN,
        metadata,
    ))];
    if reason == NOT_LEADER {
        details.push(RetryInfo::new(Some(ELECTION_RETRY_DELAY)).into());
    }
    Status::with_error_details_vec(code, message, details)
}

/// Returns a [`NOT_LEADER`] status, with the leader's gRPC address if it is known.
#[must_use]
pub fn not_leader(leader: Option<&str>) -> Status {
    let message = match leader {
        Some(addr) => format!("this master is not the leader: retry at {addr}"),
        None => "the masters have no leader yet: retry later".to_owned(),
    };
    status(Code::FailedPrecondition, message, NOT_LEADER, leader)
}

/// Returns a [`CHANGE_REFUSED`] status.
#[must_use]
pub fn change_refused(why: impl Into<String>) -> Status {
    status(Code::FailedPrecondition, why.into(), CHANGE_REFUSED, None)
}

/// Returns a [`NO_SUCH`] status.
#[must_use]
pub fn no_such(what: impl Into<String>) -> Status {
    status(Code::NotFound, what.into(), NO_SUCH, None)
}

/// Returns the `ErrorInfo` reason of a status, if it is in Catena's domain.
#[must_use]
pub fn reason_of(status: &Status) -> Option<String> {
    let info = status.get_details_error_info()?;
    (info.domain == ERROR_DOMAIN).then_some(info.reason)
}

/// Returns the leader's address from a redirect: `Some(None)` if the master knows no leader, and
/// `None` if the status is not a redirect.
#[must_use]
pub fn leader_of(status: &Status) -> Option<Option<String>> {
    let info = status.get_details_error_info()?;
    if info.domain != ERROR_DOMAIN || info.reason != NOT_LEADER {
        return None;
    }
    Some(info.metadata.get(LEADER_ADDR).cloned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_address_round_trips_in_a_status() {
        let status = not_leader(Some("a:1"));
        assert_eq!(leader_of(&status), Some(Some("a:1".to_owned())));
        assert_eq!(leader_of(&not_leader(None)), Some(None));
        assert_eq!(leader_of(&change_refused("M2")), None);
        assert_eq!(
            reason_of(&change_refused("M2")).as_deref(),
            Some(CHANGE_REFUSED)
        );
        assert_eq!(reason_of(&Status::internal("x")), None);
    }
}
