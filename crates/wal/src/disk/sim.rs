//! A simulated in-memory disk with fault injection: torn, lost and misdirected writes, bit flips, a
//! full disk, I/O errors and hangs.
//!
//! It has no randomness of its own. The caller decides what survives a crash, so one seed yields
//! one history. A clone is a snapshot, which tests use to roll a disk back without the node's
//! knowledge.
//!
//! Two behaviors are modeled on purpose. A failed fsync leaves the pages clean in the page cache,
//! so a retry succeeds without writing them (fsyncgate). And names become durable separately from
//! contents: a crash before the directory's fsync can undo the latest creations, renames and
//! removals.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use super::{Disk, DiskError};

/// The unit that a real disk writes atomically, in bytes.
pub const SECTOR_BYTES: u64 = 512;

/// A one-shot fault that affects the next matching operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The next write fails after writing half of its bytes.
    Write,
    /// The next fsync fails, and its dirty sectors are marked clean without being written.
    Sync,
    /// The next read fails.
    Read,
    /// The next write reports success but is not performed.
    LostWrite,
    /// The next write is misdirected by this many bytes.
    Misplace(i64),
}

/// The contents of a file, independent of its name.
#[derive(Clone, Debug, Default)]
struct SimFile {
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors written since they were last made durable.
    dirty: BTreeSet<u64>,
}

impl SimFile {
    fn persist(&mut self, sector: u64) {
        let from = (sector * SECTOR_BYTES) as usize;
        let to = (from + SECTOR_BYTES as usize).min(self.cached.len());
        self.durable[from..to].copy_from_slice(&self.cached[from..to]);
    }
}

/// A directory change that is not durable yet.
#[derive(Clone, Debug)]
enum NameChange {
    Create(String, u64),
    Rename(String, String),
    Remove(String),
}

type Names = BTreeMap<String, u64>;

/// An in-memory [`Disk`] with fault injection. A clone is a snapshot of the disk.
#[derive(Clone, Debug, Default)]
pub struct SimDisk {
    files: BTreeMap<u64, SimFile>,
    made: u64,
    names: Names,
    durable_names: Names,
    changes: Vec<NameChange>,
    capacity: Option<u64>,
    fault: Cell<Option<Fault>>,
    hung: bool,
    /// Number of successful writes, for tests.
    pub writes: u64,
    /// Number of successful file syncs, for tests.
    pub syncs: u64,
    /// Number of bytes that reads have requested, for tests.
    pub bytes_read: Cell<u64>,
}

impl SimDisk {
    /// Limits the total size of all files, in bytes; `None` removes the limit.
    pub const fn set_capacity(&mut self, bytes: Option<u64>) {
        self.capacity = bytes;
    }

    /// Arms a fault.
    pub fn inject(&mut self, fault: Fault) {
        self.fault.set(Some(fault));
    }

    /// Disarms a fault that has not fired.
    pub fn disarm(&mut self) {
        self.fault.set(None);
    }

    /// Marks the disk as hung or as responsive. Calls never block here: the code that simulates the
    /// log thread must check [`SimDisk::is_hung`] and stall that thread itself.
    pub const fn set_hung(&mut self, hung: bool) {
        self.hung = hung;
    }

    /// Returns true if the disk is marked as hung.
    #[must_use]
    pub const fn is_hung(&self) -> bool {
        self.hung
    }

    /// Simulates a power cut. `keeps` decides for each unsynced sector whether it survives.
    /// Directory changes survive in order, as in a journal, until `keeps` first returns false.
    pub fn crash(&mut self, mut keeps: impl FnMut() -> bool) {
        for change in std::mem::take(&mut self.changes) {
            if !keeps() {
                break;
            }
            apply(&mut self.durable_names, change);
        }
        self.names = self.durable_names.clone();
        self.write_back(keeps);
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        self.files.retain(|id, _| named.contains(id));
        for file in self.files.values_mut() {
            file.dirty.clear();
            file.cached.clone_from(&file.durable);
        }
        self.fault.set(None);
        self.hung = false;
    }

    /// Simulates kernel writeback: the dirty sectors for which `keeps` returns true become durable.
    pub fn write_back(&mut self, mut keeps: impl FnMut() -> bool) {
        for file in self.files.values_mut() {
            for sector in std::mem::take(&mut file.dirty) {
                if keeps() {
                    file.persist(sector);
                } else {
                    file.dirty.insert(sector);
                }
            }
        }
    }

    /// Flips one bit of a file, both on the disk and in the cache.
    pub fn flip(&mut self, file: &str, at: u64, bit: u8) {
        self.corrupt(file, at, 1, |byte| *byte ^= 1 << (bit % 8));
    }

    /// Zeroes a range of a file, both on the disk and in the cache, like a remapped bad sector.
    pub fn wipe(&mut self, file: &str, at: u64, len: u64) {
        self.corrupt(file, at, len, |byte| *byte = 0);
    }

    fn corrupt(&mut self, file: &str, at: u64, len: u64, mut mutate: impl FnMut(&mut u8)) {
        let Some(found) = self.names.get(file).and_then(|id| self.files.get_mut(id)) else {
            return;
        };
        for bytes in [&mut found.cached, &mut found.durable] {
            let end = bytes.len();
            let from = (at as usize).min(end);
            let to = (at.saturating_add(len) as usize).min(end);
            bytes[from..to].iter_mut().for_each(&mut mutate);
        }
    }

