//! Changes of the access table. The masters store them in the Raft log as JSON, so the names and
//! effects of existing variants must not change.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{
    AccessTable, AccessVersion, Digest, Grant, Name, Role, TABLE_BYTES_MAX, TOKENS_MAX, User,
};

/// A change of the access table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum AccessChange {
    /// Creates a user.
    AddUser(Name, User),
    /// Deletes a user, which also refuses the user's certificates.
    RemoveUser(Name),
    /// Gives roles and tokens to a user.
    AddToUser(Name, User),
    /// Takes roles and tokens from a user.
    RemoveFromUser(Name, User),
    /// Creates a role.
    AddRole(Name, Role),
    /// Deletes a role, and takes it from its users.
    RemoveRole(Name),
    /// Adds grants to a role.
    Grant(Name, Role),
    /// Removes grants from a role.
    Revoke(Name, Role),
    /// Revokes all certificates of a public key.
    RevokeKey(Digest),
    /// Undoes [`Self::RevokeKey`].
    UnrevokeKey(Digest),
}

/// The reason why a change is refused. Removing what does not exist is an error, so that a typing
/// mistake cannot pass for a revocation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The user, role, token or grant does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The change conflicts with the table or exceeds a limit.
    #[error("{0}")]
    Refused(String),
}

fn no_user(name: &Name) -> AccessError {
    AccessError::NotFound(format!("there is no user {name}: see `catena user list`"))
}

fn no_role(name: &Name) -> AccessError {
    AccessError::NotFound(format!("there is no role {name}: see `catena role list`"))
}

fn check_not_built_in(role: &Name) -> Result<(), AccessError> {
    if AccessTable::is_built_in(role) {
        let why = format!("the role {role} is built in and cannot be changed: use another name");
        return Err(AccessError::Refused(why));
    }
    Ok(())
}

impl AccessTable {
    /// Returns the next version of the table, or `None` if the change is already in effect.
    /// `generation` is that of the masters.
    ///
    /// # Errors
    /// [`AccessError`]; the change then has no effect.
    pub fn changed(
        &self,
        change: &AccessChange,
        generation: u64,
    ) -> Result<Option<Self>, AccessError> {
        let mut next = self.clone();
        next.apply(change)?;
        // A revocation of a key must succeed even if users have filled the table.
        let bytes_max = match change {
            AccessChange::RevokeKey(_) => 2 * TABLE_BYTES_MAX,
            _ => TABLE_BYTES_MAX.max(self.bytes()),
        };
        self.followed_by(next, bytes_max, generation)
    }

    /// Checks a changed copy of the table, and gives it the next version unless it is equal.
    pub(super) fn followed_by(
        &self,
        mut next: Self,
        bytes_max: usize,
        generation: u64,
    ) -> Result<Option<Self>, AccessError> {
        if next == *self {
            return Ok(None);
        }
        next.check_etcd_users()?;
        if next.bytes() > bytes_max {
            return Err(AccessError::Refused(format!(
                "the access table would exceed {bytes_max} bytes: remove unused users, grants or \
                 revoked keys"
            )));
        }
        // A changed table under the same version would never reach the nodes.
        let number = self.version.number.checked_add(1).ok_or_else(|| {
            AccessError::Refused("the access table's version number cannot rise further".into())
        })?;
        next.version = AccessVersion {
            generation: generation.max(self.version.generation),
            number,
        };
        Ok(Some(next))
    }

    pub(super) fn apply(&mut self, change: &AccessChange) -> Result<(), AccessError> {
        match change {
            AccessChange::AddUser(name, user) => match self.users.get(name) {
                // A retry of the same request.
                Some(existing) if existing == user => {}
                Some(_) => {
                    let why = format!("the user {name} already exists: see `catena user list`");
                    return Err(AccessError::Refused(why));
                }
                None => {
                    self.users.insert(name.clone(), User::default());
                    self.add_to_user(name, user)?;
                }
            },
            AccessChange::RemoveUser(name) => {
                self.users.remove(name).ok_or_else(|| no_user(name))?;
                self.accounts.passwords.remove(name);
                self.accounts.etcd_users.remove(name);
            }
            AccessChange::AddToUser(name, added) => self.add_to_user(name, added)?,
            AccessChange::RemoveFromUser(name, removed) => self.remove_from_user(name, removed)?,
            AccessChange::AddRole(name, added) => {
                check_not_built_in(name)?;
                let mut role = Role::default();
                role.grant(&added.grants);
                if *self.roles.entry(name.clone()).or_insert(role.clone()) != role {
                    let why = format!(
                        "the role {name} already exists: use `catena role grant {name} --read PREFIX`"
                    );
                    return Err(AccessError::Refused(why));
                }
            }
            AccessChange::RemoveRole(name) => {
                check_not_built_in(name)?;
                self.roles.remove(name).ok_or_else(|| no_role(name))?;
                self.accounts.etcd_roles.remove(name);
                for user in self.users.values_mut() {
                    user.roles.remove(name);
                }
            }
            AccessChange::Grant(name, added) => self.role_mut(name)?.grant(&added.grants),
            AccessChange::Revoke(name, removed) => {
                self.role_mut(name)?.revoke(name, &removed.grants)?;
            }
            AccessChange::RevokeKey(key) => {
                self.revoked_keys.insert(*key);
            }
            AccessChange::UnrevokeKey(key) => {
                if !self.revoked_keys.remove(key) {
                    return Err(AccessError::NotFound(format!(
                        "the key {key} is not revoked"
                    )));
                }
            }
        }
        Ok(())
    }

