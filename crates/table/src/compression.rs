//! Compression of single values, with dictionaries that a store learns from what it writes.
//!
//! A JSON document of 1 KiB shrinks to a half by itself, and to a third with a dictionary of what
//! such documents share. Each value is compressed separately, so a get decompresses no other, and a
//! compaction copies it as it is. Every table contains the dictionaries that its values need.

use std::cell::RefCell;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use zstd_safe::{CCtx, CDict, DCtx, DDict};

use crate::block::corrupt;

/// Level 3 saves another tenth, and takes a third longer. Level -1 decompresses a third faster, but
/// lacks the entropy coding that IDs and numbers need, and takes at least a sixth more space.
const LEVEL: i32 = 1;
/// The sizes of the values that are compressed. A smaller one saves too few bytes for the fixed
/// cost, about a microsecond. The upper limit bounds what a reader allocates.
const VALUE_BYTES: std::ops::RangeInclusive<usize> = 256..=32 << 20;
/// A value is stored plain unless compression saves one part in this many.
const GAIN_DIVISOR_MAX: usize = 8;
/// The most values that a writer skips after an incompressible one.
const SKIPPED_MAX: u32 = 64;
/// The values that a deferring writer skips after a compressible one.
const DEFERRED_PER_SAMPLE: u32 = 127;
const DICTIONARY_BYTES: usize = 32 << 10;
/// The bytes of samples for one dictionary. Training takes about 40 ms.
const TRAINING_BYTES: usize = 256 << 10;
/// The part of a value that is sampled. A long value gains little from a dictionary.
const SAMPLE_BYTES_MAX: usize = 4 << 10;
/// The distance between sampled values starts at 1, and grows by this factor with each training, up
/// to the maximum. A new store thus soon has a dictionary, and a busy one seldom trains.
const STRIDE_FACTOR: usize = 8;
const STRIDE_MAX: usize = 512;
/// One sample in this many is kept out of the training, to judge its result.
const TEST_SAMPLE_STRIDE: usize = 8;
/// The size of the test samples under a new dictionary, in percent of that under the current one,
/// up to which the new one is adopted. Data that does not change thus keeps one dictionary.
const ADOPTED_PERCENT_MAX: usize = 95;

thread_local! {
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// A Zstandard dictionary, which may be empty. The open tables of a store share one copy.
pub(crate) struct Dictionary {
    pub(crate) bytes: Vec<u8>,
    decoder: DDict<'static>,
    is_retired: AtomicBool,
}

impl Dictionary {
    /// Returns true if no new table may contain this dictionary.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }
}

/// A value as a table stores it.
#[derive(Clone, Copy)]
pub struct Value<'a> {
    pub(crate) stored: &'a [u8],
    /// `None` if the value is plain.
    pub(crate) dictionary: Option<&'a Arc<Dictionary>>,
}

impl<'a> From<&'a [u8]> for Value<'a> {
    fn from(stored: &'a [u8]) -> Self {
        let dictionary = None;
        Self { stored, dictionary }
    }
}

impl<'a> Value<'a> {
    /// Returns the value if it is not compressed.
    #[inline]
    #[must_use]
    pub fn plain(self) -> Option<&'a [u8]> {
        self.dictionary.is_none().then_some(self.stored)
    }

    /// Returns the size of the value without compression.
    #[inline]
    #[must_use]
    pub fn plain_bytes(self) -> usize {
        if self.dictionary.is_none() {
            return self.stored.len();
        }
        // Decoding reports an invalid size.
        let declared = zstd_safe::get_frame_content_size(self.stored);
        let declared = declared.ok().flatten().unwrap_or(0);
        declared.min(*VALUE_BYTES.end() as u64) as usize
    }

    /// Fills `plain`, which must have [`Self::plain_bytes`], with the value.
    ///
    /// # Errors
    /// The value is corrupt.
    pub fn decode_into(self, plain: &mut [u8]) -> io::Result<()> {
        let Some(dictionary) = self.dictionary else {
            plain.copy_from_slice(self.stored);
            return Ok(());
        };
        let decoded = DECOMPRESSOR.with_borrow_mut(|context| {
            context.decompress_using_ddict(plain, self.stored, &dictionary.decoder)
        });
        if decoded != Ok(plain.len()) {
            return Err(corrupt("a value cannot be decompressed"));
        }
        Ok(())
    }

    /// Returns a copy of the value without compression.
    ///
    /// # Errors
    /// The value is corrupt.
    pub fn decode(self) -> io::Result<Vec<u8>> {
        if let Some(plain) = self.plain() {
            return Ok(plain.to_vec());
        }
        let mut plain = vec![0; self.plain_bytes()];
        self.decode_into(&mut plain)?;
        Ok(plain)
    }
}

