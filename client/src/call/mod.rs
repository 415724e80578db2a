//! Reads and writes of one shard: their parameters, their attempts and their results.

pub(crate) mod execute;
pub(crate) mod get_each;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod stamp;
pub(crate) mod unary;
mod validate;
