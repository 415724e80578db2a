//! The masters that this node cannot reach. It names them when it subscribes, and a follower whose
//! leader is among them then relays the subscription instead of redirecting it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

use catena_proto::limits::MASTERS_MAX;
use catena_proto::reachability::add_unreachable;
use parking_lot::Mutex;
use tonic::Request;

/// The maximum number of remembered addresses: those of the masters, and of former ones.
const ADDRS_MAX: usize = 2 * MASTERS_MAX;

/// The node's experience with the masters' addresses.
#[derive(Debug, Default)]
pub(crate) struct MasterReach {
    /// The addresses whose last connection failed or fell silent, oldest first.
    unreachable: Mutex<VecDeque<String>>,
    is_relayed: AtomicBool,
}

impl MasterReach {
    pub(super) fn record(&self, addr: &str, is_reachable: bool) {
        let mut unreachable = self.unreachable.lock();
        unreachable.retain(|known| known != addr);
        if !is_reachable {
            if unreachable.len() == ADDRS_MAX {
                unreachable.pop_front();
            }
            unreachable.push_back(addr.to_owned());
        }
    }

    /// Returns a subscription request that names the unreachable masters.
    pub(super) fn request<T>(&self, frames: T) -> Request<T> {
        let mut request = Request::new(frames);
        for addr in &*self.unreachable.lock() {
            add_unreachable(request.metadata_mut(), addr);
        }
        request
    }

    pub(super) fn set_relayed(&self, is_relayed: bool) {
        self.is_relayed.store(is_relayed, Ordering::Relaxed);
    }

    /// Returns true if a follower relays the current subscription.
    pub(super) fn is_relayed(&self) -> bool {
        self.is_relayed.load(Ordering::Relaxed)
    }
}
