//! The access table in the replicated state: users, roles and revoked certificates.
//!
//! It is not part of the cluster config, so it never reaches the snapshot store, and a change
//! creates no config version. Nodes receive it on a stream of its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use catena_proto::access::{
    AccessChange, AccessError, AccessTable, AccountChange, AccountError, Name,
};
use catena_proto::level::Level;
use catena_proto::quota::QuotaChange;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::MasterState;
use super::command::{Applied, Command, Refused};

/// The table, shared between the versions of the state that do not change it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SharedTable(Arc<AccessTable>);

impl SharedTable {
    /// Returns true if the table has never changed.
    pub(super) fn is_unused(&self) -> bool {
        *self.0 == AccessTable::default()
    }
}

impl Serialize for SharedTable {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.0.as_ref().serialize(to)
    }
}

impl<'de> Deserialize<'de> for SharedTable {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        AccessTable::deserialize(from).map(|table| Self(Arc::new(table)))
    }
}

impl MasterState {
    /// Returns the access table. That of a new cluster is empty.
    #[must_use]
    pub const fn access(&self) -> &Arc<AccessTable> {
        &self.access.0
    }

    /// Returns true if the cluster's level allows access changes and actors in events.
    #[must_use]
    pub fn supports_access(&self) -> bool {
        self.config()
            .is_some_and(|config| config.level >= Level::RELEASE_0_3)
    }

    /// Returns the table after `change`, or `None` if the change is already in effect.
    ///
    /// # Errors
    /// The change is invalid, or the cluster's level does not allow it.
    pub fn access_after(&self, change: &AccessChange) -> Result<Option<AccessTable>, AccessError> {
        if !self.supports_access() {
            return Err(AccessError::Refused(format!(
                "users, roles and revocations need level {}, but the cluster is at level {}: \
                 upgrade and start every master and node, and resume the `rollout` controller if \
                 it is paused",
                Level::RELEASE_0_3,
                self.config().map(|config| config.level).unwrap_or_default()
            )));
        }
        // The generation rises at a thaw, so a change wins over every table from before a restore.
        let generation = self.position().generation.get();
        self.access().changed(change, generation)
    }

    pub(super) fn change_access(
        &mut self,
        command: &Command,
        change: &AccessChange,
    ) -> Result<Applied, Refused> {
        let next = self.access_after(change);
        if let Some(next) = next.map_err(|error| Refused::Invalid(error.to_string()))? {
            self.access = SharedTable(Arc::new(next));
            let (action, subject) = action_and_subject(change);
            self.log(command, action, &subject);
        }
        match change {
            AccessChange::RemoveUser(user) => self.remove_limits(command, user),
            _ => Ok(Applied::Kept),
        }
    }

    /// Like [`Self::access_after`], for a change that needs level 6.
    pub(crate) fn accounts_after(
        &self,
        change: &AccountChange,
    ) -> Result<Option<AccessTable>, AccountError> {
        let level = self.config().map(|config| config.level).unwrap_or_default();
        if level < Level::RELEASE_0_6 {
            return Err(AccountError::Refused(format!(
                "passwords and etcd's users need protocol level 6, and the cluster is at level \
                 {level}: run catena 0.6 or later on every master and registered node"
            )));
        }
        change.applied_to(self.access(), self.position().generation.get())
    }

    pub(super) fn change_account(
        &mut self,
        command: &Command,
        change: &AccountChange,
    ) -> Result<Applied, Refused> {
        let next = self.accounts_after(change);
        let Some(next) = next.map_err(|error| Refused::Invalid(error.to_string()))? else {
            return Ok(Applied::Kept);
        };
        let old = std::mem::replace(&mut self.access, SharedTable(Arc::new(next))).0;
        let new = Arc::clone(self.access());
        if let AccountChange::Restore(_) = change {
            self.log(command, "restore-accounts", "access table");
            return Ok(Applied::Kept);
        }
        // The events have the stored names, which an etcd client's change does not know.
        for name in BTreeSet::from_iter(old.roles.keys().chain(new.roles.keys())) {
            if let Some(verb) = verb_of(old.roles.get(name), new.roles.get(name)) {
                self.log(command, &format!("{verb}-role"), &format!("role {name}"));
            }
        }
        let mut applied = Applied::Kept;
        for name in BTreeSet::from_iter(old.users.keys().chain(new.users.keys())) {
            let [before, after] = [&old, &new].map(|table| {
                let user = table.users.get(name)?;
                Some((user, table.accounts.passwords.get(name)))
            });
            if let Some(verb) = verb_of(before, after) {
                self.log(command, &format!("{verb}-user"), &format!("user {name}"));
            }
            if after.is_none() {
                applied = self.remove_limits(command, name)?;
            }
        }
        Ok(applied)
    }

    /// Removes the limits of a removed user, which a later one with that name must not inherit.
    fn remove_limits(&mut self, command: &Command, user: &Name) -> Result<Applied, Refused> {
        if !self.created_config().quotas.users.contains_key(user) {
            return Ok(Applied::Kept);
        }
        self.change_quota(command, &QuotaChange::remove_user(user.clone()))
    }

    /// Replaces the table with a node's, if that is newer. The level does not matter: a backup may
    /// be older than the raise that the node's table proves.
    pub(super) fn adopt_access(&mut self, command: &Command, table: &AccessTable) -> Applied {
        if table.version > self.access().version {
            self.access = SharedTable(Arc::new(table.clone()));
            let subject = format!("access table {}", table.version);
            self.log(command, "adopt-access", &subject);
        }
        Applied::Kept
    }
}

/// Returns the verb of the event for an entry of the table, unless the entry is unchanged.
fn verb_of<T: PartialEq>(before: Option<T>, after: Option<T>) -> Option<&'static str> {
    match (before, after) {
        (None, Some(_)) => Some("add"),
        (Some(_), None) => Some("remove"),
        (before, after) => (before != after).then_some("change"),
    }
}

fn action_and_subject(change: &AccessChange) -> (&'static str, String) {
    match change {
        AccessChange::AddUser(name, _) => ("add-user", format!("user {name}")),
        AccessChange::RemoveUser(name) => ("remove-user", format!("user {name}")),
        AccessChange::AddToUser(name, _) | AccessChange::RemoveFromUser(name, _) => {
            ("change-user", format!("user {name}"))
        }
        AccessChange::AddRole(name, _) => ("add-role", format!("role {name}")),
        AccessChange::RemoveRole(name) => ("remove-role", format!("role {name}")),
        AccessChange::Grant(name, _) | AccessChange::Revoke(name, _) => {
            ("change-role", format!("role {name}"))
        }
        AccessChange::RevokeKey(key) => ("revoke-key", format!("key {}", key.short())),
        AccessChange::UnrevokeKey(key) => ("unrevoke-key", format!("key {}", key.short())),
    }
}
