//! Certificates, TLS configuration, authentication and signatures for nodes and masters.
//!
//! ```text
//! handshake ─▶ Presented ─▶ Security::admit (route) ─▶ Caller ─▶ Caller::authorize (keys)
//! ```
//!
//! A process has one [`Security`]. It holds the certificates, which it reloads when their files
//! change, and the process's copy of the access table. The rules themselves are in
//! [`catena_proto::access`], and sockets in `catena-transport`.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: reads files and the wall clock"
)]

mod caller;
mod certificate;
mod config;
mod deny;
pub mod exchange;
mod files;
pub mod issue;
mod keyring;
mod metrics;
mod password;
mod policy;
mod process;
mod service;
mod signature;
mod trust;

pub use self::caller::{Caller, Permissions, check_writes_within, client_number};
pub use self::certificate::{CertificateInfo, read_certificates};
pub use self::config::{
    AuthMode, EXPIRY_WARNING_DEFAULT, KeyPairFiles, SecurityConfig, SecurityError, TlsFiles,
    TlsMode,
};
pub use self::keyring::{ALPN_GRPC, ALPN_LINK, Port};
pub use self::metrics::Metrics;
pub use self::password::{PASSWORD_BYTES_MAX, exchange_password, hash_password};
pub use self::process::{Alarm, PeerWatch, Security, present_own_certificate};
pub use self::service::AuthService;
pub use self::signature::sign_fence;
pub use self::trust::{Holder, Peer, Presented};
