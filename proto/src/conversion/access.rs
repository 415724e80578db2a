//! Conversion of the access table and its changes.

use bytes::Bytes;

use super::{ParseError, bounded, counted, each};
use crate::access::{
    AccessChange, AccessTable, AccessVersion, CHANGE_ITEMS_MAX, Digest, Grant, Name, Role,
    TOKENS_MAX, User,
};
use crate::wire::change_access_request::Change;
use crate::{limits, wire};

fn invalid(field: &'static str, why: impl ToString) -> ParseError {
    let why = why.to_string();
    ParseError::Invalid { field, why }
}

pub(super) fn name(text: String) -> Result<Name, ParseError> {
    text.parse().map_err(|why| invalid("name", why))
}

pub(super) fn digest(bytes: Bytes) -> Result<Digest, ParseError> {
    Digest::from_slice(&bytes).map_err(|why| invalid("digest", why))
}

pub(super) fn digest_bytes(digest: &Digest) -> Bytes {
    Bytes::copy_from_slice(&digest.to_bytes())
}

fn user(user: wire::AccessUser) -> Result<(Name, User), ParseError> {
    let tokens = counted("tokens", user.tokens, TOKENS_MAX)?;
    let parsed = User {
        roles: user.roles.into_iter().map(name).collect::<Result<_, _>>()?,
        tokens: tokens.into_iter().map(digest).collect::<Result<_, _>>()?,
    };
    Ok((name(user.name)?, parsed))
}

fn wire_user((name, user): (&Name, &User)) -> wire::AccessUser {
    wire::AccessUser {
        name: name.to_string(),
        roles: user.roles.iter().map(Name::to_string).collect(),
        tokens: user.tokens.iter().map(digest_bytes).collect(),
    }
}

fn role(role: wire::AccessRole) -> Result<(Name, Role), ParseError> {
    let grants = each(role.grants)?;
    Ok((name(role.name)?, Role { grants }))
}

fn wire_role((name, role): (&Name, &Role)) -> wire::AccessRole {
    wire::AccessRole {
        name: name.to_string(),
        grants: role.grants.iter().map(Into::into).collect(),
    }
}

impl From<AccessVersion> for wire::AccessVersion {
    fn from(AccessVersion { generation, number }: AccessVersion) -> Self {
        Self { generation, number }
    }
}

impl From<wire::AccessVersion> for AccessVersion {
    fn from(wire::AccessVersion { generation, number }: wire::AccessVersion) -> Self {
        Self { generation, number }
    }
}

impl From<&Grant> for wire::AccessGrant {
    fn from(grant: &Grant) -> Self {
        Self {
            prefix: grant.prefix.clone(),
            read: grant.read,
            write: grant.write,
        }
    }
}

impl TryFrom<wire::AccessGrant> for Grant {
    type Error = ParseError;

    fn try_from(grant: wire::AccessGrant) -> Result<Self, ParseError> {
        if !grant.read && !grant.write {
            return Err(invalid("grants", "a grant must allow `read` or `write`"));
        }
        Ok(Self {
            prefix: bounded("prefix", grant.prefix, limits::KEY_BYTES_MAX)?,
            read: grant.read,
            write: grant.write,
        })
    }
}

impl From<&AccessTable> for wire::AccessTable {
    fn from(table: &AccessTable) -> Self {
        Self {
            version: Some(table.version.into()),
            users: table.users.iter().map(wire_user).collect(),
            roles: table.roles.iter().map(wire_role).collect(),
            revoked_keys: table.revoked_keys.iter().map(digest_bytes).collect(),
            // The signature of a table without accounts is then that of earlier releases.
            accounts: (!table.accounts.is_empty()).then(|| (&table.accounts).into()),
        }
    }
}

impl TryFrom<wire::AccessTable> for AccessTable {
    type Error = ParseError;

    fn try_from(table: wire::AccessTable) -> Result<Self, ParseError> {
        let keys = table.revoked_keys.into_iter().map(digest);
        Ok(Self {
            version: table.version.ok_or(ParseError::Missing("version"))?.into(),
            users: table
                .users
                .into_iter()
                .map(user)
                .collect::<Result<_, _>>()?,
            roles: table
                .roles
                .into_iter()
                .map(role)
                .collect::<Result<_, _>>()?,
            revoked_keys: keys.collect::<Result<_, _>>()?,
            accounts: table.accounts.unwrap_or_default().try_into()?,
        })
    }
}

impl From<&AccessChange> for Change {
    fn from(change: &AccessChange) -> Self {
        match change {
            AccessChange::AddUser(name, user) => Self::AddUser(wire_user((name, user))),
            AccessChange::RemoveUser(name) => Self::RemoveUser(name.to_string()),
            AccessChange::AddToUser(name, user) => Self::AddToUser(wire_user((name, user))),
            AccessChange::RemoveFromUser(name, user) => {
                Self::RemoveFromUser(wire_user((name, user)))
            }
            AccessChange::AddRole(name, role) => Self::AddRole(wire_role((name, role))),
            AccessChange::RemoveRole(name) => Self::RemoveRole(name.to_string()),
            AccessChange::Grant(name, role) => Self::Grant(wire_role((name, role))),
            AccessChange::Revoke(name, role) => Self::Revoke(wire_role((name, role))),
            AccessChange::RevokeKey(key) => Self::RevokeKey(digest_bytes(key)),
            AccessChange::UnrevokeKey(key) => Self::UnrevokeKey(digest_bytes(key)),
        }
    }
}

impl TryFrom<Change> for AccessChange {
    type Error = ParseError;

    fn try_from(change: Change) -> Result<Self, ParseError> {
        let of_user = |variant: fn(Name, User) -> Self, mut given: wire::AccessUser| {
            given.roles = counted("roles", given.roles, CHANGE_ITEMS_MAX)?;
            user(given).map(|(name, user)| variant(name, user))
        };
        let of_role = |variant: fn(Name, Role) -> Self, mut given: wire::AccessRole| {
            given.grants = counted("grants", given.grants, CHANGE_ITEMS_MAX)?;
            role(given).map(|(name, role)| variant(name, role))
        };
        match change {
            Change::AddUser(user) => of_user(Self::AddUser, user),
            Change::RemoveUser(user) => name(user).map(Self::RemoveUser),
            Change::AddToUser(user) => of_user(Self::AddToUser, user),
            Change::RemoveFromUser(user) => of_user(Self::RemoveFromUser, user),
            Change::AddRole(role) => of_role(Self::AddRole, role),
            Change::RemoveRole(role) => name(role).map(Self::RemoveRole),
            Change::Grant(role) => of_role(Self::Grant, role),
            Change::Revoke(role) => of_role(Self::Revoke, role),
            Change::RevokeKey(key) => digest(key).map(Self::RevokeKey),
            Change::UnrevokeKey(key) => digest(key).map(Self::UnrevokeKey),
        }
    }
}
