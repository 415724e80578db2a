//! The administrative API: process status, cluster changes through the masters, and compaction.

mod compaction;
mod masters;
mod process;

use catena_proto::limits::CONFIG_BYTES_MAX;
use catena_proto::wire::admin_client::AdminClient;
use tonic::Status;
use tonic::transport::Channel;

pub use self::compaction::{Compaction, CompactionStatus, compact_at};
pub use self::masters::{Events, Masters};
pub use self::process::{ProcessStatus, node_status_at, replica_sizes_at, status_at};
use crate::{Cause, Error};

fn admin(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(CONFIG_BYTES_MAX)
}

/// Returns the root cause of a status, without the layers that only say "transport error".
pub(crate) fn status_message(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => crate::pipe::root_cause(source),
        None => status.message().to_owned(),
    }
}

pub(crate) fn unreachable_at(addr: &str, message: &str) -> Error {
    Error::Failed(Cause::Unreachable(format!("{addr}: {message}")))
}
