//! Random numbers for choosing keys and values.

use bytes::Bytes;

use crate::Result;

/// A SplitMix64 generator, which is much cheaper than the system's.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self(getrandom::u64().map_err(|why| why.to_string())?))
    }

    pub(crate) const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a new, incompressible value.
    pub(crate) fn value(&mut self, bytes: usize) -> Bytes {
        let mut value = vec![0; bytes.next_multiple_of(8)];
        for word in value.as_chunks_mut().0 {
            *word = self.next().to_le_bytes();
        }
        Bytes::from(value).slice(..bytes)
    }
}
