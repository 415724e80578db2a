//! Clients and keys in a fixed size, so that a sample allocates nothing and keeps no buffer alive.

use std::borrow::Cow;
use std::fmt::{self, Display, Write};
use std::net::SocketAddr;

/// The length at which a row's name is cut.
pub const KEY_BYTES_MAX: usize = 160;
/// The most prefixes of one key that are counted.
const PREFIXES_MAX: usize = 4;

/// The protocol in which a client speaks to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Api {
    /// gRPC or the SDK's pipe.
    Native,
    /// The listener for Redis clients.
    Redis,
    /// The listener for etcd clients.
    Etcd,
}

impl Api {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::Native, Self::Redis, Self::Etcd];

    /// Returns the name that operators see.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::Redis => "redis",
            Self::Etcd => "etcd",
        }
    }
}

/// An accepted connection.
#[derive(Clone, Copy, Debug)]
pub struct Remote {
    /// A number that no other connection of the process has.
    pub connection: u64,
    /// The address of the other end.
    pub address: SocketAddr,
}

/// The first `N` bytes of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Text<const N: usize> {
    bytes: [u8; N],
    len: u8,
}

impl<const N: usize> Text<N> {
    const EMPTY: Self = Self {
        bytes: [0; N],
        len: 0,
    };

    /// Returns the start of `text`, which is empty for `None`.
    pub fn of(text: Option<impl Display>) -> Self {
        let mut this = Self::EMPTY;
        if let Some(text) = text {
            // This writer never fails.
            let _ = write!(this, "{text}");
        }
        this
    }

    fn push(&mut self, bytes: &[u8]) {
        let free = &mut self.bytes[self.len.into()..];
        let count = bytes.len().min(free.len());
        free[..count].copy_from_slice(&bytes[..count]);
        self.len += count as u8;
    }

    fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len.into()]
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.as_bytes())
    }
}

impl<const N: usize> Write for Text<N> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.push(text.as_bytes());
        Ok(())
    }
}

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub struct Client {
    /// The protocol.
    pub api: Api,
    /// The connection.
    pub remote: Remote,
    /// The identity, such as `user/alice`; empty if the client is anonymous. Every identity fits.
    pub user: Text<72>,
    /// The name that the client has given its connection.
    pub name: Text<48>,
}

/// A key, or all keys with a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The protocol in which it was named.
    pub api: Api,
    row: Text<KEY_BYTES_MAX>,
    /// The position in the row's name at which the client's name for the key begins.
    pub name_offset: u8,
    /// True if the row's name is only a start: that of a long key, or a prefix.
    pub is_partial: bool,
}

impl Key {
    /// Returns the key that clients of `api` call `name`, and whose row starts with `space`.
    #[must_use]
    pub fn new(api: Api, space: &[u8], name: &[u8]) -> Self {
        let mut row = Text::EMPTY;
        row.push(space);
        let name_offset = row.len;
        row.push(name);
        Self {
            api,
            row,
            name_offset,
            is_partial: space.len() + name.len() > KEY_BYTES_MAX,
        }
    }

    /// Returns the name of the row, on which grants are checked.
    #[must_use]
    pub fn row(&self) -> &[u8] {
        self.row.as_bytes()
    }

    /// Returns the key as its client knows it.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.row()[self.name_offset.into()..]
    }

    /// Returns the starts of the name that end in `/` or `:`, except for that character alone.
    pub(super) fn prefixes(&self) -> impl Iterator<Item = Self> {
        let (space, name) = self.row().split_at(self.name_offset.into());
        let ends = (1..name.len()).filter(|at| b"/:".contains(&name[*at]));
        ends.take(PREFIXES_MAX).map(|end| Self {
            is_partial: true,
            ..Self::new(self.api, space, &name[..=end])
        })
    }
}

/// The sender of requests, which is asked to describe itself only for those that are kept.
pub trait Origin {
    /// Returns the client.
    fn client(&self) -> Client;

    /// Returns the key for which the sender has passed `key` to [`Load`](super::Load).
    fn key(&self, key: &[u8]) -> Key;
}
