//! Waiting for many places in memory at once, and not for one after the other.

/// Has the processor fetch a short piece of memory, and goes on meanwhile. Who calls it for some dozens of pieces before
/// using the first one waits about as long as for one.
///
/// They are ordinary reads on which nothing depends: the instruction for it would need `unsafe`.
#[inline]
pub(super) fn prefetch(bytes: &[u8]) {
    if let [first, .., last] = bytes {
        std::hint::black_box(first ^ bytes[bytes.len() / 2] ^ last);
    }
}
