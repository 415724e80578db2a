//! The transport between masters: Raft messages and identity handshakes as JSON over gRPC.

pub(super) mod address_book;
mod appends;
pub(super) mod handshake;
pub(super) mod network;
pub(super) mod peers;
pub(super) mod service;
