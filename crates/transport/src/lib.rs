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

mod accept;
mod delegate;
mod dial;
mod dns;
mod keepalive;
mod server;
mod stream;

pub use self::accept::connection::{Connection, remote_of};
pub use self::accept::handshake::LINK_FIRST_BYTE;
pub use self::accept::listener::{Listener, bind};
pub use self::accept::pool::{Pool, open_files_max};
pub use self::accept::registry::{disconnect, disconnect_user};
pub use self::delegate::Delegate;
pub use self::dial::{connect, connect_failure, connect_link, lazy_channel, root_cause};
pub use self::dns::{connect_tcp, connect_within};
pub use self::keepalive::{Keepalive, endpoint};
pub use self::server::admission::{Admission, Callers, Guarded, admission_with_bytes_max};
pub use self::server::etcd::{Credentials, EtcdLimits, EtcdService, PortState, serve_etcd};
pub use self::server::grpc::Routes;
pub use self::server::grpc::{call_timeout, serve};
pub use self::server::http::serve_http;
pub use self::server::http2::Http2Settings;
pub use self::server::pipe::open_local_pipe;
pub use self::server::pipe::{PIPE_CLOSE_TIMEOUT, PipeHandler, PipeRequests, serve_pipe};
pub use self::server::resp::{Login, RespConnection, RespLimits, RespService, serve_resp};
pub use self::stream::Stream;
