//! The node's part in the changes of users that etcd clients make.

use std::sync::{Arc, OnceLock};

use catena_chainnode::{Relay, RelayError};
use catena_etcd::{AccountChanger, ChangeError};
use catena_proto::access::{AccountChange, Identity, Password};
use catena_proto::errors::Refusal;
use catena_security::hash_password;
use futures::future::BoxFuture;

/// The way to the masters, which is set once the node has started.
#[derive(Debug, Default)]
pub(super) struct Changer(pub(super) OnceLock<Arc<Relay>>);

impl AccountChanger for Changer {
    fn hash(&self, password: String) -> BoxFuture<'_, Result<Password, Refusal>> {
        Box::pin(hash_password(password.into()))
    }

    fn change(
        &self,
        change: AccountChange,
        actor: Identity,
    ) -> BoxFuture<'_, Result<(), ChangeError>> {
        Box::pin(async move {
            let relay = self.0.get().ok_or(ChangeError::NoLeader)?;
            let changed = relay.change_account(&change, &actor).await;
            changed.map_err(|error| match error {
                RelayError::Refused(why) => ChangeError::Refused(why),
                RelayError::NoLeader => ChangeError::NoLeader,
                RelayError::Busy => ChangeError::Busy,
                RelayError::Unconfirmed => ChangeError::Unconfirmed,
            })
        })
    }
}
