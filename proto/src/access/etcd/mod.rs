//! The users and roles of an etcd namespace: the part of the access table that its clients see and
//! change. That part has no rights outside the namespace's keys.
//!
//! Each namespace has names of its own, and stores its entries as `NAME@NAMESPACE`. The default
//! namespace uses the plain name if that is free, so that existing certificates work. Only one may do
//! so, or a certificate of a deleted user could become valid in another namespace.

mod change;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

pub use self::change::EtcdChange;
use super::accounts::AccountError;
use super::{AccessTable, Grant, Identity, Name, Rights, Role, User};
use crate::listener_rows::ETCD_PREFIX;
use crate::range::KeyRange;

/// The name of the role that may use all keys of a namespace, and manage its users.
pub const ETCD_ROOT: &str = "root";

/// The namespace of a node whose config names none.
pub const ETCD_NAMESPACE_DEFAULT: &str = "default";

/// A view of the access table from one namespace. It takes and returns etcd's names and keys.
#[derive(Debug)]
pub struct EtcdUsers<'a> {
    table: &'a AccessTable,
    namespace: &'a str,
    /// The prefix of the rows that hold the namespace's keys.
    keys: Bytes,
}

/// Returns the names under which the user `name` of a namespace may be stored, in the order in which
/// they apply.
pub fn stored_names(namespace: &str, name: &Name) -> impl Iterator<Item = Name> + use<> {
    qualified(namespace, name.as_str())
        .into_iter()
        .chain([name.clone()])
}

fn qualified(namespace: &str, name: &str) -> Option<Name> {
    format!("{name}@{namespace}").parse().ok()
}

impl<'a> EtcdUsers<'a> {
    /// Returns the view of the namespace with this name.
    #[must_use]
    pub fn new(table: &'a AccessTable, namespace: &'a str) -> Self {
        Self {
            table,
            namespace,
            keys: format!("{ETCD_PREFIX}{namespace}/k/").into(),
        }
    }

    /// Returns true if the caller may see and change all users and roles of the namespace.
    #[must_use]
    pub fn is_managed_by(&self, caller: &Identity) -> bool {
        let is_root = |user: &User| {
            let (rights, root) = (
                Rights::of(user, self.table),
                qualified(self.namespace, ETCD_ROOT),
            );
            // An operator may have reduced the role, whose users could otherwise grant the rest.
            let keys = KeyRange::prefix(self.keys.clone());
            let has_all_keys = rights.may_write_all(&keys) && rights.readable(&keys) == [keys];
            has_all_keys && root.is_some_and(|root| user.roles.contains(&root))
        };
        self.is_admin(caller) || self.user_of(caller).is_some_and(is_root)
    }

    /// Returns true if the caller is an admin of the cluster.
    #[must_use]
    pub fn is_admin(&self, caller: &Identity) -> bool {
        let has_role = |user| Rights::of(user, self.table).is_admin();
        matches!(caller, Identity::Admin(_)) || self.user_of(caller).is_some_and(has_role)
    }

