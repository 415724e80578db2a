//! A model of one file's contents under power cuts.
//!
//! A file has two versions: the one that readers see, and the one on disk. They differ in the
//! sectors that were written but not synced. A power cut decides the fate of each such sector
//! independently, so a write that spans several can be torn.
//!
//! A failed fsync leaves a third kind of sector (fsyncgate): it looks written and clean, so no
//! later fsync persists it, and a power cut always loses it.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::rng::Rng;

/// The unit that a disk writes atomically.
pub(super) const SECTOR_BYTES: usize = 512;
/// The unit of allocation and space accounting.
pub(super) const BLOCK_BYTES: usize = 4096;
/// A mask with one bit for each sector of a block.
const ALL_SECTORS: u8 = u8::MAX;

/// The bytes of a block, shared copy-on-write between a disk and its images.
type Block = Arc<[u8; BLOCK_BYTES]>;

/// A block that differs from its version on disk.
#[derive(Clone, Debug, Default)]
struct DirtyBlock {
    /// The version on disk; `None` means zeros.
    on_disk: Option<Block>,
    /// Sectors that the next fsync persists.
    dirty: u8,
    /// Sectors that a failed fsync marked clean without writing them.
    lost: u8,
}

/// The contents of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    len: u64,
    /// The allocated blocks; `None` means zeros. Absent blocks are holes.
    blocks: BTreeMap<u64, Option<Block>>,
    synced_len: u64,
    /// The shortest length since the last fsync, if the file was truncated below `synced_len`.
    truncated_to: Option<u64>,
    unsynced: BTreeMap<u64, DirtyBlock>,
}

/// Splits a byte range into (block number, offset in the block, length).
fn pieces(at: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize)> {
    let end = at + len as u64;
    let mut at = at;
    std::iter::from_fn(move || {
        (at < end).then(|| {
            let (block, from) = (at / BLOCK_BYTES as u64, (at % BLOCK_BYTES as u64) as usize);
            let part = (BLOCK_BYTES - from).min((end - at) as usize);
            at += part as u64;
            (block, from, part)
        })
    })
}

/// Returns the sectors that a byte range within a block touches.
fn sectors(from: usize, part: usize) -> impl Iterator<Item = usize> {
    from / SECTOR_BYTES..=(from + part - 1) / SECTOR_BYTES
}

fn copy_sector(sector: usize, from: Option<&Block>, to: &mut Block) {
    let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
    let to = &mut Arc::make_mut(to)[range.clone()];
    match from {
        Some(from) => to.copy_from_slice(&from[range]),
        None => to.fill(0),
    }
}

fn zeros() -> Block {
    Arc::new([0; BLOCK_BYTES])
}

impl Contents {
    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    /// Returns the number of allocated blocks.
    pub(super) fn allocated(&self) -> u64 {
        self.blocks.len() as u64
    }

    /// Returns the number of unallocated blocks in a range.
    pub(super) fn missing(&self, at: u64, len: usize) -> u64 {
        pieces(at, len)
            .filter(|(block, ..)| !self.blocks.contains_key(block))
            .count() as u64
    }

    pub(super) fn read(&self, at: u64, len: usize) -> Vec<u8> {
        let len = usize::try_from(self.len.saturating_sub(at)).map_or(len, |left| left.min(len));
        let mut bytes = Vec::with_capacity(len);
        for (block, from, part) in pieces(at, len) {
            match self.blocks.get(&block) {
                Some(Some(found)) => bytes.extend_from_slice(&found[from..from + part]),
                _ => bytes.resize(bytes.len() + part, 0),
            }
        }
        bytes
    }

    pub(super) fn write(&mut self, at: u64, bytes: &[u8]) {
        let mut rest = bytes;
        for (no, from, part) in pieces(at, bytes.len()) {
            let (piece, after) = rest.split_at(part);
            rest = after;
            let block = self.blocks.entry(no).or_default();
            if block.is_none() && piece.iter().all(|byte| *byte == 0) {
                // Zeros over zeros: a power cut has nothing to lose.
                continue;
            }
            let unsynced = self.unsynced.entry(no).or_insert_with(|| DirtyBlock {
                on_disk: block.clone(),
                ..DirtyBlock::default()
            });
            for sector in sectors(from, part) {
                unsynced.dirty |= 1 << sector;
                unsynced.lost &= !(1 << sector);
            }
            let block = Arc::make_mut(block.get_or_insert_with(zeros));
            block[from..from + part].copy_from_slice(piece);
        }
        self.len = self.len.max(at + bytes.len() as u64);
    }

