//! Connection handling that nodes and masters share: limits, admission control and keepalive.
//!
//! ```text
//! listener ─▶ pool (a permit per socket) ─▶ connection ─▶ admission (per call) ─▶ service
//! ```
//!
//! This crate knows nothing about what the services do.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: owns sockets and their timers"
)]

mod admission;
mod connection;
mod dns;
mod keepalive;
mod listener;
mod pool;

pub use self::admission::{Admission, Callers, Guarded};
pub use self::connection::Connection;
pub use self::dns::{connect, connect_tcp, lazy_channel};
pub use self::keepalive::{Keepalive, endpoint, server};
pub use self::listener::{GrpcListener, HttpListener, bind};
pub use self::pool::{Pool, open_files_max};
