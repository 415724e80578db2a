//! The open connections of this process, on all its ports, so that an admin can close one.

use std::collections::BTreeMap;

use catena_proto::access::Identity;
use catena_security::Caller;
use parking_lot::Mutex;

use crate::accept::connection::ConnectionInfo;

/// The connections by their numbers, which are also unique in the process.
static OPEN: Mutex<BTreeMap<u64, ConnectionInfo>> = Mutex::new(BTreeMap::new());

pub(super) fn add(connection: ConnectionInfo) {
    OPEN.lock().insert(connection.activity.number, connection);
}

pub(super) fn remove(number: u64) {
    OPEN.lock().remove(&number);
}

/// Closes a client's connection. Returns false if no client has one with this number.
pub fn disconnect(number: u64) -> bool {
    let connection = OPEN.lock().get(&number).cloned();
    connection.is_some_and(|connection| close_if(&connection, |_| true))
}

/// Closes the connections on which `user` was the last to authenticate, except for the one with the
/// number `spared`. Returns their number.
pub fn disconnect_user(user: &Identity, spared: Option<u64>) -> usize {
    let mut others = OPEN.lock().clone();
    others.retain(|number, _| Some(*number) != spared);
    let is_closed = |it: &&ConnectionInfo| close_if(it, |last| last == Some(user));
    others.values().filter(is_closed).count()
}

/// Never closes a connection of another node, which carries the requests of many clients.
fn close_if(connection: &ConnectionInfo, is_meant: impl Fn(Option<&Identity>) -> bool) -> bool {
    let (state, activity) = (connection.state.lock(), &connection.activity);
    let caller = state.last.as_ref().map(|(caller, _)| caller);
    let is_client = !activity.has_peer() && !caller.is_some_and(Caller::is_relayed);
    let must_close =
        is_client && !activity.is_evicted() && is_meant(caller.and_then(Caller::identity));
    if must_close {
        activity.evict();
    }
    must_close
}
