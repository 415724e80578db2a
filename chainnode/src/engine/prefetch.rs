//! Software prefetching, so that CPU cache misses overlap.

/// Starts loading a short slice into the CPU cache. Prefetching a few dozen slices before using the
/// first one takes about as long as one cache miss.
///
/// It uses ordinary loads whose results are unused, because the prefetch instruction would need
/// `unsafe`.
#[inline]
pub(super) fn prefetch(bytes: &[u8]) {
    if let [first, .., last] = bytes {
        std::hint::black_box(first ^ bytes[bytes.len() / 2] ^ last);
    }
}
