//! Segment files: names, headers and usable space.

use crate::frame::HEADER_BYTES;

/// Size of a segment header.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;
/// Offset of a segment's first frame.
pub(crate) const FIRST_OFFSET: u32 = SEGMENT_HEADER_BYTES as u32;
/// Minimum size of any segment. Nodes use far larger ones.
pub(crate) const BYTES_MIN: u32 = 4096;
/// Maximum size of the reserve for truncations and metadata at the end of a segment.
const RESERVE_BYTES_MAX: u32 = 64 << 10;
const MAGIC: &[u8; 8] = b"CATENALG";
/// The format version of segments and frames. Other versions are refused.
pub(crate) const FORMAT: u32 = 3;

/// One file of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) number: u32,
    /// The file's length. It can differ from the configured size if that has changed.
    pub(crate) bytes: u32,
}

/// The result of checking a segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderStatus {
    /// A segment of this log.
    Ours,
    /// No valid header: it was never written, or is corrupt.
    Blank,
    /// Another format version.
    Format(u32),
    /// A segment of another log.
    Foreign(u128),
}

pub(crate) fn name(number: u32) -> String {
    format!("segment-{number:010}")
}

/// Parses the number from a segment's file name. Returns `None` for any other file.
pub(crate) fn number(file: &str) -> Option<u32> {
    let number = file.strip_prefix("segment-")?.parse().ok()?;
    (name(number) == file).then_some(number)
}

/// Returns the offset by which a frame must end. Every frame leaves space for an `End`, and records
/// (`bulk`) also leave the reserve free.
///
/// The reserve lets a node with a full disk still record that it accepted an epoch or truncated its
/// log.
pub(crate) const fn limit(segment_bytes: u32, bulk: bool) -> usize {
    let end = segment_bytes as usize - HEADER_BYTES;
    if bulk {
        end - reserve(segment_bytes) as usize
    } else {
        end
    }
}

/// Returns the size of the reserve at the end of a segment, which records may not use.
pub(crate) const fn reserve(segment_bytes: u32) -> u32 {
    let part = segment_bytes / 16;
    if part < RESERVE_BYTES_MAX {
        part
    } else {
        RESERVE_BYTES_MAX
    }
}

pub(crate) fn header(log_id: u128, number: u32) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut out = [0; SEGMENT_HEADER_BYTES];
    out[..8].copy_from_slice(MAGIC);
    out[8..12].copy_from_slice(&FORMAT.to_le_bytes());
    out[12..16].copy_from_slice(&number.to_le_bytes());
    out[16..32].copy_from_slice(&log_id.to_le_bytes());
    let crc = crc32fast::hash(&out[..32]);
    out[32..36].copy_from_slice(&crc.to_le_bytes());
    out
}

pub(crate) fn read_header(bytes: &[u8], log_id: u128, number: u32) -> HeaderStatus {
    if bytes.get(..SEGMENT_HEADER_BYTES) == Some(&header(log_id, number)[..]) {
        return HeaderStatus::Ours;
    }
    let field = |from: usize| -> Option<[u8; 4]> { bytes.get(from..from + 4)?.try_into().ok() };
    let is_valid = bytes.len() >= 36
        && &bytes[..8] == MAGIC
        && field(32).map(u32::from_le_bytes) == Some(crc32fast::hash(&bytes[..32]));
    if !is_valid {
        return HeaderStatus::Blank;
    }
    let version = field(8).map_or(0, u32::from_le_bytes);
    if version != FORMAT {
        return HeaderStatus::Format(version);
    }
    let mut id = [0; 16];
    id.copy_from_slice(&bytes[16..32]);
    match u128::from_le_bytes(id) {
        // The right log but the wrong number: a misplaced file. Its frames do not validate either.
        found if found == log_id => HeaderStatus::Blank,
        found => HeaderStatus::Foreign(found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_names_parse_as_segments() {
        assert_eq!(number(&name(7)), Some(7));
        for file in ["segment-7", "segment-+000000007", "spare", "segment-"] {
            assert_eq!(number(file), None, "{file}");
        }
    }

    #[test]
    fn a_header_distinguishes_other_logs_other_formats_and_garbage() {
        let ours = header(1, 2);
        assert_eq!(read_header(&ours, 1, 2), HeaderStatus::Ours);
        assert_eq!(read_header(&ours, 9, 2), HeaderStatus::Foreign(1));
        assert_eq!(read_header(&ours, 1, 3), HeaderStatus::Blank);
        assert_eq!(read_header(&ours[..20], 1, 2), HeaderStatus::Blank);
        let mut newer = ours;
        newer[8] = 77;
        assert_eq!(
            read_header(&newer, 1, 2),
            HeaderStatus::Blank,
            "a flipped bit"
        );
        let crc = crc32fast::hash(&newer[..32]);
        newer[32..36].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(read_header(&newer, 1, 2), HeaderStatus::Format(77));
    }
}
