//! The way from a listening socket to a connection whose protocol and caller are known.

pub(crate) mod connection;
pub(crate) mod handshake;
pub(crate) mod listener;
pub(crate) mod pool;
pub(crate) mod registry;
pub(crate) mod socket;
