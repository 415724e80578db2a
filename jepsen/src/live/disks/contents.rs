//! A file's bytes, and what a power cut may take of them.
//!
//! A file has two pictures: what readers see now, and what is on the disk. They
//! differ in the sectors that were written and not saved yet. A cut settles each
//! of these for itself, so a write that spans several comes back torn.
//!
//! A sync that failed leaves a third kind (fsyncgate): sectors that look written
//! and clean, so that no later sync saves them, and that a cut always takes.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::rng::Rng;

/// What a disk writes at once.
pub(super) const SECTOR_BYTES: usize = 512;
/// What is kept, and accounted for, at once.
pub(super) const BLOCK_BYTES: usize = 4096;
/// A bit for each sector of a block.
const ALL_SECTORS: u8 = u8::MAX;

/// Shared between a disk and the copies of it that are made to be cut.
type Block = Arc<[u8; BLOCK_BYTES]>;

/// A block that differs from its picture on the disk.
#[derive(Clone, Debug, Default)]
struct Unsaved {
    /// The block on the disk; `None` is zeros.
    on_disk: Option<Block>,
    /// Sectors that the next sync saves.
    dirty: u8,
    /// Sectors that a failed sync gave up.
    lost: u8,
}

/// The bytes of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    len: u64,
    /// Blocks with room on the disk; `None` is zeros. The others are holes.
    blocks: BTreeMap<u64, Option<Block>>,
    saved_len: u64,
    /// The shortest that the file was cut to since it was saved, if that is shorter than it was then.
    cut_to: Option<u64>,
    unsaved: BTreeMap<u64, Unsaved>,
}

/// Block, first byte in it and number of bytes, for each block of a range.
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

