//! The on-disk frame format.
//!
//! The header has its own checksum, so a frame's shard and length can be trusted even if its
//! payload is corrupt. Both checksums cover the log id and the frame's position. A misdirected
//! frame, or one left over from an earlier use of the file, therefore never validates.
//!
//! Two fields exist only for recovery. `synced_to` is the durable position at the time of writing,
//! which distinguishes a torn batch from corruption. `frame_no` numbers the frames of a shard
//! without gaps, which can prove that an unreadable region (a hole) held none of them. Record seqs
//! cannot prove that: the hole may have held a truncation followed by as many new records.

use catena_proto::ids::{Epoch, Incarnation, LogGeneration, Origin, Seq, ShardId};

/// Size of a frame header.
pub(crate) const HEADER_BYTES: usize = 88;
/// The `frame_no` of an `End` frame that was written after the next segment became durable. Releases
/// up to 0.3 write the frame first, with a zero, and do not read this field of it.
pub(crate) const END_AFTER_SUCCESSOR: u32 = 1;
/// Frame alignment. It shortens the search for the next valid frame after corruption.
pub(crate) const ALIGN: usize = 8;
/// Maximum size of a frame beyond its payload.
pub(crate) const OVERHEAD_BYTES: usize = HEADER_BYTES + ALIGN;
/// The last byte of every header and payload. Segments start out as zeros, so a zero in its place
/// shows that the write did not get that far.
const TERMINATOR: u8 = 0xA5;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
const MAGIC: u32 = 0x4341_5446;

/// A byte position in the log, ordered by segment and then by offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) segment: u32,
    pub(crate) offset: u32,
}

impl Position {
    const fn raw(self) -> u64 {
        ((self.segment as u64) << 32) | self.offset as u64
    }

    const fn from_raw(raw: u64) -> Self {
        Self {
            segment: (raw >> 32) as u32,
            offset: raw as u32,
        }
    }
}

/// The type of a frame, with its type-specific header fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Records `first..=last` of one origin.
    Group {
        origin: Origin,
        first: Seq,
        last: Seq,
    },
    /// A truncation: records after `after` are discarded.
    Cut { after: Seq },
    /// The shard's log restarts after `base`. When a trim copies a log forward, `copied` is the
    /// number of frames that follow. An incomplete copy is ignored, because the originals still
    /// exist.
    Reset {
        base: Seq,
        origin: Origin,
        copied: u32,
    },
    /// The shard's metadata.
    Meta,
    /// The end of a segment; the log continues in the next one.
    End,
    /// Records only the durable position, so that corruption in the last batch of an idle log can
    /// be distinguished from a torn write.
    Mark,
    /// Records that a recovery has determined which shards all earlier unreadable regions (holes)
    /// affect. A shard whose first frame comes after those holes is intact unless a `Loss` follows.
    /// The record remains after the frames that proved this have been trimmed.
    Settled,
    /// Recovery found the shard corrupt: its log ends at `end`, regardless of earlier frames. The
    /// last intact record is in the frame at `intact_to`. Later frames stay discarded even after a
    /// trim has removed the evidence.
    Loss {
        end: Seq,
        origin: Origin,
        intact_to: Position,
    },
}

impl Kind {
    /// Returns true for records, which may fill a segment. All other kinds are small and may use
    /// the segment's reserve.
    pub(crate) const fn is_bulk(&self) -> bool {
        matches!(self, Self::Group { .. })
    }

    /// Returns true for the log's own frames, which belong to no shard.
    pub(crate) const fn is_internal(&self) -> bool {
        matches!(self, Self::End | Self::Mark | Self::Settled)
    }
}

/// A decoded frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) shard: ShardId,
    pub(crate) kind: Kind,
    /// The shard's log generation after this frame. Every frame carries it, so it survives any
    /// trim.
    pub(crate) generation: LogGeneration,
    /// The frame's number within its shard. Numbers are consecutive and wrap around.
    pub(crate) frame_no: u32,
    pub(crate) payload_bytes: u32,
    pub(crate) payload_crc: u32,
    /// Everything before this position was durable when the frame was written. It never exceeds the
    /// frame's own position.
    pub(crate) synced_to: Position,
}

/// Returns the size on disk of a frame with a payload of this length, including padding.
pub(crate) const fn frame_bytes(payload: usize) -> usize {
    written_bytes(payload).next_multiple_of(ALIGN)
}

