//! The TLS settings and credentials of the harness's own clients, which can change during a run.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_client::Connector;
use parking_lot::RwLock;

/// The connectors of the operator and of the users. Clones share them. The default is plaintext.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials(Arc<RwLock<State>>);

#[derive(Debug, Default)]
struct State {
    operator: Connector,
    users: BTreeMap<&'static str, Connector>,
    revision: u64,
}

impl Credentials {
    /// Returns the connector for status requests, admin commands and final checks.
    pub(crate) fn operator(&self) -> Connector {
        self.0.read().operator.clone()
    }

    /// Returns the connector of a user, which is plaintext until [`Self::set_users`] names it.
    pub(crate) fn user(&self, name: &str) -> Connector {
        self.0.read().users.get(name).cloned().unwrap_or_default()
    }

    /// Returns a number that increases when the users' connectors are replaced.
    pub(crate) fn revision(&self) -> u64 {
        self.0.read().revision
    }

    pub(crate) fn set_operator(&self, operator: Connector) {
        self.0.write().operator = operator;
    }

    pub(crate) fn set_users(&self, users: BTreeMap<&'static str, Connector>) {
        let mut state = self.0.write();
        state.users = users;
        state.revision += 1;
    }
}
