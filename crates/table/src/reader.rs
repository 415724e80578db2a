//! An open table: point reads, and the parts that it keeps in memory.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use parking_lot::{RwLock, RwLockReadGuard};
use sbbf_rs_safe::Filter;

use crate::block::{BlockFile, CHECKSUM_BYTES, Extent, Footer, Source, corrupt};
use crate::compression::{Compression, Dictionary, Value};
use crate::cursor::Cursor;
use crate::data::{self, FIRST_DICTIONARY, PLAIN, TOMBSTONE};
use crate::filter::{self, HashedKey};
use crate::index::Index;

/// The largest read buffer that a thread keeps.
const BUFFER_BYTES_MAX: usize = 64 << 10;
const CACHE_LINE_BYTES: usize = 64;
/// More dictionaries than the kind of an entry can name.
const DICTIONARIES_MAX: usize = u8::MAX as usize;

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A part of a table that can be resident: kept in memory. Otherwise each use reads a small piece
/// of it from the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The filter, which each get probes.
    Filter,
    /// The leaves of the index, which scans and the gets that pass the filter search.
    Index,
}

/// The entry that a table has for a key.
#[derive(Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The table has no entry, so an older table may have one.
    Absent,
    /// The key was deleted, which hides the entries of older tables.
    Tombstone,
    /// The key has this value.
    Value(Bytes),
}

/// Converts an entry that exists, in which `None` is a tombstone.
impl From<Option<Bytes>> for Lookup {
    fn from(entry: Option<Bytes>) -> Self {
        entry.map_or(Self::Tombstone, Self::Value)
    }
}

/// The filter of a table, locked in memory.
pub struct ResidentFilter<'a>(RwLockReadGuard<'a, Option<Filter>>);

impl ResidentFilter<'_> {
    /// Returns true if the table is known to lack the key.
    #[inline]
    #[must_use]
    pub fn excludes(&self, key: HashedKey<'_>) -> bool {
        let resident = self.0.as_ref();
        resident.is_some_and(|filter| !filter.contains_hash(key.hash))
    }
}

/// An open table. Its locks are never held during I/O.
pub struct Table {
    pub(crate) file: BlockFile,
    pub(crate) footer: Footer,
    root: Vec<u8>,
    dictionaries: Vec<Arc<Dictionary>>,
    filter: RwLock<Option<Filter>>,
    /// The verified section of the leaves.
    leaves: RwLock<Option<Vec<u8>>>,
}

impl Table {
    /// Opens a table, with no resident part.
    ///
    /// # Errors
    /// Those of the disk, and corruption, which includes the file of another table.
    pub fn open(file: File, table_id: u64, compression: &Compression) -> io::Result<Self> {
        let (table, fault) = Self::open_tolerantly(file, table_id, compression)?;
        fault.map_or(Ok(table), Err)
    }

    /// Like [`Self::open`], but tolerates corrupt dictionaries, and a flipped bit in the footer or
    /// the root. Returns that corruption beside the table, whose compressed values may then decode
    /// to wrong bytes: the caller needs a checksum in each value.
    ///
    /// # Errors
    /// Those of the disk, and any other corruption.
    pub fn open_tolerantly(
        file: File,
        table_id: u64,
        compression: &Compression,
    ) -> io::Result<(Self, Option<io::Error>)> {
        let bytes = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
        let file = BlockFile {
            source: Source::Open(file),
            table_id,
            bytes,
        };
        let mut fault = None;
        let footer = Footer::read(&file, &mut fault)?;
        let root = file.read_correcting(&footer.root, &mut fault)?;
        // A cursor could not skip an invalid root.
        Index::parse(&root)?;
        let dictionaries = read_dictionaries(&file, &footer.dictionaries, compression, &mut fault)?;
        let table = Self {
            file,
            footer,
            root,
            dictionaries,
            filter: RwLock::default(),
            leaves: RwLock::default(),
        };
        Ok((table, fault))
    }

    /// Frees the table's descriptor. Each later read opens the file at `path`.
    pub fn close_file(&mut self, path: PathBuf) {
        self.file.source = Source::Closed(path);
    }

    /// Returns the memory that the table needs with no resident part.
    #[must_use]
    pub fn fixed_bytes(&self) -> u64 {
        (size_of::<Self>() + self.root.len()) as u64
    }

    /// Returns the memory that a part takes while it is resident.
    #[must_use]
    pub fn part_bytes(&self, part: Part) -> u64 {
        match part {
            Part::Filter => self.footer.filter.len() as u64,
            Part::Index => self.footer.leaves.len() as u64,
        }
    }