/// Returns the size of a frame up to and including its last terminator.
const fn written_bytes(payload: usize) -> usize {
    match payload {
        0 => HEADER_BYTES,
        _ => HEADER_BYTES + payload + 1,
    }
}

/// Appends a payload, its terminator and padding to a buffer that ends with the header.
pub(crate) fn put_payload(buffer: &mut Vec<u8>, payload: &[u8]) {
    if !payload.is_empty() {
        buffer.extend_from_slice(payload);
        buffer.push(TERMINATOR);
    }
    buffer.resize(buffer.len().next_multiple_of(ALIGN), 0);
}

/// Returns true if all of an invalid frame reached the disk, which means that it is corrupt and not
/// torn. A torn write leaves some sectors as zeros. `header` is the frame's header, if that is
/// valid.
///
/// A payload that contains a whole sector of zeros always looks torn.
pub(crate) fn was_written(bytes: &[u8], at: Position, header: Option<&Header>) -> bool {
    let payload = header.map_or(0, |header| header.payload_bytes as usize);
    let from = at.offset as usize;
    let to = from + written_bytes(payload);
    let (Some(frame), Some(stop)) = (bytes.get(from..to), bytes.get(to - 1)) else {
        return false;
    };
    let (first, rest) = frame.split_at(frame.len().min(SECTOR_BYTES - from % SECTOR_BYTES));
    let mut sectors = std::iter::once(first).chain(rest.chunks(SECTOR_BYTES));
    *stop != 0 && sectors.all(|sector| sector.iter().any(|byte| *byte != 0))
}

/// Returns the checksum of a payload, which also covers the log id and the position.
pub(crate) fn payload_crc(log_id: u128, at: Position, payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&log_id.to_le_bytes());
    crc.update(&at.raw().to_le_bytes());
    crc.update(payload);
    crc.finalize()
}

impl Header {
    /// Encodes the header for its position.
    pub(crate) fn encode(&self, log_id: u128, at: Position) -> [u8; HEADER_BYTES] {
        let (kind, origin, c, d) = match self.kind {
            Kind::Group {
                origin,
                first,
                last,
            } => (1, Some(origin), first.get(), last.get()),
            Kind::Cut { after } => (2, None, after.get(), 0),
            Kind::Reset {
                base,
                origin,
                copied,
            } => (3, Some(origin), base.get(), u64::from(copied)),
            Kind::Meta => (4, None, 0, 0),
            Kind::End => (5, None, 0, 0),
            Kind::Mark => (6, None, 0, 0),
            Kind::Loss {
                end,
                origin,
                intact_to,
            } => (7, Some(origin), end.get(), intact_to.raw()),
            Kind::Settled => (8, None, 0, 0),
        };
        let (a, b) = origin.map_or((0, 0), |o| (o.epoch.get(), o.incarnation.get()));
        let mut out = [0; HEADER_BYTES];
        out[..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[8] = kind;
        out[12..16].copy_from_slice(&self.payload_bytes.to_le_bytes());
        out[16..20].copy_from_slice(&self.payload_crc.to_le_bytes());
        out[20..24].copy_from_slice(&self.frame_no.to_le_bytes());
        let words = [
            self.synced_to.raw(),
            at.raw(),
            self.shard.get(),
            a,
            b,
            c,
            d,
            self.generation.get(),
        ];
        for (i, word) in words.into_iter().enumerate() {
            out[24 + i * 8..32 + i * 8].copy_from_slice(&word.to_le_bytes());
        }
        // Overwrites the top byte of the generation, which counts truncations and never gets that
        // high.
        out[HEADER_BYTES - 1] = TERMINATOR;
        let crc = header_crc(log_id, &out);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the header of the frame at `at`. Returns `None` if it is invalid.
    pub(crate) fn decode(log_id: u128, at: Position, bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; HEADER_BYTES] = bytes.get(..HEADER_BYTES)?.try_into().ok()?;
        let u32_at =
            |i: usize| u32::from_le_bytes([bytes[i], bytes[i + 1], bytes[i + 2], bytes[i + 3]]);
        let word = |i: usize| {
            let mut raw = [0; 8];
            raw.copy_from_slice(&bytes[24 + i * 8..32 + i * 8]);
            u64::from_le_bytes(raw)
        };
        if u32_at(0) != MAGIC || u32_at(4) != header_crc(log_id, bytes) || word(1) != at.raw() {
            return None;
        }
        let origin = Origin {
            epoch: Epoch::new(word(3)),
            incarnation: Incarnation::new(word(4)),
        };
        let seq = Seq::new(word(5));
        let kind = match bytes[8] {
            1 => Kind::Group {
                origin,
                first: seq,
                last: Seq::new(word(6)),
            },
            2 => Kind::Cut { after: seq },
            3 => Kind::Reset {
                base: seq,
                origin,
                copied: u32::try_from(word(6)).ok()?,
            },
            4 => Kind::Meta,
            5 => Kind::End,
            6 => Kind::Mark,
            7 => Kind::Loss {
                end: seq,
                origin,
                intact_to: Position::from_raw(word(6)),
            },
            8 => Kind::Settled,
            _ => return None,
        };
        Some(Self {
            shard: ShardId::new(word(2)),
            kind,
            generation: LogGeneration::new(word(7) & (u64::MAX >> 8)),
            frame_no: u32_at(20),
            payload_bytes: u32_at(12),
            payload_crc: u32_at(16),
            synced_to: Position::from_raw(word(0)),
        })
    }

    /// Returns the size of the whole frame on disk.
    pub(crate) const fn frame_bytes(&self) -> usize {
        frame_bytes(self.payload_bytes as usize)
    }
}

fn header_crc(log_id: u128, header: &[u8; HEADER_BYTES]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&log_id.to_le_bytes());
    crc.update(&header[..4]);
    crc.update(&header[8..]);
    crc.finalize()
}

