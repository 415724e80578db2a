//! Connection handling that nodes and masters share: limits, TLS, access checks, admission control
//! and keepalive.
//!
//! ```text
//! listener ─▶ pool (a permit per socket) ─▶ handshake ─▶ connection
//!          ─▶ grpc or http (access check per call) ─▶ admission (limits per call) ─▶ service
//!          ─▶ etcd (credentials per call) ─▶ service
//!          ─▶ pipe or resp (access check per connection) ─▶ service
//! client in this process ─▶ local_pipe (the same check) ─▶ service
//! ```
//!
//! This crate knows nothing about what the services do.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: owns sockets and their timers"
)]

mod admission;
mod authority;
mod connection;
mod delegate;
mod dial;
mod dns;
mod etcd;
mod grpc;
mod handshake;
mod http;
mod http2;
mod keepalive;
mod listener;
mod local_pipe;
mod pipe;
mod pool;
mod resp;
mod revocation;
mod routes;
mod socket;
mod stream;
mod wrong_port;

pub use self::admission::{Admission, Callers, Guarded};
pub use self::connection::Connection;
pub use self::delegate::Delegate;
pub use self::dial::{connect, connect_failure, connect_link, lazy_channel, root_cause};
pub use self::dns::connect_tcp;
pub use self::grpc::{call_timeout, serve};
pub use self::handshake::LINK_FIRST_BYTE;
pub use self::http::serve_http;
pub use self::http2::Http2Settings;
pub use self::keepalive::{Keepalive, endpoint};
pub use self::listener::{Listener, bind};
pub use self::pipe::{PIPE_CLOSE_TIMEOUT, PipeHandler, PipeRequests, serve_pipe};
pub use self::pool::{Pool, open_files_max};
pub use self::resp::{Login, RespConnection, RespLimits, RespService, serve_resp};
pub use self::routes::Routes;
pub use self::stream::Stream;

/// Items for other crates of the workspace, which the compatibility promises do not cover.
#[doc(hidden)]
pub mod internal {
    pub use crate::dns::connect_within;
    pub use crate::etcd::{Credentials, EtcdLimits, EtcdService, PortState, serve_etcd};
    pub use crate::local_pipe::open_local_pipe;
}
