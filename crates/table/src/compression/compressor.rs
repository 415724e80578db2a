//! Decides which values of one writer are worth compressing. Does not choose their dictionaries.

use std::io;
use std::sync::Arc;

use zstd_safe::CCtx;

use super::{Compression, Dictionary, VALUE_BYTES, frame};

/// A value is stored plain unless compression saves one part in this many.
const GAIN_DIVISOR_MAX: usize = 8;
/// The most values that a writer skips after an incompressible one.
const SKIPPED_MAX: u32 = 64;
/// The values that a deferring writer skips after a compressible one.
const DEFERRED_PER_SAMPLE: u32 = 127;

/// The compressor of one writer.
pub(crate) struct Compressor<'a> {
    pub(crate) shared: &'a Compression,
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
        let bytes = frame::compress(
            &mut self.context,
            &encoder.prepared,
            value,
            &mut self.output,
        );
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
