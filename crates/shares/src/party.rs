//! The unit among which resources are shared.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

use foldhash::fast::FixedState;

/// A map by user or party. Clients choose neither, so the hasher need not be random.
pub(crate) type Map<K, V> = HashMap<K, V, FixedState>;

/// One connection of one user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Party {
    /// A hash of the user's name; zero for all anonymous clients.
    pub user: u64,
    /// A number that distinguishes the user's connections.
    pub connection: u64,
}

/// A party, and the client to which its connection belongs.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    /// The party that bears the cost.
    pub party: Party,
    /// A random number that the connections of one client share. None of them makes another heavy.
    pub client: Option<u64>,
}

impl From<Party> for Source {
    fn from(party: Party) -> Self {
        let client = None;
        Self { party, client }
    }
}

impl Party {
    /// The node's own work, which counts as a user.
    pub const NODE: Self = Self {
        user: u64::MAX,
        connection: 0,
    };

    /// Returns the party of a connection, which is anonymous if `user` is `None`.
    #[must_use]
    pub fn new(user: Option<&(impl Hash + ?Sized)>, connection: u64) -> Self {
        let user = user.map_or(0, |name| FixedState::default().hash_one(name));
        Self { user, connection }
    }

    /// Returns the party of a connection without a user.
    #[must_use]
    pub const fn anonymous(connection: u64) -> Self {
        Self {
            user: 0,
            connection,
        }
    }
}