    fn file(&self, op: &'static str, file: &str) -> Result<&SimFile, DiskError> {
        self.names
            .get(file)
            .and_then(|id| self.files.get(id))
            .ok_or_else(|| failed(op, file, "no such file"))
    }

    fn file_mut(&mut self, op: &'static str, file: &str) -> Result<&mut SimFile, DiskError> {
        self.names
            .get(file)
            .and_then(|id| self.files.get_mut(id))
            .ok_or_else(|| failed(op, file, "no such file"))
    }

    fn change(&mut self, change: NameChange) {
        apply(&mut self.names, change.clone());
        self.changes.push(change);
    }

    fn take_fault(&self, fault: Fault) -> bool {
        let cached = self.fault.get() == Some(fault);
        if cached {
            self.fault.set(None);
        }
        cached
    }
}

fn apply(names: &mut Names, change: NameChange) {
    match change {
        NameChange::Create(name, id) => {
            names.insert(name, id);
        }
        NameChange::Rename(from, to) => {
            if let Some(id) = names.remove(&from) {
                names.insert(to, id);
            }
        }
        NameChange::Remove(name) => {
            names.remove(&name);
        }
    }
}

fn failed(op: &'static str, file: &str, why: &str) -> DiskError {
    DiskError::Failed {
        op,
        file: file.to_owned(),
        why: why.to_owned(),
    }
}

const EIO: &str = "input/output error";

impl Disk for SimDisk {
    fn list(&self) -> Result<Vec<(String, u64)>, DiskError> {
        let length = |id| self.files.get(id).map_or(0, |f| f.cached.len() as u64);
        Ok(self
            .names
            .iter()
            .map(|(name, id)| (name.clone(), length(id)))
            .collect())
    }

    fn create(&mut self, file: &str, len: u64) -> Result<(), DiskError> {
        let used: u64 = self
            .names
            .iter()
            .filter(|(name, _)| *name != file)
            .filter_map(|(_, id)| self.files.get(id))
            .map(|f| f.cached.len() as u64)
            .sum();
        if self.capacity.is_some_and(|capacity| used + len > capacity) {
            return Err(DiskError::Full {
                op: "create",
                file: file.to_owned(),
            });
        }
        let zeros = vec![0; len as usize];
        let made = SimFile {
            cached: zeros.clone(),
            durable: zeros,
            dirty: BTreeSet::new(),
        };
        self.made += 1;
        self.files.insert(self.made, made);
        self.change(NameChange::Create(file.to_owned(), self.made));
        Ok(())
    }

    fn read_at(&self, file: &str, at: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        if self.take_fault(Fault::Read) {
            return Err(failed("read", file, EIO));
        }
        self.bytes_read.update(|bytes| bytes + buf.len() as u64);
        let found = self.file("read", file)?;
        let from = at as usize;
        let bytes = found.cached.get(from..from.saturating_add(buf.len()));
        buf.copy_from_slice(
            bytes.ok_or_else(|| {
                failed("read", file, "the range extends past the end of the file")
            })?,
        );
        Ok(())
    }

    fn write_at(&mut self, file: &str, at: u64, bytes: &[u8]) -> Result<(), DiskError> {
        if self.take_fault(Fault::LostWrite) {
            return Ok(());
        }
        let fails = self.take_fault(Fault::Write);
        let done = if fails {
            &bytes[..bytes.len() / 2]
        } else {
            bytes
        };
        let at = match self.fault.get() {
            Some(Fault::Misplace(by)) => {
                self.fault.set(None);
                at.saturating_add_signed(by)
            }
            _ => at,
        };
        let found = self.file_mut("write", file)?;
        let from = at as usize;
        let Some(target) = found.cached.get_mut(from..from.saturating_add(done.len())) else {
            return Err(failed(
                "write",
                file,
                "the range extends past the end of the file",
            ));
        };
        target.copy_from_slice(done);
        if let Some(last) = (at + done.len() as u64).checked_sub(1)
            && !done.is_empty()
        {
            found.dirty.extend(at / SECTOR_BYTES..=last / SECTOR_BYTES);
        }
        if fails {
            return Err(failed("write", file, EIO));
        }
        self.writes += 1;
        Ok(())
    }

    fn sync(&mut self, file: &str) -> Result<(), DiskError> {
        let fails = self.take_fault(Fault::Sync);
        let found = self.file_mut("sync", file)?;
        let dirty = std::mem::take(&mut found.dirty);
        if fails {
            return Err(failed("sync", file, EIO));
        }
        for sector in dirty {
            found.persist(sector);
        }
        self.syncs += 1;
        Ok(())
    }

    fn sync_folder(&mut self) -> Result<(), DiskError> {
        self.changes.clear();
        self.durable_names.clone_from(&self.names);
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        self.files.retain(|id, _| named.contains(id));
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        self.file("rename", from)?;
        self.change(NameChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&mut self, file: &str) -> Result<(), DiskError> {
        self.file("remove", file)?;
        self.change(NameChange::Remove(file.to_owned()));
        Ok(())
    }
}
