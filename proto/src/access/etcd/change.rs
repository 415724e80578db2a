//! The changes that etcd's calls for users and roles make. The masters store them as JSON.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{ETCD_ROOT, EtcdUsers};
use crate::access::accounts::{AccountError, Password};
use crate::access::{AccessChange, AccessTable, Grant, Name, Role, User};
use crate::limits::KEY_BYTES_MAX;

/// A change of a namespace's users and roles, with etcd's names and prefixes of etcd's keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EtcdChange {
    /// Creates a user with these roles.
    AddUser(Name, BTreeSet<Name>, Option<Password>),
    /// Deletes a user.
    RemoveUser(Name),
    /// Replaces a user's password.
    SetPassword(Name, Password),
    /// Gives the user with the first name the role with the second.
    GrantRole(Name, Name),
    /// Undoes [`Self::GrantRole`].
    RevokeRole(Name, Name),
    /// Creates a role with these grants.
    AddRole(Name, Vec<Grant>),
    /// Deletes a role, and takes it from its users.
    RemoveRole(Name),
    /// Replaces a role's grant on a prefix, or adds it.
    SetGrant(Name, Grant),
    /// Removes a role's grant on a prefix.
    RemoveGrant(Name, Bytes),
}

/// The table before a change, and the copy that is being changed.
struct Editor<'a> {
    view: &'a EtcdUsers<'a>,
    next: &'a mut AccessTable,
}

impl EtcdChange {
    /// Returns true if the change only takes something away that an earlier one has added.
    #[must_use]
    pub const fn is_removal(&self) -> bool {
        matches!(
            self,
            Self::RemoveUser(_)
                | Self::RevokeRole(..)
                | Self::RemoveRole(_)
                | Self::RemoveGrant(..)
        )
    }

    pub(in crate::access) fn apply(
        &self,
        view: &EtcdUsers<'_>,
        next: &mut AccessTable,
    ) -> Result<(), AccountError> {
        let mut editor = Editor { view, next };
        match self {
            Self::AddUser(name, roles, password) => {
                let user = editor.add_user(name)?;
                editor.next.set_password(&user, *password);
                let mut roles = roles.iter();
                roles.try_for_each(|role| editor.grant_role(&user, role))
            }
            Self::RemoveUser(name) => editor.apply(AccessChange::RemoveUser(view.user(name)?)),
            Self::SetPassword(name, password) => {
                let user = editor.claim_user(name)?;
                editor.next.set_password(&user, Some(*password));
                Ok(())
            }
            Self::GrantRole(user, role) => {
                let user = editor.claim_user(user)?;
                editor.grant_role(&user, role)
            }
            Self::RevokeRole(user, role) => {
                let (user, role) = (editor.claim_user(user)?, view.role(role));
                let user = editor.next.users.entry(user).or_default();
                let had_role = role.is_ok_and(|role| user.roles.remove(&role));
                had_role.then_some(()).ok_or(AccountError::RoleNotGranted)
            }
            Self::AddRole(name, grants) => editor.add_role(name, grants).map(drop),
            Self::RemoveRole(name) => {
                let role = editor.claim_role(name)?;
                editor.apply(AccessChange::RemoveRole(role))
            }
            // As in etcd, the role `root` has all keys whatever its grants are.
            Self::SetGrant(name, _) if name.as_str() == ETCD_ROOT => view.role(name).map(drop),
            Self::RemoveGrant(name, _) if name.as_str() == ETCD_ROOT => {
                view.role(name).and(Err(AccountError::NoGrant))
            }
            Self::SetGrant(name, grant) => {
                let role = editor.claim_role(name)?;
                editor.remove_grant(&role, &grant.prefix);
                let grants = vec![editor.on_rows(grant)?];
                editor.apply(AccessChange::Grant(role, Role { grants }))
            }
            Self::RemoveGrant(name, prefix) => {
                let role = editor.claim_role(name)?;
                let had_grant = editor.remove_grant(&role, prefix);
                had_grant.then_some(()).ok_or(AccountError::NoGrant)
            }
        }
    }
}

