//! The requests of clients, and their responses. The crate's root exports these modules.

#[doc(hidden)]
pub mod batch;
pub mod call;
pub mod op;
pub mod range;
pub mod watch;
