//! What clients ask of nodes, and the responses. The crate's root exports these modules.

#[doc(hidden)]
pub mod batch;
pub mod call;
pub mod op;
pub mod range;
pub mod watch;