    fn role_mut(&mut self, name: &Name) -> Result<&mut Role, AccessError> {
        check_not_built_in(name)?;
        self.roles.get_mut(name).ok_or_else(|| no_role(name))
    }

    fn add_to_user(&mut self, name: &Name, added: &User) -> Result<(), AccessError> {
        let exists = |role: &&Name| Self::is_built_in(role) || self.roles.contains_key(*role);
        if let Some(role) = added.roles.iter().find(|role| !exists(role)) {
            return Err(no_role(role));
        }
        let mut others = self.users.iter().filter(|(other, _)| *other != name);
        if others.any(|(_, user)| user.tokens.iter().any(|t| added.tokens.contains(t))) {
            let why = "another user has this token: generate a new one";
            return Err(AccessError::Refused(why.to_owned()));
        }
        let user = self.users.get_mut(name).ok_or_else(|| no_user(name))?;
        user.roles.extend(added.roles.iter().cloned());
        for token in &added.tokens {
            if !user.tokens.contains(token) {
                user.tokens.push(*token);
            }
        }
        if user.tokens.len() > TOKENS_MAX {
            return Err(AccessError::Refused(format!(
                "a user has at most {TOKENS_MAX} tokens: revoke one of {name} first"
            )));
        }
        Ok(())
    }

    fn remove_from_user(&mut self, name: &Name, removed: &User) -> Result<(), AccessError> {
        let user = self.users.get_mut(name).ok_or_else(|| no_user(name))?;
        let lacks = |what| AccessError::NotFound(format!("the user {name} has no {what}"));
        for role in &removed.roles {
            if !user.roles.remove(role) {
                return Err(lacks(format!("role {role}")));
            }
        }
        if let Some(token) = removed.tokens.iter().find(|t| !user.tokens.contains(t)) {
            return Err(lacks(format!("token {}", token.short())));
        }
        user.tokens.retain(|token| !removed.tokens.contains(token));
        Ok(())
    }
}

impl Role {
    fn position(&self, grant: &Grant) -> Result<usize, usize> {
        self.grants
            .binary_search_by(|held| held.prefix.cmp(&grant.prefix))
    }

    fn grant(&mut self, grants: &[Grant]) {
        for grant in grants.iter().filter(|grant| grant.read || grant.write) {
            match self.position(grant) {
                Ok(at) => {
                    self.grants[at].read |= grant.read;
                    self.grants[at].write |= grant.write;
                }
                Err(at) => self.grants.insert(at, grant.clone()),
            }
        }
    }

    fn revoke(&mut self, name: &Name, grants: &[Grant]) -> Result<(), AccessError> {
        for grant in grants {
            let held = self.position(grant).ok().map(|at| &mut self.grants[at]);
            let held = held.filter(|held| held.read && grant.read || held.write && grant.write);
            let held = held.ok_or_else(|| {
                AccessError::NotFound(format!(
                    "the role {name} has no grant to {grant}: give the prefix exactly as \
                     `catena role list` shows it"
                ))
            })?;
            held.read &= !grant.read;
            held.write &= !grant.write;
        }
        self.grants.retain(|grant| grant.read || grant.write);
        Ok(())
    }
}