/// Returns true if the invalid bytes at `at` are a corrupt header that was written for this
/// position, as opposed to foreign data.
pub(crate) fn was_header(bytes: &[u8], at: Position) -> bool {
    let here = bytes.get(at.offset as usize..).unwrap_or_default();
    let has_position = here.get(32..40) == Some(&at.raw().to_le_bytes()[..]);
    (looks_like_header(here) || has_position) && was_written(bytes, at, None)
}

/// Returns true if `bytes` starts with the magic number: a cheap filter for searches.
pub(crate) fn looks_like_header(bytes: &[u8]) -> bool {
    bytes.get(..4) == Some(&MAGIC.to_le_bytes()[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Position = Position {
        segment: 3,
        offset: 4096,
    };

    fn kinds() -> [Kind; 8] {
        let origin = Origin {
            epoch: Epoch::new(5),
            incarnation: Incarnation::new(6),
        };
        let (seq, last) = (Seq::new(7), Seq::new(8));
        [
            Kind::Group {
                origin,
                first: seq,
                last,
            },
            Kind::Cut { after: seq },
            Kind::Reset {
                base: seq,
                origin,
                copied: 14,
            },
            Kind::Meta,
            Kind::End,
            Kind::Mark,
            Kind::Settled,
            Kind::Loss {
                end: seq,
                origin,
                intact_to: AT,
            },
        ]
    }

    fn header(kind: Kind) -> Header {
        Header {
            shard: ShardId::new(11),
            kind,
            generation: LogGeneration::new(9),
            frame_no: 12,
            payload_bytes: 13,
            payload_crc: 14,
            synced_to: Position {
                segment: 3,
                offset: 64,
            },
        }
    }

    #[test]
    fn every_kind_round_trips() {
        for kind in kinds() {
            let header = header(kind);
            assert_eq!(Header::decode(1, AT, &header.encode(1, AT)), Some(header));
        }
    }

    #[test]
    fn a_header_is_invalid_at_another_position_in_another_log_or_with_a_bit_flipped() {
        let bytes = header(kinds()[0]).encode(1, AT);
        let elsewhere = Position { segment: 4, ..AT };
        assert_eq!(Header::decode(1, elsewhere, &bytes), None);
        assert_eq!(Header::decode(2, AT, &bytes), None);
        assert_eq!(Header::decode(1, AT, &bytes[..HEADER_BYTES - 1]), None);
        for bit in 0..HEADER_BYTES * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Header::decode(1, AT, &flipped), None, "bit {bit}");
        }
    }

    #[test]
    fn a_payload_checksum_covers_the_log_id_and_position() {
        let here = payload_crc(1, AT, b"records");
        assert_ne!(here, payload_crc(2, AT, b"records"));
        assert_ne!(
            here,
            payload_crc(1, Position { offset: 4104, ..AT }, b"records")
        );
    }
}
