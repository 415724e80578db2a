//! Reads of records, for followers and for recovery.

use std::ops::Range;

use catena_proto::ids::{Seq, ShardId};

use crate::disk::{Disk, DiskError};
use crate::entry::StoredGroup;
use crate::frame::{self, HEADER_BYTES, Header, Kind, Position};
use crate::index::Extent;
use crate::log::{Log, ReadError};
use crate::segment::{self, Segment};

/// Read-ahead size within a stretch.
pub(crate) const WINDOW_BYTES: usize = 64 << 10;
/// The number of stretches from which their whole extent is prefetched. Appends bypass the page
/// cache and wait for a read, which must not wait for the disk once per stretch.
const PREFETCH_STRETCHES_MIN: usize = 4;

impl<D: Disk> Log<D> {
    /// Reads the records after `after` in order: groups totaling about `bytes_max` bytes, and at
    /// least one if any exists. The first group may begin at or before `after`. Records beyond a
    /// group's `valid_to` were truncated.
    ///
    /// # Errors
    /// [`ReadError`]. Groups read before the corruption are not returned; request them separately.
    pub fn read(
        &self,
        shard: ShardId,
        after: Seq,
        bytes_max: usize,
    ) -> Result<Vec<StoredGroup>, ReadError> {
        if self.broken {
            return Err(ReadError::Broken);
        }
        let Some(index) = self.index.get(&shard) else {
            return Ok(Vec::new());
        };
        if after < index.start {
            return Err(ReadError::Trimmed {
                shard,
                start: index.start,
            });
        }
        let from = index.extents.partition_point(|e| e.last <= after);
        self.read_extents(shard, &index.extents[from..], after, bytes_max)
    }

    pub(crate) fn read_extents(
        &self,
        shard: ShardId,
        extents: &[Extent],
        after: Seq,
        bytes_max: usize,
    ) -> Result<Vec<StoredGroup>, ReadError> {
        let mut read = Read {
            log_id: self.options.log_id,
            shard,
            after,
            bytes_max,
            bytes: 0,
            groups: Vec::new(),
        };
        for extent in extents {
            let segment = self
                .segment(extent.segment)
                .ok_or_else(|| read.corruption_error("its segment is missing"))?;
            if read.extent(&self.disk, segment, extent)? {
                break;
            }
        }
        Ok(read.groups)
    }
}

struct Read {
    log_id: u128,
    shard: ShardId,
    after: Seq,
    bytes_max: usize,
    bytes: usize,
    groups: Vec<StoredGroup>,
}

impl Read {
    /// Reads one extent. Returns true once `bytes_max` is reached.
    fn extent<D: Disk>(
        &mut self,
        disk: &D,
        segment: Segment,
        extent: &Extent,
    ) -> Result<bool, ReadError> {
        let mut window = Window::new(disk, segment);
        if extent.stretches().count() >= PREFETCH_STRETCHES_MIN {
            disk.prefetch(&window.file, extent.from.into()..extent.to.into());
        }
        for stretch in extent.stretches() {
            if self.stretch(&mut window, extent, stretch)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads one stretch of `extent`. Returns true once `bytes_max` is reached.
    fn stretch<D: Disk>(
        &mut self,
        window: &mut Window<'_, D>,
        extent: &Extent,
        stretch: Range<u32>,
    ) -> Result<bool, ReadError> {
        let mut offset = stretch.start;
        while offset < stretch.end {
            let at = Position {
                segment: extent.segment,
                offset,
            };
            let raw = window
                .bytes(offset, HEADER_BYTES, stretch.end)
                .map_err(|e| self.corruption_error(&e.to_string()))?;
            let header = Header::decode(self.log_id, at, raw)
                .ok_or_else(|| self.corruption_error("invalid frame header"))?;
            offset = offset.saturating_add(header.frame_bytes() as u32);
            let Kind::Group {
                origin,
                first,
                last,
            } = header.kind
            else {
                continue;
            };
            // Groups after the extent's last record were truncated.
            if header.shard != self.shard || last <= self.after || first > extent.last {
                continue;
            }
            let payload = at.offset.saturating_add(HEADER_BYTES as u32);
            let records = window
                .bytes(payload, header.payload_bytes as usize, stretch.end)
                .map_err(|e| self.corruption_error(&e.to_string()))?;
            if frame::payload_crc(self.log_id, at, records) != header.payload_crc {
                return Err(self.corruption_error("frame checksum mismatch"));
            }
            self.bytes += records.len();
            self.groups.push(StoredGroup {
                origin,
                first,
                last,
                valid_to: last.min(extent.last),
                records: records.to_vec().into(),
            });
            if self.bytes >= self.bytes_max {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn corruption_error(&self, why: &str) -> ReadError {
        let read = self.groups.last().map_or(self.after, |g| g.valid_to);
        ReadError::Damaged {
            shard: self.shard,
            at: read.next(),
            why: why.to_owned(),
        }
    }
}

/// A read-ahead buffer over one segment.
struct Window<'a, D> {
    disk: &'a D,
    file: String,
    segment: Segment,
    from: u32,
    buffer: Vec<u8>,
}

impl<'a, D: Disk> Window<'a, D> {
    fn new(disk: &'a D, segment: Segment) -> Self {
        Self {
            disk,
            file: segment::name(segment.number),
            segment,
            from: 0,
            buffer: Vec::new(),
        }
    }

    /// Returns a range of the segment, refilling the buffer if it does not cover the range. It reads
    /// ahead no further than `end`.
    fn bytes(&mut self, offset: u32, len: usize, end: u32) -> Result<&[u8], DiskError> {
        let inside = offset
            .checked_sub(self.from)
            .map(|skip| skip as usize)
            .filter(|skip| skip + len <= self.buffer.len());
        if let Some(skip) = inside {
            return Ok(&self.buffer[skip..skip + len]);
        }
        let left = self.segment.bytes.min(end).saturating_sub(offset) as usize;
        // A range past the end of the segment makes the disk return an error.
        self.buffer.resize(WINDOW_BYTES.min(left).max(len), 0);
        self.from = offset;
        self.disk
            .read_at(&self.file, u64::from(offset), &mut self.buffer)?;
        Ok(&self.buffer[..len])
    }
}
