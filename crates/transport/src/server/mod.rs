//! One server for each protocol, and the access checks and limits that they share.

pub(crate) mod admission;
pub(crate) mod authority;
pub(crate) mod etcd;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod http2;
pub(crate) mod local_pipe;
pub(crate) mod pipe;
pub(crate) mod resp;
pub(crate) mod revocation;
pub(crate) mod wrong_port;