    /// Loads a part into memory, or frees it. Does nothing if it is in that state already.
    ///
    /// # Errors
    /// Those of the disk, and corruption. The part then stays in the file, and only the reads that
    /// need a corrupt leaf fail.
    pub fn set_resident(&self, part: Part, is_resident: bool) -> io::Result<()> {
        match part {
            Part::Filter => set(&self.filter, is_resident, || {
                filter::load(&self.file, &self.footer.filter)
            }),
            Part::Index => set(&self.leaves, is_resident, || self.load_leaves()),
        }
    }

    fn load_leaves(&self) -> io::Result<Vec<u8>> {
        let (root, mut leaves) = (self.root()?, Vec::new());
        self.file.read_raw(&self.footer.leaves, &mut leaves)?;
        for extent in (0..root.len()).map(|no| root.child(no)) {
            let block = self.leaf_in(&leaves, &extent);
            self.file.verify(extent.start, block)?;
        }
        Ok(leaves)
    }

    /// Returns a leaf with its checksum, or nothing if it lies outside their section.
    fn leaf_in<'a>(&self, leaves: &'a [u8], extent: &Extent) -> &'a [u8] {
        let start = extent.start.checked_sub(self.footer.leaves.start);
        let block = start.and_then(|start| leaves.get(start..start + extent.len()));
        block.unwrap_or_default()
    }

    pub(crate) fn root(&self) -> io::Result<Index<'_>> {
        Index::parse(&self.root)
    }

    /// Passes the contents of a leaf to `then`, from memory or through `buffer`.
    pub(crate) fn with_leaf<T>(
        &self,
        extent: &Extent,
        buffer: &mut Vec<u8>,
        then: impl FnOnce(&[u8]) -> T,
    ) -> io::Result<T> {
        if let Some(leaves) = &*self.leaves.read() {
            let block = self.leaf_in(leaves, extent);
            return Ok(then(&block[..block.len().saturating_sub(CHECKSUM_BYTES)]));
        }
        self.file.read(extent, buffer).map(then)
    }

    /// Returns the value of an entry, or `None` for a tombstone.
    pub(crate) fn value<'a>(&'a self, kind: u8, stored: &'a [u8]) -> Option<Value<'a>> {
        let no = kind.checked_sub(FIRST_DICTIONARY);
        let dictionary = no.and_then(|no| self.dictionaries.get(usize::from(no)));
        (kind != TOMBSTONE).then_some(Value { stored, dictionary })
    }

    pub(crate) fn check_kind(&self, kind: u8) -> io::Result<()> {
        if usize::from(kind) >= usize::from(FIRST_DICTIONARY) + self.dictionaries.len() {
            return Err(data::invalid_entry());
        }
        Ok(())
    }

    /// Locks the filter, so that a caller can probe those of several tables without a lock in
    /// between.
    #[inline]
    #[must_use]
    pub fn try_filter(&self) -> Option<ResidentFilter<'_>> {
        self.filter.try_read().map(ResidentFilter)
    }

    /// Returns the entry under `key`.
    ///
    /// # Errors
    /// Those of the disk, and corruption of a block that the read needs.
    pub fn get(&self, key: HashedKey<'_>) -> io::Result<Lookup> {
        let may_have = self
            .filter
            .read()
            .as_ref()
            .map(|filter| filter.contains_hash(key.hash));
        if may_have == Some(false) {
            return Ok(Lookup::Absent);
        }
        BUFFER.with_borrow_mut(|buffer| {
            let section = &self.footer.filter;
            if may_have.is_none() {
                match filter::probe_stored(&self.file, section, key.hash, buffer) {
                    Ok(false) => return Ok(Lookup::Absent),
                    Err(why) if why.kind() != io::ErrorKind::InvalidData => return Err(why),
                    // The data block also decides if the filter's page is corrupt.
                    _ => {}
                }
            }
            let found = self.find(key.bytes, buffer);
            if buffer.len() > BUFFER_BYTES_MAX {
                *buffer = Vec::new();
            }
            found
        })
    }

    fn find(&self, key: &[u8], buffer: &mut Vec<u8>) -> io::Result<Lookup> {
        let root = self.root()?;
        let extent = self.with_leaf(&root.child(root.find(key)), buffer, |contents| {
            // The CPU fetches all cache lines at once. The search would wait for one after another.
            let lines = contents.iter().step_by(CACHE_LINE_BYTES);
            std::hint::black_box(lines.fold(0, |sum, byte| sum ^ byte));
            Index::parse(contents).map(|leaf| leaf.child(leaf.find(key)))
        })??;
        let block = self.file.read(&extent, buffer)?;
        let Some(data::Entry { kind, value, .. }) = data::find(block, key)? else {
            return Ok(Lookup::Absent);
        };
        self.check_kind(kind)?;
        if kind == PLAIN && value.len() > BUFFER_BYTES_MAX {
            let buffer = Bytes::from(std::mem::take(buffer));
            return Ok(Lookup::Value(buffer.slice(value)));
        }
        let value = self.value(kind, &block[value]).map(Value::decode);
        Ok(value.transpose()?.map(Bytes::from).into())
    }

    /// Reads the whole file, and checks every block.
    ///
    /// # Errors
    /// Those of the disk, and corruption.
    pub fn verify(&self) -> io::Result<()> {
        filter::load(&self.file, &self.footer.filter)?;
        self.load_leaves()?;
        let mut cursor = Cursor::new(self, Bytes::new(), None, false);
        while cursor.advance()? {}
        Ok(())
    }
}

