//! The mark with which a promoted standby stops its primary. It is the only object in a backup that
//! the primary's nodes do not write. This is a stored format.

use bytes::Bytes;
use catena_proto::ids::ClusterId;
use prost::Message;

use crate::objects::FORMAT;
use crate::store::{BackupError, BackupStore};

/// The path of the fence in its cluster's directory.
pub(crate) const PATH: &str = "fence";

/// A demand that a cluster stop accepting writes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Fence {
    /// The Unix time of the promotion. An admin lifts all fences up to a time.
    #[prost(uint64, tag = "1")]
    pub at_ms: u64,
    /// An admin's signature on [`Self::signed_contents`]; empty without TLS.
    #[prost(bytes = "bytes", tag = "2")]
    pub signature: Bytes,
}

impl Fence {
    /// Returns the bytes that are signed. They name `primary`, so a copy stops no other cluster.
    #[must_use]
    pub fn signed_contents(&self, primary: ClusterId) -> Vec<u8> {
        [&primary.to_bytes()[..], &self.at_ms.to_be_bytes()].concat()
    }

    /// Writes the fence into the backup of `primary`.
    ///
    /// # Errors
    /// [`BackupError::Unavailable`].
    pub async fn write(&self, store: &BackupStore, primary: ClusterId) -> Result<(), BackupError> {
        let store = store.reader(primary);
        let written = store.put(PATH, FORMAT, self.encode_to_vec());
        written.await.map(drop)
    }
}
