//! The masters' addresses, as distributed to nodes and clients.

use serde::{Deserialize, Serialize};

use crate::ids::MasterId;

/// The identity and addresses of a master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterInfo {
    /// The master.
    pub master: MasterId,
    /// The gRPC address, `host:port`.
    pub addr: String,
    /// The HTTP address, `host:port`; empty if unknown.
    pub http: String,
}
