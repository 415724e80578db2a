//! The check that the keys of a prefix do not avoid its sample.
//!
//! A client can compute the public hash, and can learn from refusals which keys any sample selects.
//! A second sample with a secret hash therefore follows the prefix, and decides nothing. It starts
//! empty, so it is a lower bound until its rows are read. If it is clearly the larger one, it takes
//! over, and a new check begins.

use catena_proto::range::KeyRange;

use super::prefix_sample::PrefixSample;
use crate::quota::sampling::Hashing;

/// The check takes over if it is larger by the size divided by this: almost four standard errors of
/// the difference, and within the documented tenth.
const TOLERANCE_DIVISOR: u64 = 12;

#[derive(Debug)]
pub(super) struct CheckedSample {
    pub(super) sample: PrefixSample,
    pub(super) check: PrefixSample,
}

impl CheckedSample {
    pub(super) fn new(sample: PrefixSample, seed: u64) -> Self {
        let hashing = Hashing::Secret(seed);
        let mut check = PrefixSample::new(sample.prefix.clone(), sample.tuned_bytes, hashing);
        check.add_rough(&KeyRange::all(), &[]);
        Self { sample, check }
    }

    pub(super) const fn both(&mut self) -> [&mut PrefixSample; 2] {
        [&mut self.sample, &mut self.check]
    }

    /// Replaces the sample with its check if it has missed too much.
    pub(super) fn corrected(self, seed: u64) -> Self {
        let Self { sample, check } = &self;
        let unit = sample.unit.max(check.unit);
        let tolerance_bytes = sample.bytes.max(unit.tuned_bytes_min()) / TOLERANCE_DIVISOR;
        if sample.is_rough() || check.bytes <= sample.bytes + tolerance_bytes {
            return self;
        }
        Self::new(self.check, seed)
    }
}
