//! The log window and what is derived from it, the durable metadata, and recovery at startup.

pub(super) mod clock;
pub(super) mod committed;
pub(super) mod engine_state;
mod inherited;
pub(super) mod key_index;
pub(super) mod meta;
pub(super) mod meta_writes;
pub(super) mod overlay;
pub(super) mod pins;
pub(super) mod positions;
pub(super) mod prefix_filter;
pub(super) mod recover;
pub(super) mod window;
