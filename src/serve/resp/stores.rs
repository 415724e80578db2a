//! The SDK clients of the listener: one for each user, one for anonymous connections, and one for
//! scripts and cursors.
//!
//! A client shows the node's certificate and names its user, so the nodes check that user's grants
//! and no token is kept. It learns its routes from this node, and never contacts a master.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catena_client::Client;
use catena_proto::access::Identity;
use catena_resp::Store;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::serve::local_cluster::LocalCluster;
use crate::serve::user_rates::UserRates;

/// Time without a command before a user's client may make room for another's. It exceeds the time
/// for which a write is retried, and bounds the rate at which clients are replaced.
const IDLE_MIN: Duration = Duration::from_secs(5);

/// The stores of one listener.
#[derive(Debug)]
pub(super) struct Stores {
    cluster: LocalCluster,
    anonymous: Upstream,
    internal: Upstream,
    users: Mutex<BTreeMap<Identity, Arc<UserStore>>>,
    users_max: usize,
}

/// The store that all connections of one user share.
#[derive(Debug)]
pub(super) struct UserStore {
    pub(super) user: Identity,
    upstream: Upstream,
    used_at: Mutex<Instant>,
}

/// A store, and its client once that has connected.
#[derive(Debug)]
struct Upstream {
    store: Store,
    client: Arc<Mutex<Option<Client>>>,
}

impl Stores {
    /// Creates the stores of a node. Each connects when it is first used.
    pub(super) fn new(cluster: LocalCluster, users_max: usize) -> Self {
        Self {
            anonymous: Upstream::new(&cluster, None),
            // A node that names itself as the caller has rights on the listeners' prefixes alone.
            internal: Upstream::new(&cluster, Some(&Identity::Node(cluster.node))),
            cluster,
            users: Mutex::default(),
            users_max,
        }
    }

    /// Returns the store of connections without credentials.
    pub(super) fn anonymous(&self) -> Store {
        self.anonymous.store.clone()
    }

    /// Returns the store for the rows of scripts and cursors.
    pub(super) fn internal(&self) -> Store {
        self.internal.store.clone()
    }

    pub(super) const fn rates(&self) -> &UserRates {
        &self.cluster.rates
    }

    /// Returns the number of users who have a store.
    pub(super) fn users(&self) -> usize {
        self.users.lock().len()
    }

    /// Returns a user's store. At the limit it replaces the least recently used one, or returns
    /// `None` if all are busy.
    pub(super) fn of_user(&self, user: &Identity) -> Option<Arc<UserStore>> {
        let mut users = self.users.lock();
        if let Some(found) = users.get(user) {
            return Some(Arc::clone(found));
        }
        if users.len() >= self.users_max {
            let oldest = users.values().min_by_key(|user| *user.used_at.lock());
            let idle = oldest.filter(|user| user.used_at.lock().elapsed() >= IDLE_MIN);
            let evicted = Arc::clone(idle?);
            users.remove(&evicted.user);
            tokio::spawn(evicted.upstream.close());
        }
        let created = Arc::new(UserStore {
            user: user.clone(),
            upstream: Upstream::new(&self.cluster, Some(user)),
            used_at: Mutex::new(Instant::now()),
        });
        users.insert(user.clone(), Arc::clone(&created));
        Some(created)
    }

    /// Closes the sessions of all stores.
    pub(super) async fn close(&self) {
        let users = std::mem::take(&mut *self.users.lock());
        let all = users.values().map(|user| &user.upstream);
        let all = all.chain([&self.anonymous, &self.internal]);
        join_all(all.map(Upstream::close)).await;
    }
}

impl UserStore {
    /// Returns the store, and records that it is in use.
    pub(super) fn touch(&self) -> Store {
        *self.used_at.lock() = Instant::now();
        self.upstream.store.clone()
    }
}

impl Upstream {
    fn new(cluster: &LocalCluster, caller: Option<&Identity>) -> Self {
        let connect = cluster.connector(caller);
        let client = Arc::<Mutex<_>>::default();
        let connected = Arc::clone(&client);
        let store = Store::new(Box::new(move || {
            let connecting = connect(Store::client_options());
            let connected = Arc::clone(&connected);
            Box::pin(async move {
                let client = connecting.await?;
                *connected.lock() = Some(client.clone());
                Ok(client)
            })
        }));
        Self { store, client }
    }

    /// Closes the client's sessions. Its connections close with the last clone of the store.
    fn close(&self) -> impl Future<Output = ()> + use<> {
        let client = self.client.lock().take();
        async move {
            if let Some(client) = client {
                Box::pin(client.close()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use catena_proto::ids::{ClusterId, NodeId};
    use catena_security::Security;

    use super::*;

    #[tokio::test]
    async fn only_the_store_of_an_idle_user_makes_room_for_another() {
        let identity = |text: &str| text.parse::<Identity>().expect("an identity");
        let cluster = LocalCluster {
            id: ClusterId::new(1),
            endpoint: (Ipv4Addr::LOCALHOST, 1).into(),
            security: Security::default(),
            node: NodeId::new(1),
            pipes: Arc::default(),
            rates: UserRates::default(),
            load: Arc::default(),
        };
        let stores = Stores::new(cluster, 2);
        let of = |user| stores.of_user(&identity(user));
        let [alice, bob] = ["user/alice", "user/bob"].map(|user| of(user).expect("room"));
        assert!(Arc::ptr_eq(&alice, &of("user/alice").expect("cached")));
        assert!(of("user/carol").is_none());

        for store in [&alice, &bob] {
            *store.used_at.lock() -= IDLE_MIN;
        }
        alice.touch();
        let evicted = Arc::downgrade(&bob);
        drop(bob);
        assert!(of("user/carol").is_some());
        assert!(evicted.upgrade().is_none());
        assert!(of("user/bob").is_none());
        assert_eq!(stores.users(), 2);
    }
}
