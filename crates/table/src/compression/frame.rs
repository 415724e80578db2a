//! Zstandard frames whose first bytes are cheap to read. They must remain ordinary frames with a
//! content size (RFC 8878), which is what earlier releases read.

use zstd_safe::zstd_sys::ZSTD_EndDirective::{ZSTD_e_end, ZSTD_e_flush};
use zstd_safe::{CCtx, CDict, DCtx, DDict, InBuffer, OutBuffer, ResetDirective, SafeResult};

/// The size from which a value starts with a short block. A smaller one is quickly decompressed,
/// and would grow noticeably by the second block.
const LARGE_VALUE_BYTES_MIN: usize = 4 << 10;
/// The contents of that block, which cover the header of a row.
const HEAD_BYTES: usize = 32;
/// The window for large values, as a power of two. Compression slows down by a fifth once a value
/// exceeds it, and a writer buffers up to this much.
const WINDOW_LOG: u32 = 22;
/// The format's limit for the contents of a block.
const BLOCK_BYTES_MAX: usize = 128 << 10;
const BLOCK_HEADER_BYTES: usize = 3;
const LAST_BLOCK_FLAG: u8 = 1;
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// A frame header with no content size or dictionary ID, and a window of [`BLOCK_BYTES_MAX`].
const BARE_HEADER: [u8; 2] = [0, 7 << 3];

/// Replaces `output` with the frame for `value`, and returns its size.
pub(super) fn compress(
    context: &mut CCtx<'static>,
    dictionary: &CDict<'static>,
    value: &[u8],
    output: &mut Vec<u8>,
) -> SafeResult {
    output.clear();
    output.reserve(zstd_safe::compress_bound(value.len()));
    if value.len() >= LARGE_VALUE_BYTES_MIN {
        context.reset(ResetDirective::SessionOnly)?;
        context.ref_cdict(dictionary)?;
        context.set_parameter(zstd_safe::CParameter::WindowLog(WINDOW_LOG))?;
        context.set_pledged_src_size(Some(value.len() as u64))?;
        let (head, rest) = value.split_at(HEAD_BYTES);
        let mut frame = OutBuffer::around(output);
        context.compress_stream2(&mut frame, &mut InBuffer::around(head), ZSTD_e_flush)?;
        let unwritten =
            context.compress_stream2(&mut frame, &mut InBuffer::around(rest), ZSTD_e_end)?;
        // Zstandard guarantees the bound only for a frame without a flush.
        if unwritten == 0 {
            return Ok(frame.pos());
        }
    }
    context.compress_using_cdict(output, value, dictionary)
}

/// Returns the contents of a frame's first block, or `None` if it is corrupt or the only one.
///
/// The block is decoded as a frame of its own. A streaming decoder would allocate the entire
/// window, and borrow the dictionary for life, so that each call would need a new context.
pub(super) fn decode_first_block(
    context: &mut DCtx<'_>,
    dictionary: &DDict<'_>,
    frame: &[u8],
) -> Option<Vec<u8>> {
    let blocks = skip_header(frame)?;
    let &[low, middle, high] = blocks.first_chunk()?;
    if low & LAST_BLOCK_FLAG != 0 {
        return None;
    }
    let is_repeated_byte = (low >> 1) & 3 == 1;
    let size = u32::from_le_bytes([low, middle, high, 0]) as usize >> 3;
    let body = blocks[BLOCK_HEADER_BYTES..].get(..if is_repeated_byte { 1 } else { size })?;
    let block_header = [low | LAST_BLOCK_FLAG, middle, high];
    let single = [&MAGIC[..], &BARE_HEADER, &block_header, body].concat();
    // A compressed block does not declare the size of its contents.
    let mut capacities = [HEAD_BYTES, BLOCK_BYTES_MAX].into_iter();
    capacities.find_map(|capacity| {
        let mut plain = Vec::with_capacity(capacity);
        let decoded = context.decompress_using_ddict(&mut plain, &single, dictionary);
        decoded.is_ok().then_some(plain)
    })
}

/// Returns the blocks of a frame.
fn skip_header(frame: &[u8]) -> Option<&[u8]> {
    let (&descriptor, rest) = frame.strip_prefix(&MAGIC)?.split_first()?;
    let is_single_segment = descriptor & (1 << 5) != 0;
    let window_bytes = usize::from(!is_single_segment);
    let id_bytes = [0, 1, 2, 4][usize::from(descriptor & 3)];
    let size_bytes = [usize::from(is_single_segment), 2, 4, 8][usize::from(descriptor >> 6)];
    rest.get(window_bytes + id_bytes + size_bytes..)
}