/// The dictionary that new values get.
struct Encoder {
    dictionary: Arc<Dictionary>,
    prepared: CDict<'static>,
}

#[derive(Default)]
struct Learner {
    encoder: Option<Arc<Encoder>>,
    samples: Vec<Vec<u8>>,
    sample_bytes: usize,
    /// The values between two samples, and those that remain before the next one.
    gap: usize,
    gap_left: usize,
}

/// The compression state of one store, which its writers and open tables share.
#[derive(Default)]
pub struct Compression {
    learner: Mutex<Learner>,
    dictionaries: Mutex<Vec<Weak<Dictionary>>>,
}

impl Compression {
    /// Returns the memory of the dictionaries in use.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        let dictionaries = self.dictionaries.lock();
        let used = dictionaries.iter().filter_map(Weak::upgrade);
        used.map(|used| (used.bytes.len() + used.decoder.sizeof()) as u64)
            .sum()
    }

    /// Keeps all present dictionaries out of new tables. They hold pieces of values that may have
    /// been deleted since. No table may be in the process of being written or opened.
    pub fn retire_dictionaries(&self) {
        *self.learner.lock() = Learner::default();
        for used in self.dictionaries.lock().iter().filter_map(Weak::upgrade) {
            used.is_retired.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the shared copy of a dictionary.
    pub(crate) fn dictionary(&self, bytes: &[u8]) -> io::Result<Arc<Dictionary>> {
        let mut dictionaries = self.dictionaries.lock();
        dictionaries.retain(|dictionary| dictionary.strong_count() > 0);
        let mut used = dictionaries.iter().filter_map(Weak::upgrade);
        if let Some(same) = used.find(|used| !used.is_retired() && used.bytes == bytes) {
            return Ok(same);
        }
        let dictionary = Arc::new(Dictionary {
            bytes: bytes.to_vec(),
            decoder: DDict::try_create(bytes).ok_or_else(invalid_dictionary)?,
            is_retired: AtomicBool::new(false),
        });
        dictionaries.push(Arc::downgrade(&dictionary));
        Ok(dictionary)
    }

    fn encoder_with(&self, bytes: &[u8]) -> io::Result<Arc<Encoder>> {
        Ok(Arc::new(Encoder {
            dictionary: self.dictionary(bytes)?,
            prepared: CDict::try_create(bytes, LEVEL).ok_or_else(invalid_dictionary)?,
        }))
    }

    /// Learns from a value that is about to be compressed, and returns the encoder for it.
    fn encoder_for(&self, value: &[u8], context: &mut CCtx<'_>) -> io::Result<Arc<Encoder>> {
        let mut learner = self.learner.lock();
        let current = match learner.encoder.clone() {
            Some(current) => current,
            None => Arc::clone(learner.encoder.insert(self.encoder_with(&[])?)),
        };
        let samples = learner.observe(value);
        // Another writer goes on during the training.
        drop(learner);
        let Some(better) = samples.and_then(|samples| self.train(&samples, &current, context))
        else {
            return Ok(current);
        };
        self.learner.lock().encoder = Some(Arc::clone(&better));
        Ok(better)
    }

    /// Returns an encoder that is clearly better than `current`, if the samples yield one.
    fn train(
        &self,
        samples: &[Vec<u8>],
        current: &Encoder,
        context: &mut CCtx<'_>,
    ) -> Option<Arc<Encoder>> {
        let groups = || samples.chunks(TEST_SAMPLE_STRIDE);
        let training = || groups().flat_map(|group| &group[1..]);
        let sizes = Vec::from_iter(training().map(Vec::len));
        let joined = Vec::from_iter(training().flatten().copied());
        let mut bytes = Vec::with_capacity(DICTIONARY_BYTES);
        zstd_safe::train_from_buffer(&mut bytes, &joined, &sizes).ok()?;
        let trained = self.encoder_with(&bytes).ok()?;
        let mut output = Vec::with_capacity(zstd_safe::compress_bound(SAMPLE_BYTES_MAX));
        let mut test = |encoder: &Encoder| -> Option<usize> {
            let compress = |group: &[Vec<u8>]| {
                context.compress_using_cdict(&mut output, &group[0], &encoder.prepared)
            };
            groups().map(compress).map(Result::ok).sum()
        };
        (100 * test(&trained)? <= ADOPTED_PERCENT_MAX * test(current)?).then_some(trained)
    }
}

fn invalid_dictionary() -> io::Error {
    corrupt("a dictionary is invalid")
}

impl Learner {
    /// Samples a value if it is due. Returns the samples once they are enough for a training.
    fn observe(&mut self, value: &[u8]) -> Option<Vec<Vec<u8>>> {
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
}

/// The compressor of one writer.
pub(crate) struct Compressor<'a> {
    shared: &'a Compression,
    context: CCtx<'static>,
    output: Vec<u8>,
    /// The values that were skipped after the last incompressible one, and those that remain to
    /// skip. Encrypted or compressed data thus costs almost nothing.
    skipped: u32,
    skips_left: u32,
    /// The size of that value.
    missed_bytes: usize,
    pub(crate) is_deferring: bool,
    deferrals_left: u32,
    pub(crate) deferred_bytes: u64,
}

impl<'a> Compressor<'a> {
    pub(crate) fn new(shared: &'a Compression) -> Self {
        Self {
            shared,
            context: CCtx::create(),
            output: Vec::new(),
            skipped: 0,
            skips_left: 0,
            missed_bytes: 0,
            is_deferring: false,
            deferrals_left: 0,
            deferred_bytes: 0,
        }
    }

    /// Returns the compressed value and its dictionary, or `None` if compression gains too little.
    /// A value that `was_compressed` is never skipped, or a compaction could inflate the state.
    pub(crate) fn compress(
        &mut self,
        value: &[u8],
        was_compressed: bool,
    ) -> io::Result<Option<(&[u8], Arc<Dictionary>)>> {
        if !VALUE_BYTES.contains(&value.len()) {
            return Ok(None);
        }
        if self.deferrals_left > 0 && !was_compressed {
            self.deferrals_left -= 1;
            self.deferred_bytes += value.len() as u64;
            return Ok(None);
        }
        // Small incompressible values do not predict whether a large one compresses.
        if self.skips_left > 0 && !was_compressed && value.len() <= 2 * self.missed_bytes {
            self.skips_left -= 1;
            return Ok(None);
        }
        let encoder = self.shared.encoder_for(value, &mut self.context)?;
        self.output.clear();
        self.output.reserve(zstd_safe::compress_bound(value.len()));
        let bytes = (self.context).compress_using_cdict(&mut self.output, value, &encoder.prepared);
        if bytes.is_ok_and(|bytes| bytes <= value.len() - value.len() / GAIN_DIVISOR_MAX) {
            (self.skipped, self.skips_left) = (0, 0);
            if self.is_deferring {
                self.deferrals_left = DEFERRED_PER_SAMPLE;
            }
            return Ok(Some((&self.output, Arc::clone(&encoder.dictionary))));
        }
        // The first miss skips nothing, so values of two kinds that alternate are still compressed.
        (self.skips_left, self.missed_bytes) = (self.skipped / 2, value.len());
        self.skipped = (2 * self.skipped).clamp(1, 2 * SKIPPED_MAX);
        Ok(None)
    }
}
