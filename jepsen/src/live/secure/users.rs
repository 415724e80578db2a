//! Changes of the access table, and the users that the workloads run as.

use catena_client::{Cause, Masters};
use catena_proto::access::{AccessChange, AccessVersion, Grant, Role, Token, User};

use super::{REQUEST_TIMEOUT, Secured, ensure, eventually, name, pki, text};
use crate::live::testbed::Member;

/// The user whose tokens are revoked, its role, and the prefix of the keys that it may use.
pub(super) const PROBE: &str = "probe";

pub(super) fn new_token() -> Result<Token, String> {
    catena_client::admin::generate_token().map_err(text)
}

/// Returns a user with the given role, if any, and token.
pub(super) fn user(role: Option<&str>, token: &Token) -> User {
    User {
        roles: role.into_iter().map(name).collect(),
        tokens: vec![token.digest()],
    }
}

impl Secured<'_> {
    /// Creates the workloads' users and one revoked token, waits until every node has stored them,
    /// and moves the workloads to TLS.
    pub(super) async fn add_users(&self) -> Result<(), String> {
        for role in self.tokens.keys().copied().chain([PROBE]) {
            let grants = vec![Grant {
                prefix: format!("{role}/").into(),
                read: true,
                write: true,
            }];
            let change = AccessChange::AddRole(name(role), Role { grants });
            self.change(&change).await?;
        }
        for (workload, token) in &self.tokens {
            let change = AccessChange::AddUser(name(workload), user(Some(workload), token));
            self.change(&change).await?;
        }
        let (_, version) = self.add_and_revoke(false).await?;
        eventually(|| self.check_all_stored(version)).await?;
        self.update_users()
    }

    /// Makes the workloads reconnect, with their tokens and the current bundle.
    pub(super) fn update_users(&self) -> Result<(), String> {
        let bundle = self.bundle.lock();
        let users = self.tokens.iter();
        let users = users.map(|(workload, token)| Ok((*workload, pki::user(token, &bundle)?)));
        let users = users.collect::<Result<_, String>>()?;
        self.testbed.credentials().set_users(users);
        Ok(())
    }

    /// Makes a change, however often its response is lost. Returns a version that contains it.
    pub(super) async fn change(&self, change: &AccessChange) -> Result<AccessVersion, String> {
        let is_removal = matches!(
            change,
            AccessChange::RemoveUser(_) | AccessChange::RemoveFromUser(..)
        );
        let attempt = || async {
            let masters = self.masters();
            match masters.change_access(change, REQUEST_TIMEOUT).await {
                // An earlier attempt has succeeded.
                Err(why) if is_removal && matches!(why.cause(), Cause::NoSuch(_)) => {
                    let table = masters.access(REQUEST_TIMEOUT).await;
                    table.map(|table| table.version)
                }
                changed => changed,
            }
            .map_err(|why| format!("{change}: {why}"))
        };
        eventually(attempt).await
    }

    /// Returns the version that each node has reported to the leader as stored.
    pub(super) async fn stored(&self) -> Result<Vec<(Member, AccessVersion)>, String> {
        let versions = self.masters().access_versions(REQUEST_TIMEOUT).await;
        let nodes = versions.map_err(text)?.nodes.into_iter();
        let stored =
            nodes.filter_map(|status| Some((Member::Node(status.node_id), status.version?.into())));
        Ok(stored.collect())
    }

    /// Fails unless every node has stored `version`.
    pub(super) async fn check_all_stored(&self, version: AccessVersion) -> Result<(), String> {
        let stored = self.stored().await?;
        self.nodes().try_for_each(|node| {
            let has_it = stored
                .iter()
                .any(|entry| entry.0 == node && entry.1 >= version);
            ensure(has_it, || format!("{node} has not stored table {version}"))
        })
    }

    fn masters(&self) -> Masters {
        self.testbed.masters(self.cluster)
    }
}
