//! The names of a list's elements, which sort in the list's order.
//!
//! A name is a number with 64-bit, big-endian digits. The first digit is the *position*. An element
//! that was inserted between two adjacent positions has further digits, a *fraction*.

use bytes::{BufMut, Bytes};

/// The digit with equal room on both sides.
pub(super) const MIDDLE: u64 = 1 << 63;
/// The most that a new digit differs from its neighbor's. Always halving the room would use a digit
/// up after 64 insertions beside one element. With this step, it lasts for two billion.
const STEP: u64 = 1 << 32;

pub(super) fn name(position: u64) -> Bytes {
    Bytes::copy_from_slice(&position.to_be_bytes())
}

pub(super) fn position(name: &[u8]) -> u64 {
    digits(name).next().unwrap_or(MIDDLE)
}

pub(super) const fn has_fraction(name: &[u8]) -> bool {
    name.len() > size_of::<u64>()
}

/// Returns a name between two others. Its last digit is not zero, which leaves room before it.
pub(super) fn between(before: &[u8], after: &[u8]) -> Bytes {
    let (mut before, mut after) = (digits(before), digits(after));
    let (mut name, mut is_prefix_of_after) = (Vec::new(), true);
    let last = loop {
        let (low, high) = (before.next(), after.next().filter(|_| is_prefix_of_after));
        let (floor, ceiling) = (low.unwrap_or(0), high.unwrap_or(u64::MAX));
        match (low, high, STEP.min(ceiling.saturating_sub(floor) / 2)) {
            (None, None, _) => break MIDDLE,
            (_, _, 0) => name.put_u64(floor),
            (None, _, step) => break ceiling - step,
            (Some(_), _, step) => break floor + step,
        }
        is_prefix_of_after &= floor == ceiling;
    };
    name.put_u64(last);
    name.into()
}

fn digits(name: &[u8]) -> impl Iterator<Item = u64> {
    name.as_chunks().0.iter().copied().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn there_is_always_a_name_between_two(sides in prop::collection::vec(0..2_usize, 300)) {
            let mut neighbors = [name(MIDDLE), name(MIDDLE + 1)];
            for side in sides {
                let new = between(&neighbors[0], &neighbors[1]);
                prop_assert!(neighbors[0] < new && new < neighbors[1]);
                neighbors[side] = new;
            }
        }
    }

    #[test]
    fn insertions_beside_one_element_keep_names_short() {
        for side in 0..2 {
            let mut neighbors = [name(MIDDLE), name(MIDDLE + 1)];
            for _ in 0..100_000 {
                neighbors[side] = between(&neighbors[0], &neighbors[1]);
                assert!(neighbors[0] < neighbors[1] && neighbors[side].len() == 16);
            }
        }
    }
}