impl Editor<'_> {
    fn apply(&mut self, change: AccessChange) -> Result<(), AccountError> {
        Ok(self.next.apply(&change)?)
    }

    fn add_user(&mut self, name: &Name) -> Result<Name, AccountError> {
        if self.view.user(name).is_ok() {
            return Err(AccountError::UserExists);
        }
        let user = self.view.free_name(name, &self.next.users, false)?;
        self.next.users.insert(user.clone(), User::default());
        let owners = &mut self.next.accounts.etcd_users;
        owners.insert(user.clone(), self.view.namespace.into());
        Ok(user)
    }

    fn add_role(&mut self, name: &Name, grants: &[Grant]) -> Result<Name, AccountError> {
        if self.view.role(name).is_ok() {
            return Err(AccountError::RoleExists);
        }
        let is_root = name.as_str() == ETCD_ROOT;
        let all_keys = [Grant {
            prefix: Bytes::new(),
            read: true,
            write: true,
        }];
        let grants = if is_root { &all_keys } else { grants }.iter();
        let grants = grants.map(|grant| self.on_rows(grant));
        let grants = grants.collect::<Result<_, _>>()?;
        let is_reserved = is_root || AccessTable::is_built_in(name);
        let role = self.view.free_name(name, &self.next.roles, is_reserved)?;
        self.apply(AccessChange::AddRole(role.clone(), Role { grants }))?;
        let owners = &mut self.next.accounts.etcd_roles;
        owners.insert(role.clone(), self.view.namespace.into());
        Ok(role)
    }

    fn grant_role(&mut self, user: &Name, name: &Name) -> Result<(), AccountError> {
        let role = match self.view.role(name) {
            // etcd grants this role before it is added.
            Err(_) if name.as_str() == ETCD_ROOT => self.add_role(name, &[])?,
            found => found?,
        };
        let user = self.next.users.entry(user.clone()).or_default();
        user.roles.insert(role);
        Ok(())
    }

    /// Returns the stored name of a user, who belongs to the namespace from now on.
    fn claim_user(&mut self, name: &Name) -> Result<Name, AccountError> {
        let user = self.view.user(name)?;
        let owners = &mut self.next.accounts.etcd_users;
        owners.insert(user.clone(), self.view.namespace.into());
        Ok(user)
    }

    /// Does the same for a role, unless its change would affect a user outside the namespace.
    fn claim_role(&mut self, name: &Name) -> Result<Name, AccountError> {
        let role = self.view.role(name)?;
        let mut users = self.view.table.users.iter();
        if users.any(|(name, user)| user.roles.contains(&role) && !self.view.has_user(name)) {
            return Err(AccountError::Refused(format!(
                "the role {name} is also in use outside this namespace: ask an admin to change it"
            )));
        }
        let owners = &mut self.next.accounts.etcd_roles;
        owners.insert(role.clone(), self.view.namespace.into());
        Ok(role)
    }

    /// Returns true if the role had a grant on `prefix`.
    fn remove_grant(&mut self, role: &Name, prefix: &[u8]) -> bool {
        let row = [&self.view.keys[..], prefix].concat();
        let grants = &mut self.next.roles.entry(role.clone()).or_default().grants;
        grants.extract_if(.., |grant| grant.prefix == row).count() > 0
    }

    /// Returns the grant on the rows that hold the keys of `grant`.
    fn on_rows(&self, grant: &Grant) -> Result<Grant, AccountError> {
        let prefix = Bytes::from([&self.view.keys[..], &grant.prefix].concat());
        if prefix.len() > KEY_BYTES_MAX {
            let why = "the prefix is longer than any key: choose a shorter one";
            return Err(AccountError::Refused(why.into()));
        }
        Ok(Grant { prefix, ..*grant })
    }
}

impl fmt::Display for EtcdChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddUser(user, roles, _) => {
                write!(f, "add user {user}")?;
                roles.iter().try_for_each(|role| write!(f, ", role {role}"))
            }
            Self::RemoveUser(user) => write!(f, "remove user {user}"),
            Self::SetPassword(user, _) => write!(f, "set the password of user {user}"),
            Self::GrantRole(user, role) => write!(f, "give role {role} to user {user}"),
            Self::RevokeRole(user, role) => write!(f, "take role {role} from user {user}"),
            Self::AddRole(role, grants) => {
                write!(f, "add role {role}")?;
                grants.iter().try_for_each(|grant| write!(f, ", {grant}"))
            }
            Self::RemoveRole(role) => write!(f, "remove role {role}"),
            Self::SetGrant(role, grant) => write!(f, "grant {grant} to role {role}"),
            Self::RemoveGrant(role, prefix) => {
                let prefix = prefix.escape_ascii();
                write!(f, "revoke the grant on \"{prefix}\" from role {role}")
            }
        }
    }
}
