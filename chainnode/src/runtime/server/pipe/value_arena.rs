//! Shared allocations for the small values of a batch of gets. Their responses leave together, so
//! an allocation for each would be wasted.

use bytes::{Bytes, BytesMut};

/// The longest value that shares an allocation, in bytes.
const SHARED_BYTES_MAX: usize = 256;
/// The largest allocation, in bytes. It bounds what a queued response keeps alive beyond its value.
const CHUNK_BYTES_MAX: usize = 4 << 10;
/// The fewest values for which a chunk pays: it takes two allocations.
const CHUNK_VALUES_MIN: usize = 4;

/// The unused part of the newest chunk.
#[derive(Default)]
pub(super) struct ValueArena(BytesMut);

impl ValueArena {
    /// Copies `value`. `remaining` is the most values that the batch still has, including this one.
    pub(super) fn copy(&mut self, value: &[u8], remaining: usize) -> Bytes {
        let fits = value.len() <= self.0.capacity();
        if value.len() > SHARED_BYTES_MAX || (!fits && remaining < CHUNK_VALUES_MIN) {
            return Bytes::copy_from_slice(value);
        }
        if !fits {
            self.0 = BytesMut::with_capacity((value.len() * remaining).min(CHUNK_BYTES_MAX));
        }
        self.0.extend_from_slice(value);
        self.0.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn copies_keep_their_bytes_in_chunks_of_bounded_size(
            values in vec(vec(any::<u8>(), 0..300), 0..100),
        ) {
            let (mut arena, mut copies) = (ValueArena::default(), Vec::new());
            for (index, value) in values.iter().enumerate() {
                copies.push(arena.copy(value, values.len() - index));
                prop_assert!(arena.0.capacity() < CHUNK_BYTES_MAX);
            }
            prop_assert_eq!(copies, values);
        }
    }
}