fn set<T>(
    slot: &RwLock<Option<T>>,
    is_resident: bool,
    load: impl FnOnce() -> io::Result<T>,
) -> io::Result<()> {
    if slot.read().is_some() != is_resident {
        let new = is_resident.then(load).transpose()?;
        let _freed_without_the_lock = std::mem::replace(&mut *slot.write(), new);
    }
    Ok(())
}

/// Reads a table's list of dictionaries. Corruption in it must not keep the table from opening.
///
/// Returns the dictionaries of the block at `extent`. Sets `fault` if that block is corrupt.
pub(crate) fn read_dictionaries(
    file: &BlockFile,
    extent: &Extent,
    compression: &Compression,
    fault: &mut Option<io::Error>,
) -> io::Result<Vec<Arc<Dictionary>>> {
    let mut block = Vec::new();
    file.read_raw(extent, &mut block)?;
    let list = ..block.len().saturating_sub(CHECKSUM_BYTES);
    if let Err(why) = file.verify(extent.start, &block) {
        *fault = Some(why);
        let suspects = headers_first(entries(&block));
        if !file.correct(extent.start, &mut block, suspects) {
            return suspect_dictionaries(&block[list]);
        }
    }
    intact_dictionaries(&block[list], compression)
}

/// Divides a block by the lengths in it. The entries up to the first corrupt length start at their
/// true positions, and so does the one with that length.
fn entries(block: &[u8]) -> Vec<Extent> {
    let (mut entries, mut rest, mut start) = (Vec::new(), block, 0);
    while entries.len() < DICTIONARIES_MAX && take_dictionary(&mut rest).is_some() {
        let end = block.len() - rest.len();
        entries.push(start..end);
        start = end;
    }
    entries.push(start..block.len());
    entries
}

/// Iterates over the first byte of each entry, then the second of each, and so on. That is the order
/// of their importance: a length locates all later dictionaries, the header after it serves all
/// values of its dictionary, and any other byte serves only the values that copy it.
fn headers_first(entries: Vec<Extent>) -> impl Iterator<Item = usize> {
    let mut queue = VecDeque::from(entries);
    std::iter::from_fn(move || {
        loop {
            let mut entry = queue.pop_front()?;
            if let Some(position) = entry.next() {
                queue.push_back(entry);
                return Some(position);
            }
        }
    })
}

fn take_dictionary<'a>(list: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = list.try_get_u32_le().ok()?;
    list.split_off(..length as usize)
}

fn intact_dictionaries(
    mut list: &[u8],
    compression: &Compression,
) -> io::Result<Vec<Arc<Dictionary>>> {
    let mut dictionaries = Vec::new();
    while !list.is_empty() {
        let bytes = take_dictionary(&mut list).filter(|_| dictionaries.len() < DICTIONARIES_MAX);
        let bytes = bytes.ok_or_else(|| corrupt("the list of dictionaries is invalid"))?;
        dictionaries.push(compression.dictionary(bytes)?);
    }
    Ok(dictionaries)
}

/// Returns the dictionaries of a corrupt list. A value copies only a few pieces of its dictionary,
/// so most values still decode. An empty dictionary stands in for each unusable or missing one.
fn suspect_dictionaries(mut list: &[u8]) -> io::Result<Vec<Arc<Dictionary>>> {
    let empty = Arc::new(Dictionary::new(&[], true)?);
    let found = std::iter::from_fn(|| take_dictionary(&mut list));
    let usable = found
        .map(|bytes| Dictionary::new(bytes, true).map_or_else(|_| Arc::clone(&empty), Arc::new));
    let mut dictionaries: Vec<_> = usable.take(DICTIONARIES_MAX).collect();
    dictionaries.resize(DICTIONARIES_MAX, empty);
    Ok(dictionaries)
}
