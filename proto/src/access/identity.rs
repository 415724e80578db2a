//! The identities that certificates and tokens prove.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Digest;
use crate::ids::{ClusterId, MasterId, NodeId};

/// The longest name. It is also the limit of a certificate's common name.
const NAME_BYTES_MAX: usize = 64;
const URI_SCHEME: &str = "catena://";

/// The error for an invalid name or identity. It does not quote the input, which may be a token
/// that was pasted into the wrong place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name of a user or role is invalid.
    #[error(
        "a name has 1 to {NAME_BYTES_MAX} ASCII letters, digits and the characters `.`, `_`, `-` \
         and `@`, and starts with a letter or digit"
    )]
    Name,
    /// The kind or the number of an identity is invalid.
    #[error("an identity is `node/ID`, `master/ID`, `admin/NAME` or `user/NAME`")]
    Identity,
}

/// The name of a user, admin or role. Names are case-sensitive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Name(Arc<str>);

impl Name {
    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
        let is_valid = text.len() <= NAME_BYTES_MAX
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.bytes().all(is_allowed);
        is_valid.then(|| Self(text.into())).ok_or(NameError::Name)
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.as_str().to_owned()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// An authenticated caller. Its text form is `node/3`, `master/1`, `admin/NAME` or `user/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Identity {
    /// A node of this cluster.
    Node(NodeId),
    /// A master of this cluster.
    Master(MasterId),
    /// The holder of an admin certificate, who has all rights and needs no entry in the table.
    Admin(Name),
    /// A user, whose rights are in the access table.
    User(Name),
}

impl Identity {
    /// Returns the URI that names this identity in a certificate: `catena://CLUSTER/node/3`.
    #[must_use]
    pub fn uri(&self, cluster: ClusterId) -> String {
        format!("{URI_SCHEME}{cluster}/{self}")
    }

    /// Parses the result of [`Self::uri`]. The cluster may have the dashes of a UUID, as in a
    /// config file. Returns `None` for any other URI.
    #[must_use]
    pub fn from_uri(uri: &str) -> Option<(ClusterId, Self)> {
        let (cluster, identity) = uri.strip_prefix(URI_SCHEME)?.split_once('/')?;
        Some((
            cluster.replace('-', "").parse().ok()?,
            identity.parse().ok()?,
        ))
    }

    /// Returns true for a node or a master.
    #[must_use]
    pub const fn is_process(&self) -> bool {
        matches!(self, Self::Node(_) | Self::Master(_))
    }
}

impl FromStr for Identity {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let id = |text: &str| text.parse::<u64>().map_err(|_| NameError::Identity);
        match text.split_once('/') {
            Some(("node", rest)) => Ok(Self::Node(NodeId::new(id(rest)?))),
            Some(("master", rest)) => Ok(Self::Master(MasterId::new(id(rest)?))),
            Some(("admin", rest)) => rest.parse().map(Self::Admin),
            Some(("user", rest)) => rest.parse().map(Self::User),
            _ => Err(NameError::Identity),
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node/{id}"),
            Self::Master(id) => write!(f, "master/{id}"),
            Self::Admin(name) => write!(f, "admin/{name}"),
            Self::User(name) => write!(f, "user/{name}"),
        }
    }
}

/// The owner of a session, as the log stores it: 128 bits of the SHA-256 of an identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionOwner([u8; 16]);

impl SessionOwner {
    /// Returns the owner of the sessions that `identity` opens.
    #[must_use]
    pub fn of(identity: &Identity) -> Self {
        let digest = Digest::of(identity.to_string().as_bytes()).to_bytes();
        Self(std::array::from_fn(|at| digest[at]))
    }

    /// Wraps the stored form.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the stored form.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 16] {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_round_trip_through_their_uri() {
        let cluster = ClusterId::new(7);
        for text in ["node/3", "master/1", "admin/root", "user/a.b@example.com"] {
            let identity: Identity = text.parse().expect(text);
            assert_eq!(identity.to_string(), text);
            let parsed = Identity::from_uri(&identity.uri(cluster));
            assert_eq!(parsed, Some((cluster, identity)));
            let dashed = format!("catena://00000000-0000-0000-0000-000000000007/{text}");
            assert_eq!(Identity::from_uri(&dashed), parsed);
        }
    }

    #[test]
    fn malformed_identities_are_refused() {
        let long = format!("user/{}", "a".repeat(65));
        let texts = [
            "", "node/x", "user/", "user/a/b", "user/-a", "user/a b", "root/a", &long,
        ];
        for text in texts {
            assert!(text.parse::<Identity>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_admin_and_a_user_of_one_name_own_different_sessions() {
        let owner = |text: &str| SessionOwner::of(&text.parse().expect(text));
        assert_ne!(owner("admin/a"), owner("user/a"));
        // The log stores this value, so it must never change.
        let stored = u128::from_be_bytes(owner("user/a").to_bytes());
        assert_eq!(stored, 0x8084d1cd38641302c1fab4a0de9a4c38);
    }
}
