//! The values of the load generator. Deterministic for a given seed.
//!
//! Servers compress what they store, so one repeated value would take no space and flatter them.

use std::fmt::Write;

use bytes::Bytes;
use catena_proto::rng::{Rng, mix};

/// The limits of the distinct values, which are made in advance so that they cost the client no CPU
/// time. That is far more than any store's dictionary or compression window holds.
const POOL_BYTES_MAX: usize = 32 << 20;
const POOL_VALUES_MAX: usize = 1 << 16;
const SYLLABLES: [&str; 16] = [
    "an", "ber", "con", "de", "el", "for", "ing", "ja", "le", "mo", "nu", "or", "pre", "ri", "st",
    "tion",
];

/// The kind of data in the values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Content {
    /// Incompressible bytes
    Random,
    /// Orders as JSON, with IDs, numbers, times and free text; cut off below about 200 bytes
    Json,
}

/// A pool of distinct values of one size.
#[derive(Clone, Debug)]
pub struct Values {
    pool: Bytes,
    size: usize,
    count: u64,
}

impl Values {
    /// Makes values of `size` bytes.
    #[must_use]
    pub fn new(content: Content, size: usize, seed: u64) -> Self {
        let count = (POOL_BYTES_MAX / size.max(1)).clamp(1, POOL_VALUES_MAX);
        let pool = match content {
            Content::Random => random_value(count * size, seed),
            Content::Json => {
                let mut rng = Rng::new(mix(seed));
                let orders = Vec::from_iter((0..count).map(|_| order(&mut rng, size)));
                orders.concat().into()
            }
        };
        let count = count as u64;
        Self { pool, size, count }
    }

    /// Returns the value for the key with this index.
    #[must_use]
    pub fn of(&self, index: u64) -> Bytes {
        let start = (index % self.count) as usize * self.size;
        self.pool.slice(start..start + self.size)
    }
}

/// Returns an incompressible value of `size` bytes.
#[must_use]
pub fn random_value(size: usize, seed: u64) -> Bytes {
    let mut rng = Rng::new(mix(seed));
    let mut value = Vec::with_capacity(size + 8);
    while value.len() < size {
        value.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    value.truncate(size);
    Bytes::from(value)
}

/// Returns one of 4,096 words, of which the short ones are frequent, as in natural language.
fn word(rng: &mut Rng) -> String {
    let bits = 1 + rng.below(12);
    let number = rng.below(1 << bits) as usize;
    let digits = std::iter::successors(Some(number), |rest| (*rest >= 16).then_some(rest / 16));
    digits.map(|rest| SYLLABLES[rest % 16]).collect()
}

/// Returns a document of `size` bytes. Items fill up to three quarters of it, and a note the rest.
fn order(rng: &mut Rng, size: usize) -> Vec<u8> {
    let [high, low, customer, time] = [(); 4].map(|()| rng.next_u64());
    let [month, day, hour, minute] = [12, 28, 24, 60].map(|limit| rng.below(limit));
    let (first, last) = (word(rng), word(rng));
    let mut text = format!(
        r#"{{"id":"{high:016x}{low:016x}","customer":{{"id":{},"email":"{first}.{last}@example.com"}},"#,
        customer % 10_000_000
    );
    // Writing to a string cannot fail.
    let _ = write!(
        text,
        r#""created_at":"2026-{:02}-{:02}T{hour:02}:{minute:02}:{:02}Z","items":["#,
        month + 1,
        day + 1,
        time % 60
    );
    while 4 * (text.len() + 100) < 3 * size {
        let [sku, quantity, price, cents] = [1_000_000, 9, 300, 100].map(|limit| rng.below(limit));
        let (title, kind) = (word(rng), word(rng));
        let _ = write!(
            text,
            r#"{{"sku":"SKU-{sku:06}","title":"{title} {kind}","quantity":{quantity},"price":{price}.{cents:02}}},"#
        );
    }
    text.truncate(text.trim_end_matches(',').len());
    text.push_str(r#"],"note":""#);
    while text.len() < size {
        text.push_str(&word(rng));
        text.push(' ');
    }
    text.truncate(size.saturating_sub(2));
    text.push_str("\"}");
    text.truncate(size);
    text.into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_the_requested_size_and_differ_between_keys() {
        for size in [0, 1, 7, 100] {
            let values = Values::new(Content::Random, size, 1);
            assert_eq!(values.of(u64::MAX).len(), size);
            assert!(size < 7 || values.of(1) != values.of(2));
        }
        let mut rng = Rng::new(1);
        for size in [0, 1, 100, 300, 1024] {
            let text = String::from_utf8(order(&mut rng, size)).expect("text");
            assert_eq!(text.len(), size);
            assert!(size < 300 || (text.ends_with("\"}") && text.contains("],\"note\":\"")));
        }
    }
}
