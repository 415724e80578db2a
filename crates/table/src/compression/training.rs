//! Samples values, trains a dictionary on them, and judges it. Knows nothing of their kinds.

use zstd_safe::CCtx;

use super::Encoder;

const DICTIONARY_BYTES: usize = 32 << 10;
/// The bytes of samples for one dictionary. Training takes about 40 ms.
const TRAINING_BYTES: usize = 256 << 10;
/// The part of a value that is sampled. A long value gains little from a dictionary.
pub(super) const SAMPLE_BYTES_MAX: usize = 4 << 10;
/// The distance between sampled values starts at 1, and grows by this factor with each training, up
/// to the maximum. A new store thus soon has a dictionary, and a busy one seldom trains.
const STRIDE_FACTOR: usize = 8;
const STRIDE_MAX: usize = 512;
/// One sample in this many is kept out of the training, to judge its result.
const TEST_SAMPLE_STRIDE: usize = 8;
/// The size of the test samples under a new dictionary, in percent of that under the current one,
/// up to which the new one is adopted. Data that does not change thus keeps one dictionary.
const ADOPTED_PERCENT_MAX: usize = 95;

/// The samples for the next training.
#[derive(Default)]
pub(super) struct Sampler {
    samples: Vec<Vec<u8>>,
    sample_bytes: usize,
    /// The values between two samples, and those that remain before the next one.
    gap: usize,
    gap_left: usize,
}

impl Sampler {
    /// Samples a value if it is due. Returns the samples once they are enough for a training.
    pub(super) fn observe(&mut self, value: &[u8]) -> Option<Vec<Vec<u8>>> {
        if self.gap_left > 0 {
            self.gap_left -= 1;
            return None;
        }
        let sample = &value[..value.len().min(SAMPLE_BYTES_MAX)];
        self.samples.push(sample.to_vec());
        self.sample_bytes += sample.len();
        self.gap_left = self.gap;
        if self.sample_bytes < TRAINING_BYTES {
            return None;
        }
        self.gap = ((self.gap + 1) * STRIDE_FACTOR).min(STRIDE_MAX) - 1;
        self.sample_bytes = 0;
        Some(std::mem::take(&mut self.samples))
    }

    /// Drops the samples, but keeps the distance between them.
    pub(super) fn clear(&mut self) {
        (self.samples, self.sample_bytes) = (Vec::new(), 0);
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        self.sample_bytes + self.samples.capacity() * size_of::<Vec<u8>>()
    }
}

/// Returns a dictionary, if the samples yield one.
pub(super) fn train(samples: &[Vec<u8>]) -> Option<Vec<u8>> {
    let groups = || samples.chunks(TEST_SAMPLE_STRIDE);
    let training = || groups().flat_map(|group| &group[1..]);
    let sizes = Vec::from_iter(training().map(Vec::len));
    let joined = Vec::from_iter(training().flatten().copied());
    let mut bytes = Vec::with_capacity(DICTIONARY_BYTES);
    zstd_safe::train_from_buffer(&mut bytes, &joined, &sizes).ok()?;
    Some(bytes)
}

/// Returns true if `new` is clearly better on the samples that [`train`] has left out.
pub(super) fn is_better(
    new: &Encoder,
    current: &Encoder,
    samples: &[Vec<u8>],
    context: &mut CCtx<'_>,
) -> bool {
    let mut output = Vec::with_capacity(zstd_safe::compress_bound(SAMPLE_BYTES_MAX));
    let mut stored_bytes = |encoder: &Encoder| -> usize {
        let compress = |sample: &Vec<u8>| {
            let bytes = context.compress_using_cdict(&mut output, sample, &encoder.prepared);
            bytes.unwrap_or(sample.len())
        };
        samples
            .iter()
            .step_by(TEST_SAMPLE_STRIDE)
            .map(compress)
            .sum()
    };
    100 * stored_bytes(new) <= ADOPTED_PERCENT_MAX * stored_bytes(current)
}
