//! Tells kinds of JSON documents apart by their field names. This runs for each compressed value,
//! so it must not parse. A mistake only costs space.

/// The part of a value that is searched for names. It reaches past a typical common envelope.
const SEARCHED_BYTES_MAX: usize = 512;
/// The names that make a value a document. Binary data can seem to have one by chance.
const NAMES_MIN: u32 = 2;
/// The share of their names that two documents of one kind have in common. It allows for optional
/// fields, and for names such as `id` that all kinds have.
const SHARED_PERCENT_MIN: u32 = 60;
/// The bits of a name's hash, which make chance matches rare among a few dozen names.
const HASH_BITS: u32 = 9;

/// The set of a document's field names, as a bitmap of their hashes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape {
    bitmap: [u64; (1 << HASH_BITS) / 64],
    names: u32,
}

impl Shape {
    /// Returns the shape of a value, or `None` if it does not look like JSON.
    pub(super) fn of(value: &[u8]) -> Option<Self> {
        let mut bitmap = [0_u64; _];
        let (chunks, _) = value[..value.len().min(SEARCHED_BYTES_MAX)].as_chunks();
        for (no, chunk) in chunks.iter().enumerate() {
            let mut colons = colons_in(chunk);
            while colons != 0 {
                let colon = no * chunk.len() + colons.trailing_zeros() as usize;
                colons &= colons - 1;
                if let Some(&[name @ .., b'"']) = value[..colon].last_chunk::<9>() {
                    let hash = hash_name(name);
                    bitmap[hash / 64] |= 1 << (hash % 64);
                }
            }
        }
        let names = bitmap.iter().map(|word| word.count_ones()).sum();
        (names >= NAMES_MIN).then_some(Self { bitmap, names })
    }

    /// Returns the percentage of shared names, or `None` if the shapes are of different kinds.
    pub(super) fn similarity(&self, other: &Self) -> Option<u32> {
        let words = self.bitmap.iter().zip(&other.bitmap);
        let shared: u32 = words.map(|(own, other)| (own & other).count_ones()).sum();
        let percent = 100 * 2 * shared / (self.names + other.names);
        (percent >= SHARED_PERCENT_MIN).then_some(percent)
    }
}

/// Returns a bit for each byte that is a colon, without a branch for each byte.
fn colons_in(chunk: &[u8; 64]) -> u64 {
    let flags = chunk.map(|byte| u8::from(byte == b':'));
    // The product has the lowest bits of all eight bytes in its highest byte.
    let pack = |word| u64::from_le_bytes(word).wrapping_mul(0x0102_0408_1020_4080) >> 56;
    let words = flags.as_chunks().0.iter();
    words.rfold(0, |bits, word| bits << 8 | pack(*word))
}

/// Hashes the bytes before a closing quote, without those that precede the opening quote.
fn hash_name(end: [u8; 8]) -> usize {
    const ONES: u64 = u64::from_be_bytes([1; 8]);
    // Quotes become zero bytes, and the subtraction marks the last of them with the lowest bit.
    let word = u64::from_be_bytes(end) ^ u64::from_be_bytes([b'"'; 8]);
    let quotes = word.wrapping_sub(ONES) & !word & (ONES << 7);
    let name = word & (quotes ^ quotes.wrapping_sub(1));
    (name.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - HASH_BITS)) as usize
}
