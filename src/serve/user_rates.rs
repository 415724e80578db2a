//! The node's limits on each user's requests and bytes per second, as its listeners use them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use catena_proto::access::Identity;
use catena_proto::node_quotas::NodeQuotas;
use catena_security::Caller;

/// The limits. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct UserRates(Arc<OnceLock<Arc<dyn NodeQuotas>>>);

impl UserRates {
    /// Connects the limits to the node, once that has started.
    pub(super) fn connect(&self, quotas: Arc<dyn NodeQuotas>) {
        self.0.get_or_init(|| quotas);
    }

    pub(super) fn charge(&self, caller: &Caller, requests: u64, bytes: u64) {
        if let (Some(Identity::User(name)), Some(quotas)) = (caller.data_identity(), self.0.get()) {
            quotas.charge(name, requests, bytes);
        }
    }

    /// Returns the time after which to ask again, while the caller is above a limit.
    pub(super) fn delay(&self, caller: &Caller) -> Option<Duration> {
        match caller.data_identity()? {
            Identity::User(name) => self.0.get()?.delay(name),
            _ => None,
        }
    }
}
