//! The listener for Redis clients.
