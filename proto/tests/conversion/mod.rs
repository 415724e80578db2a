//! Conversion between domain types and wire types: valid values round-trip, and invalid input is
//! rejected without a panic.

mod config;
mod links;
mod malformed;
mod pipes;
mod quotas;
mod refusals;
mod released_forms;
mod strategies;
mod transactions;
mod unary;
mod watches;

use prost::Message;

/// Encodes and decodes a wire message.
fn round_trip<W: Message + Default>(wire: W) -> W {
    W::decode(&wire.encode_to_vec()[..]).expect("our own encoding")
}
