//! A set that forgets its oldest members.

use std::collections::HashSet;

/// The number of later digests for which one is remembered at least. It fills a table of 1 MiB.
const DIGESTS_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(crate) struct RecentDigests {
    earlier: HashSet<u64>,
    current: HashSet<u64>,
}

impl RecentDigests {
    pub(crate) fn insert(&mut self, digest: u64) {
        if self.current.len() >= DIGESTS_MAX {
            self.earlier = std::mem::take(&mut self.current);
        }
        self.current.insert(digest);
    }

    pub(crate) fn contains(&self, digest: u64) -> bool {
        self.current.contains(&digest) || self.earlier.contains(&digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_is_remembered_for_a_bounded_number_of_later_ones() {
        let (mut digests, count) = (RecentDigests::default(), DIGESTS_MAX as u64);
        (0..=2 * count).for_each(|digest| digests.insert(digest));
        assert!(digests.contains(count) && digests.contains(2 * count));
        assert!(!digests.contains(count - 1));
    }
}
