//! The access table: users, roles and revoked certificates.
//!
//! The masters replicate it with Raft, and every node stores a copy. It is not part of the cluster
//! config, which goes to the snapshot store, and it is not a setting, which could be rolled back.
//! The masters store these types as JSON, so their field names must not change.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::accounts::Accounts;
use super::{Digest, Name};

/// The built-in role that has all rights.
pub const ADMIN_ROLE: &str = "admin";
/// The built-in role that may read status, events and metrics, but no keys.
pub const MONITOR_ROLE: &str = "monitor";
/// Maximum tokens per user: the one in use, and its replacement during a rotation.
pub const TOKENS_MAX: usize = 2;
/// Maximum encoded size of the table, which every change sends to every node. It holds about
/// 10,000 users.
pub const TABLE_BYTES_MAX: usize = 1 << 20;

/// The version of an access table. A process replaces its table only with a greater version.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct AccessVersion {
    /// The generation of the masters that made the last change. It is compared first, so that a
    /// change after a restore wins over a table from before it.
    pub generation: u64,
    /// The number of changes.
    pub number: u64,
}

impl fmt::Display for AccessVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.number)
    }
}

/// All users, roles and revoked certificates of a cluster. The default is the empty table of a new
/// cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AccessTable {
    /// The version of this table.
    pub version: AccessVersion,
    /// The users, by name.
    pub users: BTreeMap<Name, User>,
    /// The roles other than the built-in ones, by name.
    pub roles: BTreeMap<Name, Role>,
    /// The digests of the public keys of revoked certificates. The digest of a whole certificate
    /// would not do: anyone can alter an ECDSA signature and keep it valid.
    pub revoked_keys: BTreeSet<Digest>,
    /// The passwords, and the namespaces of etcd's users and roles.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Accounts::is_empty")]
    pub accounts: Accounts,
}

/// A user's roles and tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct User {
    /// The user's roles. Their rights add up.
    pub roles: BTreeSet<Name>,
    /// The digests of the user's tokens, oldest first.
    pub tokens: Vec<Digest>,
}

/// A set of grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Role {
    /// The grants. The table keeps them sorted by prefix, with one per prefix.
    pub grants: Vec<Grant>,
}

/// Rights on all keys that start with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The prefix. Empty means all keys.
    pub prefix: Bytes,
    /// Allows reading, scanning and watching the keys.
    pub read: bool,
    /// Allows writing and deleting the keys. It does not imply `read`.
    pub write: bool,
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rights = match (self.read, self.write) {
            (true, true) => "read and write",
            (true, false) => "read",
            (false, true) => "write",
            (false, false) => "nothing",
        };
        match &self.prefix[..] {
            [] => write!(f, "{rights} on all keys"),
            prefix => write!(f, "{rights} on \"{}\"", prefix.escape_ascii()),
        }
    }
}

impl AccessTable {
    /// Returns true for the name of a built-in role.
    #[must_use]
    pub fn is_built_in(role: &Name) -> bool {
        matches!(role.as_str(), ADMIN_ROLE | MONITOR_ROLE)
    }

    /// Returns the grants of all roles of `user`.
    pub fn grants_of<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Grant> {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        roles.flat_map(|role| &role.grants)
    }

    /// Returns an upper bound of the table's encoded size, and of half its size as JSON. A table must
    /// fit in one Raft command, where a byte of a prefix takes up to four.
    pub(super) fn bytes(&self) -> usize {
        /// Upper bound of the tag, length and flags of one element.
        const FRAMING: usize = 8;
        const DIGEST: usize = 32 + FRAMING;
        let name = |name: &Name| name.as_str().len() + FRAMING;
        let users = self.users.iter().map(|(key, user)| {
            let roles = user.roles.iter().map(name).sum::<usize>();
            name(key) + FRAMING + roles + user.tokens.len() * DIGEST
        });
        let roles = self.roles.iter().map(|(key, role)| {
            let grants = role.grants.iter().map(|g| 2 * g.prefix.len() + 3 * FRAMING);
            name(key) + grants.sum::<usize>()
        });
        let accounts = &self.accounts;
        let passwords = accounts.passwords.keys().map(|key| name(key) + 3 * DIGEST);
        let owners = accounts.etcd_users.iter().chain(&accounts.etcd_roles);
        let owners = owners.map(|(key, namespace)| name(key) + namespace.len() + FRAMING);
        let entries = users.chain(roles).chain(passwords).chain(owners);
        8 * FRAMING + entries.sum::<usize>() + self.revoked_keys.len() * DIGEST
    }
}
