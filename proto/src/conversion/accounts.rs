//! Conversion of passwords and of the users of etcd namespaces.

use super::access::{digest, digest_bytes, name};
use super::{ParseError, bounded, counted, each, invalid};
use crate::access::{AccountChange, Accounts, CHANGE_ITEMS_MAX, EtcdChange, Name, Password};
use crate::limits::KEY_BYTES_MAX;
use crate::listener_rows::is_etcd_namespace;
use crate::wire::account_change::Kind;
use crate::wire::{
    account_table, {self},
};

fn namespace(text: String) -> Result<String, ParseError> {
    let why = "it is not the name of an etcd namespace";
    let text = Some(text).filter(|text| is_etcd_namespace(text));
    text.ok_or_else(|| invalid("etcd_namespace", why))
}

fn password(password: wire::PasswordHash) -> Result<Password, ParseError> {
    Ok(Password {
        salt: digest(password.salt)?,
        token: digest(password.token)?,
    })
}

fn wire_password(password: &Password) -> wire::PasswordHash {
    wire::PasswordHash {
        salt: digest_bytes(&password.salt),
        token: digest_bytes(&password.token),
    }
}

impl From<&Accounts> for wire::AccountTable {
    fn from(accounts: &Accounts) -> Self {
        let owned = |(name, namespace): (&Name, &String)| account_table::Owned {
            name: name.to_string(),
            etcd_namespace: namespace.clone(),
        };
        let of_user = |(user, password): (&Name, &Password)| account_table::Password {
            user: user.to_string(),
            hash: Some(wire_password(password)),
        };
        Self {
            passwords: accounts.passwords.iter().map(of_user).collect(),
            etcd_users: accounts.etcd_users.iter().map(owned).collect(),
            etcd_roles: accounts.etcd_roles.iter().map(owned).collect(),
        }
    }
}

impl TryFrom<wire::AccountTable> for Accounts {
    type Error = ParseError;

    fn try_from(table: wire::AccountTable) -> Result<Self, ParseError> {
        let owners = |entries: Vec<account_table::Owned>| {
            let entries = entries.into_iter();
            let owners = entries.map(|own| Ok((name(own.name)?, namespace(own.etcd_namespace)?)));
            owners.collect::<Result<_, ParseError>>()
        };
        let passwords = table.passwords.into_iter().map(|entry| {
            let hash = entry.hash.ok_or(ParseError::Missing("hash"))?;
            Ok((name(entry.user)?, password(hash)?))
        });
        Ok(Self {
            passwords: passwords.collect::<Result<_, ParseError>>()?,
            etcd_users: owners(table.etcd_users)?,
            etcd_roles: owners(table.etcd_roles)?,
        })
    }
}

impl From<&AccountChange> for wire::AccountChange {
    fn from(change: &AccountChange) -> Self {
        let of = |kind: Kind, name: &Name| Self {
            kind: kind.into(),
            name: name.to_string(),
            ..Self::default()
        };
        let (namespace, change) = match change {
            AccountChange::Etcd(namespace, change) => (namespace, change),
            AccountChange::SetPassword(user, password) => {
                return Self {
                    password: password.as_ref().map(wire_password),
                    ..of(Kind::SetPassword, user)
                };
            }
            AccountChange::Restore(accounts) => {
                return Self {
                    kind: Kind::Restore.into(),
                    accounts: Some(accounts.into()),
                    ..Self::default()
                };
            }
        };
        let with_role = |kind, user, role: &Name| Self {
            roles: vec![role.to_string()],
            ..of(kind, user)
        };
        let change = match change {
            EtcdChange::AddUser(user, roles, password) => Self {
                roles: roles.iter().map(Name::to_string).collect(),
                password: password.as_ref().map(wire_password),
                ..of(Kind::EtcdAddUser, user)
            },
            EtcdChange::RemoveUser(user) => of(Kind::EtcdRemoveUser, user),
            EtcdChange::SetPassword(user, password) => Self {
                password: Some(wire_password(password)),
                ..of(Kind::EtcdSetPassword, user)
            },
            EtcdChange::GrantRole(user, role) => with_role(Kind::EtcdGrantRole, user, role),
            EtcdChange::RevokeRole(user, role) => with_role(Kind::EtcdRevokeRole, user, role),
            EtcdChange::AddRole(role, grants) => Self {
                grants: grants.iter().map(Into::into).collect(),
                ..of(Kind::EtcdAddRole, role)
            },
            EtcdChange::RemoveRole(role) => of(Kind::EtcdRemoveRole, role),
            EtcdChange::SetGrant(role, grant) => Self {
                grants: vec![grant.into()],
                ..of(Kind::EtcdSetGrant, role)
            },
            EtcdChange::RemoveGrant(role, prefix) => Self {
                prefix: prefix.clone(),
                ..of(Kind::EtcdRemoveGrant, role)
            },
        };
        Self {
            etcd_namespace: namespace.clone(),
            ..change
        }
    }
}

impl TryFrom<wire::AccountChange> for AccountChange {
    type Error = ParseError;

    fn try_from(change: wire::AccountChange) -> Result<Self, ParseError> {
        let (kind, subject) = (change.kind(), name(change.name));
        let password = change.password.map(password).transpose()?;
        let roles = counted("roles", change.roles, CHANGE_ITEMS_MAX)?.into_iter();
        let mut roles = roles.map(name).collect::<Result<Vec<_>, _>>()?;
        let mut grants = each(counted("grants", change.grants, CHANGE_ITEMS_MAX)?)?;
        let mut role = || roles.pop().ok_or(ParseError::Missing("roles"));
        let etcd = match kind {
            Kind::Unspecified => return Err(ParseError::Missing("kind")),
            Kind::SetPassword => return Ok(Self::SetPassword(subject?, password)),
            Kind::Restore => {
                let accounts = change.accounts.ok_or(ParseError::Missing("accounts"))?;
                return accounts.try_into().map(Self::Restore);
            }
            Kind::EtcdAddUser => {
                EtcdChange::AddUser(subject?, roles.into_iter().collect(), password)
            }
            Kind::EtcdRemoveUser => EtcdChange::RemoveUser(subject?),
            Kind::EtcdSetPassword => {
                EtcdChange::SetPassword(subject?, password.ok_or(ParseError::Missing("password"))?)
            }
            Kind::EtcdGrantRole => EtcdChange::GrantRole(subject?, role()?),
            Kind::EtcdRevokeRole => EtcdChange::RevokeRole(subject?, role()?),
            Kind::EtcdAddRole => EtcdChange::AddRole(subject?, grants),
            Kind::EtcdRemoveRole => EtcdChange::RemoveRole(subject?),
            Kind::EtcdSetGrant => {
                EtcdChange::SetGrant(subject?, grants.pop().ok_or(ParseError::Missing("grants"))?)
            }
            Kind::EtcdRemoveGrant => {
                EtcdChange::RemoveGrant(subject?, bounded("prefix", change.prefix, KEY_BYTES_MAX)?)
            }
        };
        Ok(Self::Etcd(namespace(change.etcd_namespace)?, etcd))
    }
}