    fn user_of(&self, caller: &Identity) -> Option<&'a User> {
        match caller {
            Identity::User(name) => self.table.users.get(name),
            _ => None,
        }
    }

    /// Returns the names of the users.
    #[must_use]
    pub fn users(&self) -> BTreeSet<&'a str> {
        let names = self.table.users.keys().filter(|name| self.has_user(name));
        names.map(|name| self.shown(name)).collect()
    }

    /// Returns the names of the roles.
    #[must_use]
    pub fn roles(&self) -> BTreeSet<&'a str> {
        let names = self.table.roles.keys().filter(|name| self.has_role(name));
        names.map(|name| self.shown(name)).collect()
    }

    /// Returns the name under which a user is stored.
    ///
    /// # Errors
    /// The namespace has no such user.
    pub fn user(&self, name: &Name) -> Result<Name, AccountError> {
        let found = stored_names(self.namespace, name).find(|stored| self.has_user(stored));
        found.ok_or(AccountError::NoUser)
    }

    /// Returns the roles of the user who is stored under this name.
    #[must_use]
    pub fn roles_of(&self, stored: &Name) -> BTreeSet<&'a str> {
        let roles = self.table.users.get(stored).into_iter();
        let roles = roles.flat_map(|user| &user.roles);
        let roles = roles.filter(|role| self.has_role(role));
        roles.map(|role| self.shown(role)).collect()
    }

    /// Returns the grants of a role, on prefixes of etcd's keys.
    ///
    /// # Errors
    /// The namespace has no such role.
    pub fn grants_of(&self, role: &Name) -> Result<Vec<Grant>, AccountError> {
        let grants = self.table.roles[&self.role(role)?].grants.iter();
        let relative = |grant: &Grant| Grant {
            prefix: grant.prefix.slice(self.keys.len()..),
            ..*grant
        };
        Ok(grants.map(relative).collect())
    }

    /// Returns the size of the entries that etcd clients have created or changed.
    pub(super) fn bytes(&self) -> usize {
        let mut own = self.table.clone();
        let accounts = &mut own.accounts;
        for owners in [&mut accounts.etcd_users, &mut accounts.etcd_roles] {
            owners.retain(|_, owner| owner == self.namespace);
        }
        own.users
            .retain(|name, _| accounts.etcd_users.contains_key(name));
        own.roles
            .retain(|name, _| accounts.etcd_roles.contains_key(name));
        accounts
            .passwords
            .retain(|name, _| own.users.contains_key(name));
        own.revoked_keys.clear();
        own.bytes()
    }

    /// Returns true if the user has no right outside the namespace's keys.
    pub(super) fn confines(&self, user: &User) -> bool {
        let role = |name| self.table.roles.get(name);
        let mut roles = user.roles.iter();
        roles.all(|name| role(name).is_some_and(|role| self.covers(role)))
    }

    fn covers(&self, role: &Role) -> bool {
        let mut grants = role.grants.iter();
        grants.all(|grant| grant.prefix.starts_with(&self.keys))
    }

    fn role(&self, name: &Name) -> Result<Name, AccountError> {
        let found = stored_names(self.namespace, name).find(|stored| self.has_role(stored));
        found.ok_or(AccountError::NoRole)
    }

    /// Returns true for a user that etcd clients have made, or an operator for their keys alone.
    fn has_user(&self, stored: &Name) -> bool {
        self.table.users.get(stored).is_some_and(|user| {
            let owner = self.table.accounts.etcd_users.get(stored);
            let has_role = || user.roles.iter().any(|role| self.has_role(role));
            owner.map_or_else(has_role, |owner| owner == self.namespace) && self.confines(user)
        })
    }

    fn has_role(&self, stored: &Name) -> bool {
        self.table.roles.get(stored).is_some_and(|role| {
            let owner = self.table.accounts.etcd_roles.get(stored);
            let is_own = owner.map_or(!role.grants.is_empty(), |owner| owner == self.namespace);
            is_own && self.covers(role) && stored.as_str() != ETCD_ROOT
        })
    }

    fn shown(&self, stored: &'a Name) -> &'a str {
        let name = stored.as_str().strip_suffix(self.namespace);
        let name = name.and_then(|name| name.strip_suffix('@'));
        name.unwrap_or(stored.as_str())
    }

    /// Returns the name under which a new entry is stored among `entries`.
    fn free_name<T>(
        &self,
        name: &Name,
        entries: &BTreeMap<Name, T>,
        is_reserved: bool,
    ) -> Result<Name, AccountError> {
        // A name with `@` could take the place of another namespace's entry.
        let is_free = !is_reserved && !entries.contains_key(name) && !name.as_str().contains('@');
        let namespace = self.namespace;
        if is_free && namespace == ETCD_NAMESPACE_DEFAULT {
            return Ok(name.clone());
        }
        let stored = qualified(namespace, name.as_str());
        let stored = stored.filter(|stored| !entries.contains_key(stored));
        stored.ok_or_else(|| {
            AccountError::Refused(format!(
                "the name {name}@{namespace} is too long or not available: choose another name"
            ))
        })
    }
}