/// The sectors that these bytes of a block touch.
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

    /// Blocks that the file takes from the disk.
    pub(super) fn allocated(&self) -> u64 {
        self.blocks.len() as u64
    }

    /// Blocks of a range that have no room on the disk yet.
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
                // Zeros on zeros: nothing that a cut could take.
                continue;
            }
            let unsaved = self.unsaved.entry(no).or_insert_with(|| Unsaved {
                on_disk: block.clone(),
                ..Unsaved::default()
            });
            for sector in sectors(from, part) {
                unsaved.dirty |= 1 << sector;
                unsaved.lost &= !(1 << sector);
            }
            let block = Arc::make_mut(block.get_or_insert_with(zeros));
            block[from..from + part].copy_from_slice(piece);
        }
        self.len = self.len.max(at + bytes.len() as u64);
    }

    /// Gives the range room on the disk, filled with zeros where it had none.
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
                // What lay behind the new end must not come back when the file grows again.
                self.write(len, &vec![0; BLOCK_BYTES - tail]);
            }
            for (no, block) in self.blocks.split_off(&len.div_ceil(BLOCK_BYTES as u64)) {
                let unsaved = self.unsaved.entry(no).or_insert_with(|| Unsaved {
                    on_disk: block,
                    ..Unsaved::default()
                });
                unsaved.dirty = ALL_SECTORS;
                unsaved.lost = 0;
            }
            if len < self.cut_to.unwrap_or(self.saved_len) {
                self.cut_to = Some(len);
            }
        }
        self.len = len;
    }

    /// A sync that did its work.
    pub(super) fn save(&mut self) {
        let blocks = &self.blocks;
        self.unsaved.retain(|no, unsaved| {
            if unsaved.lost == 0 {
                return false;
            }
            let now = blocks.get(no).and_then(Option::as_ref);
            for sector in (0..8).filter(|sector| unsaved.dirty & (1 << sector) != 0) {
                copy_sector(sector, now, unsaved.on_disk.get_or_insert_with(zeros));
            }
            unsaved.dirty = 0;
            true
        });
        self.saved_len = self.len;
        self.cut_to = None;
    }

    /// A sync that failed: what it was to save looks saved from now on, and is not.
    pub(super) fn give_up(&mut self) {
        for unsaved in self.unsaved.values_mut() {
            unsaved.lost |= unsaved.dirty;
            unsaved.dirty = 0;
        }
    }

    /// The disk has heard that the file was cut to `len`: what lay behind is no more.
    fn free_on_disk(&mut self, len: u64) {
        let (last, tail) = (
            len / BLOCK_BYTES as u64,
            (len % BLOCK_BYTES as u64) as usize,
        );
        for (no, unsaved) in self.unsaved.range_mut(last..) {
            match &mut unsaved.on_disk {
                Some(on_disk) if *no == last => Arc::make_mut(on_disk)[tail..].fill(0),
                on_disk => *on_disk = None,
            }
        }
    }

    /// The power is cut. Of each sector that was not saved, `keeps` is asked whether it had reached the disk.
    pub(super) fn cut_power(&mut self, rng: &mut Rng, keeps: &mut dyn FnMut(&mut Rng) -> bool) {
        let mut len = self.saved_len;
        let mut whole_from = u64::MAX;
        if let Some(cut_to) = self.cut_to {
            if keeps(rng) {
                len = cut_to;
                self.free_on_disk(cut_to);
            } else {
                // A shortening that the disk never heard of: all that came after it is gone as well.
                whole_from = cut_to / BLOCK_BYTES as u64;
            }
        }
        if self.len > len && whole_from == u64::MAX {
            // A file grows as its blocks arrive.
            len = match rng.below(3) {
                0 => len,
                1 => self.len,
                _ => len + rng.below(self.len - len),
            };
        }
        for (no, unsaved) in std::mem::take(&mut self.unsaved) {
            let now = self.blocks.entry(no).or_default();
            for sector in 0..8 {
                let bit = 1 << sector;
                let reached = unsaved.dirty & bit != 0 && no < whole_from && keeps(rng);
                if (unsaved.dirty | unsaved.lost) & bit != 0 && !reached {
                    copy_sector(
                        sector,
                        unsaved.on_disk.as_ref(),
                        now.get_or_insert_with(zeros),
                    );
                }
            }
        }
        self.len = u64::MAX;
        self.set_len(len);
        self.save();
        self.unsaved.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTOR: u64 = SECTOR_BYTES as u64;

    fn file(bytes: &[u8]) -> Contents {
        let mut file = Contents::default();
        file.write(0, bytes);
        file.save();
        file
    }

    fn cut(file: &Contents, seed: u64, keeps: bool) -> Vec<u8> {
        let mut file = file.clone();
        file.cut_power(&mut Rng::new(seed), &mut |_| keeps);
        file.read(0, usize::MAX >> 1)
    }

    #[test]
    fn what_was_saved_stays_and_what_was_not_is_torn_at_sectors() {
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
            // After the cut, what is there is on the disk.
            assert_eq!(cut(&copy, seed, false), left);
        }
        assert!(torn > 30, "{torn} of 50 were torn");
    }

    #[test]
    fn a_failed_sync_is_never_made_good() {
        let mut file = file(&[1; 1024]);
        file.write(0, &[2; 1024]);
        file.give_up();
        file.save();
        assert_eq!(file.read(0, 1024), [2; 1024], "readers see no difference");
        assert_eq!(cut(&file, 1, true), [1; 1024]);
        // Written again and saved, it is there.
        file.write(0, &[3; 512]);
        file.save();
        assert_eq!(cut(&file, 1, true), [[3; 512], [1; 512]].concat());
    }

    #[test]
    fn lengths_come_back_with_their_bytes() {
        let mut file = file(&[1; 9000]);
        file.set_len(10);
        file.set_len(9000);
        assert_eq!(file.read(0, 9000)[10..], [0; 8990]);
        assert_eq!(cut(&file, 1, false), [1; 9000], "it was never shortened");
        let shortened = cut(&file, 1, true);
        assert!(shortened.len() >= 10 && shortened[..10] == [1; 10]);
        assert!(shortened[10..].iter().all(|b| *b == 0));
        // Growing is by any part, and what was not written is zeros.
        let mut grown = Contents::default();
        grown.write(SECTOR * 3, &[7; 512]);
        for seed in 0..20 {
            let left = cut(&grown, seed, true);
            assert!(left.len() as u64 <= SECTOR * 4);
            assert!(left.iter().take(512 * 3).all(|b| *b == 0));
        }
    }

    #[test]
    fn zeros_take_room_and_holes_do_not() {
        let mut file = Contents::default();
        file.set_len(1 << 30);
        assert_eq!((file.len(), file.allocated()), (1 << 30, 0));
        assert_eq!(file.missing(0, 3 * BLOCK_BYTES), 3);
        file.write(0, &[0; 2 * BLOCK_BYTES]);
        file.allocate(0, 3 * BLOCK_BYTES as u64, false);
        assert_eq!((file.missing(0, 3 * BLOCK_BYTES), file.allocated()), (0, 3));
    }
}
