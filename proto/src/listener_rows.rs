//! The keys under which the Redis and etcd listeners keep their rows, as nodes and masters know them.

use crate::access::{Grant, Rights};
use crate::range::KeyRange;

/// The prefix of the namespaces that the listeners for etcd clients serve.
pub const ETCD_PREFIX: &str = "etcd/";

/// Maximum length of a namespace's name.
pub const ETCD_NAMESPACE_BYTES_MAX: usize = 64;

/// The keep-together pattern that matches each namespace under [`ETCD_PREFIX`].
pub const ETCD_NAMESPACES: &str = "etcd/*/";

/// The key that exists while a restore loads the cluster. The listeners refuse clients meanwhile.
pub const RESTORE_KEY: &str = "resp/internal/restore";

/// Returns the rights with which a node's listeners keep their own rows, follow the changes of Redis
/// keys, and sweep deleted collections.
#[must_use]
pub fn listener_rights() -> Rights {
    let [redis, etcd] = ["resp/", ETCD_PREFIX].map(|prefix| Grant {
        prefix: prefix.into(),
        read: true,
        write: true,
    });
    Rights::of_grants(&[&redis, &etcd])
}

/// Returns true if an etcd namespace may have this name.
#[must_use]
pub fn is_etcd_namespace(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=ETCD_NAMESPACE_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Returns the rows of a namespace's etcd keys, if `row` is one of the two empty rows which show
/// whether deleted keys are among them. A reader of some of those keys may get these (K22).
pub(crate) fn etcd_keys_described_by(row: &[u8]) -> Option<KeyRange> {
    let rest = row.strip_prefix(ETCD_PREFIX.as_bytes())?;
    let name = rest.splitn(2, |byte| *byte == b'/').nth(1)?;
    let namespace = &row[..row.len() - name.len()];
    let keys = || KeyRange::prefix([namespace, b"k/"].concat().into());
    matches!(name, b"k/" | b"deferred").then(keys)
}