/// Describes the change for the event log. A token appears only as its short ID.
impl fmt::Display for AccessChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |items: Vec<String>| {
            if items.is_empty() {
                "nothing".to_owned()
            } else {
                items.join(", ")
            }
        };
        let of_user = |user: &User| {
            let roles = user.roles.iter().map(|role| format!("role {role}"));
            let tokens = user.tokens.iter().map(|t| format!("token {}", t.short()));
            list(roles.chain(tokens).collect())
        };
        let of_role = |role: &Role| list(role.grants.iter().map(Grant::to_string).collect());
        match self {
            Self::AddUser(name, user) => write!(f, "add user {name} with {}", of_user(user)),
            Self::RemoveUser(name) => write!(f, "remove user {name}"),
            Self::AddToUser(name, user) => write!(f, "give {} to user {name}", of_user(user)),
            Self::RemoveFromUser(name, user) => {
                write!(f, "take {} from user {name}", of_user(user))
            }
            Self::AddRole(name, role) => write!(f, "add role {name} with {}", of_role(role)),
            Self::RemoveRole(name) => write!(f, "remove role {name}"),
            Self::Grant(name, role) => write!(f, "grant {} to role {name}", of_role(role)),
            Self::Revoke(name, role) => write!(f, "revoke {} from role {name}", of_role(role)),
            Self::RevokeKey(key) => write!(f, "revoke the certificates of key {key}"),
            Self::UnrevokeKey(key) => write!(f, "accept the certificates of key {key} again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::AccessChange::*;
    use super::{AccessChange, AccessError, AccessTable, Digest, Name, Role, User};
    use crate::access::TABLE_BYTES_MAX;
    use crate::wire;

    fn name(text: &str) -> Name {
        text.parse().expect(text)
    }

    fn role(prefix: &str, read: bool, write: bool) -> Role {
        let prefix = prefix.to_owned().into();
        let grants = vec![super::Grant {
            prefix,
            read,
            write,
        }];
        Role { grants }
    }

    fn user(roles: &[&str], tokens: &[&str]) -> User {
        User {
            roles: roles.iter().map(|role| name(role)).collect(),
            tokens: tokens.iter().map(|t| Digest::of(t.as_bytes())).collect(),
        }
    }

    fn after(table: AccessTable, change: &AccessChange) -> AccessTable {
        table.changed(change, 1).expect("valid").expect("a change")
    }

    fn sample() -> AccessTable {
        let changes = [
            AddRole(name("app"), role("app/", true, true)),
            AddUser(name("a"), user(&["app", "monitor"], &["t1"])),
        ];
        changes.iter().fold(AccessTable::default(), after)
    }

    #[test]
    fn a_repeated_addition_keeps_the_version_and_a_conflicting_one_is_refused() {
        let table = sample();
        assert_eq!(table.version.to_string(), "1.2");
        let same = AddUser(name("a"), user(&["app", "monitor"], &["t1"]));
        assert_eq!(table.changed(&same, 1), Ok(None));
        for change in [
            AddUser(name("a"), user(&[], &["t2"])),
            AddUser(name("b"), user(&[], &["t1"])),
            AddToUser(name("a"), user(&[], &["t2", "t3"])),
            AddRole(name("app"), role("", true, true)),
            AddRole(name("admin"), Role::default()),
            Grant(name("monitor"), role("", true, false)),
        ] {
            let refused = table.changed(&change, 1);
            assert!(matches!(refused, Err(AccessError::Refused(_))), "{change}");
        }
    }

    #[test]
    fn removing_what_does_not_exist_is_an_error() {
        for change in [
            RemoveUser(name("b")),
            RemoveRole(name("b")),
            AddUser(name("b"), user(&["b"], &[])),
            RemoveFromUser(name("a"), user(&["admin"], &[])),
            RemoveFromUser(name("a"), user(&[], &["t2"])),
            Revoke(name("app"), role("app/x", true, false)),
            UnrevokeKey(Digest::of(b"key")),
        ] {
            let refused = sample().changed(&change, 1);
            assert!(matches!(refused, Err(AccessError::NotFound(_))), "{change}");
        }
    }

    #[test]
    fn a_revocation_removes_only_what_it_names() {
        let table = after(sample(), &Revoke(name("app"), role("app/", false, true)));
        assert_eq!(table.roles[&name("app")], role("app/", true, false));
        // A role that is created again must not return to its former users.
        let table = after(table, &RemoveRole(name("app")));
        assert_eq!(table.users[&name("a")], user(&["monitor"], &["t1"]));
    }

    #[test]
    fn the_last_version_number_refuses_changes() {
        let mut table = sample();
        table.version.number = u64::MAX;
        let refused = table.changed(&RemoveUser(name("a")), 1);
        assert!(matches!(refused, Err(AccessError::Refused(_))));
    }

    #[test]
    fn json_takes_at_most_twice_the_counted_size() {
        let json = |table: &AccessTable| serde_json::to_vec(table).expect("JSON").len();
        let mut table = AccessTable::default();
        (table.version.generation, table.version.number) = (u64::MAX, u64::MAX - 9);
        assert!(json(&table) <= 2 * table.bytes());
        for change in [
            AddUser(name("a"), User::default()),
            AddToUser(name("a"), user(&["admin"], &["t1", "t2"])),
            AddRole(name("r"), Role::default()),
            Grant(name("r"), role("", true, false)),
            Grant(name("r"), role(&"z".repeat(4000), true, false)),
            RevokeKey(Digest::of(b"key")),
        ] {
            let next = after(table.clone(), &change);
            let counted = next.bytes() - table.bytes();
            assert!(json(&next) - json(&table) <= 2 * counted, "{change}");
            table = next;
        }
    }

    #[test]
    fn a_full_table_refuses_growth_but_accepts_revocations() {
        let mut table = sample();
        let grow = |n: usize| Grant(name("app"), role(&format!("{n:04000}"), true, false));
        let mut grants = 0;
        while let Ok(next) = table.changed(&grow(grants), 1) {
            (table, grants) = (next.expect("a change"), grants + 1);
        }
        let encoded = wire::AccessTable::from(&table);
        assert!((TABLE_BYTES_MAX - 9000..=TABLE_BYTES_MAX).contains(&table.bytes()));
        assert!(encoded.encoded_len() <= table.bytes());
        assert_eq!(AccessTable::try_from(encoded).as_ref(), Ok(&table));
        let keys = (0..200_u8).map(|n| RevokeKey(Digest::of(&[n])));
        let table = keys.fold(table, |table, change| after(table, &change));
        assert!(after(table, &RemoveUser(name("a"))).users.is_empty());
    }
}