    /// Allocates the missing blocks of a range, filled with zeros.
    pub(super) fn allocate(&mut self, at: u64, len: u64, keep_len: bool) {
        let end = at.saturating_add(len);
        for block in at / BLOCK_BYTES as u64..end.div_ceil(BLOCK_BYTES as u64) {
            self.blocks.entry(block).or_default();
        }
        if !keep_len {
            self.len = self.len.max(end);
        }
    }

    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len {
            let tail = (len % BLOCK_BYTES as u64) as usize;
            if tail > 0 && self.blocks.contains_key(&(len / BLOCK_BYTES as u64)) {
                // Bytes past the new end must not reappear when the file grows again.
                self.write(len, &vec![0; BLOCK_BYTES - tail]);
            }
            for (no, block) in self.blocks.split_off(&len.div_ceil(BLOCK_BYTES as u64)) {
                let unsynced = self.unsynced.entry(no).or_insert_with(|| DirtyBlock {
                    on_disk: block,
                    ..DirtyBlock::default()
                });
                unsynced.dirty = ALL_SECTORS;
                unsynced.lost = 0;
            }
            if len < self.truncated_to.unwrap_or(self.synced_len) {
                self.truncated_to = Some(len);
            }
        }
        self.len = len;
    }

    /// Applies a successful fsync.
    pub(super) fn sync(&mut self) {
        let blocks = &self.blocks;
        self.unsynced.retain(|no, unsynced| {
            if unsynced.lost == 0 {
                return false;
            }
            let now = blocks.get(no).and_then(Option::as_ref);
            for sector in (0..8).filter(|sector| unsynced.dirty & (1 << sector) != 0) {
                copy_sector(sector, now, unsynced.on_disk.get_or_insert_with(zeros));
            }
            unsynced.dirty = 0;
            true
        });
        self.synced_len = self.len;
        self.truncated_to = None;
    }

    /// Applies a failed fsync: the dirty sectors look clean from now on, but are not on disk.
    pub(super) fn fail_sync(&mut self) {
        for unsynced in self.unsynced.values_mut() {
            unsynced.lost |= unsynced.dirty;
            unsynced.dirty = 0;
        }
    }

    /// Applies a truncation to `len` to the version on disk.
    fn truncate_on_disk(&mut self, len: u64) {
        let (last, tail) = (
            len / BLOCK_BYTES as u64,
            (len % BLOCK_BYTES as u64) as usize,
        );
        for (no, unsynced) in self.unsynced.range_mut(last..) {
            match &mut unsynced.on_disk {
                Some(on_disk) if *no == last => Arc::make_mut(on_disk)[tail..].fill(0),
                on_disk => *on_disk = None,
            }
        }
    }

    /// Simulates a power cut. `keeps` decides for each unsynced sector whether it reached the disk.
    pub(super) fn cut_power(&mut self, rng: &mut Rng, keeps: &mut dyn FnMut(&mut Rng) -> bool) {
        let mut len = self.synced_len;
        let mut lost_from = u64::MAX;
        if let Some(truncated_to) = self.truncated_to {
            if keeps(rng) {
                len = truncated_to;
                self.truncate_on_disk(truncated_to);
            } else {
                // The truncation never reached the disk, so later writes beyond it are lost too.
                lost_from = truncated_to / BLOCK_BYTES as u64;
            }
        }
        if self.len > len && lost_from == u64::MAX {
            // The length grows as blocks reach the disk, so it can end up anywhere in between.
            len = match rng.below(3) {
                0 => len,
                1 => self.len,
                _ => len + rng.below(self.len - len),
            };
        }
        for (no, unsynced) in std::mem::take(&mut self.unsynced) {
            let now = self.blocks.entry(no).or_default();
            for sector in 0..8 {
                let bit = 1 << sector;
                let reached = unsynced.dirty & bit != 0 && no < lost_from && keeps(rng);
                if (unsynced.dirty | unsynced.lost) & bit != 0 && !reached {
                    copy_sector(
                        sector,
                        unsynced.on_disk.as_ref(),
                        now.get_or_insert_with(zeros),
                    );
                }
            }
        }
        self.len = u64::MAX;
        self.set_len(len);
        self.sync();
        self.unsynced.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTOR: u64 = SECTOR_BYTES as u64;

    fn file(bytes: &[u8]) -> Contents {
        let mut file = Contents::default();
        file.write(0, bytes);
        file.sync();
        file
    }

    fn cut(file: &Contents, seed: u64, keeps: bool) -> Vec<u8> {
        let mut file = file.clone();
        file.cut_power(&mut Rng::new(seed), &mut |_| keeps);
        file.read(0, usize::MAX >> 1)
    }

    #[test]
    fn synced_data_survives_and_unsynced_data_tears_at_sectors() {
        let mut file = file(&[1; 3000]);
        file.write(100, &[2; 2000]);
        assert_eq!(cut(&file, 1, false), [1; 3000]);
        let mut torn = 0;
        for seed in 0..50 {
            let mut copy = file.clone();
            copy.cut_power(&mut Rng::new(seed), &mut |rng| rng.one_in(2));
            let left = copy.read(0, 5000);
            assert_eq!(left.len(), 3000);
            assert!(left[..100].iter().chain(&left[2100..]).all(|b| *b == 1));
            for sector in left[100..2100].chunk_by(|a, b| a == b) {
                assert!(sector.len() >= 52, "less than a sector: {}", sector.len());
            }
            torn += usize::from(left[100..2100].contains(&1) && left.contains(&2));
            // Everything that survived the cut is durable.
            assert_eq!(cut(&copy, seed, false), left);
        }
        assert!(torn > 30, "{torn} of 50 were torn");
    }

    #[test]
    fn a_later_sync_does_not_persist_what_a_failed_one_lost() {
        let mut file = file(&[1; 1024]);
        file.write(0, &[2; 1024]);
        file.fail_sync();
        file.sync();
        assert_eq!(file.read(0, 1024), [2; 1024], "readers see no difference");
        assert_eq!(cut(&file, 1, true), [1; 1024]);
        // A rewritten and synced sector is durable.
        file.write(0, &[3; 512]);
        file.sync();
        assert_eq!(cut(&file, 1, true), [[3; 512], [1; 512]].concat());
    }

    #[test]
    fn a_power_cut_keeps_length_and_contents_consistent() {
        let mut file = file(&[1; 9000]);
        file.set_len(10);
        file.set_len(9000);
        assert_eq!(file.read(0, 9000)[10..], [0; 8990]);
        assert_eq!(cut(&file, 1, false), [1; 9000], "the truncation was lost");
        let shortened = cut(&file, 1, true);
        assert!(shortened.len() >= 10 && shortened[..10] == [1; 10]);
        assert!(shortened[10..].iter().all(|b| *b == 0));
        // A file may grow by any part of an extension, and unwritten bytes are zeros.
        let mut grown = Contents::default();
        grown.write(SECTOR * 3, &[7; 512]);
        for seed in 0..20 {
            let left = cut(&grown, seed, true);
            assert!(left.len() as u64 <= SECTOR * 4);
            assert!(left.iter().take(512 * 3).all(|b| *b == 0));
        }
    }

    #[test]
    fn zeros_use_space_and_holes_do_not() {
        let mut file = Contents::default();
        file.set_len(1 << 30);
        assert_eq!((file.len(), file.allocated()), (1 << 30, 0));
        assert_eq!(file.missing(0, 3 * BLOCK_BYTES), 3);
        file.write(0, &[0; 2 * BLOCK_BYTES]);
        file.allocate(0, 3 * BLOCK_BYTES as u64, false);
        assert_eq!((file.missing(0, 3 * BLOCK_BYTES), file.allocated()), (0, 3));
    }
}
