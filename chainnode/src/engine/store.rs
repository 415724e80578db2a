//! What an engine must give: two ordered spaces of bytes, changed by atomic commits and read through views.
//!
//! A store knows nothing of rows, sessions or shards; [`super::store_engine`] does.

use std::num::NonZeroU32;
use std::ops::{ControlFlow, Range};

use bytes::{Bytes, BytesMut};
use catena_proto::ids::Seq;

use super::{CompactionProgress, DiskUsage, EngineError, StoredRow, meta, rows};

/// Longest key a store takes; the limit of `lsm-tree` less two bytes of prefixes, far above any key of ours.
const STORE_KEY_BYTES_MAX: usize = u16::MAX as usize - 2;
/// Keys that one commit of a range removal deletes: at most 4 MiB, and a pause that no reader notices.
const REMOVAL_STEP_KEYS: usize = 1024;

/// One of a store's two key spaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    /// The users' rows under their own keys (DESIGN §3.7).
    Rows,
    /// Progress and sessions of the shards, and what the engine notes for itself.
    Meta,
}

impl Space {
    /// What lies at or behind `key` is damaged: it can be repaired from a fellow.
    pub(super) fn corrupt(self, key: &[u8]) -> EngineError {
        match self {
            Self::Rows => rows::corrupt(key),
            Self::Meta => meta::corrupt(key),
        }
    }
}

/// A contiguous part of a key space.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span<'a> {
    /// Its first key.
    pub(super) start: &'a [u8],
    /// The first key beyond it; `None` is the end of the space.
    pub(super) end: Option<&'a [u8]>,
}

impl Span<'_> {
    /// Every key.
    pub(super) const ALL: Self = Self {
        start: &[],
        end: None,
    };

    /// Whether no key can lie in it. Some stores panic on bounds in the wrong order, so they are never asked.
    pub(super) fn is_empty(&self) -> bool {
        self.end.is_some_and(|end| end <= self.start)
    }
}

/// One write of a commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change<'a> {
    /// Where.
    pub(super) space: Space,
    /// The key; never empty.
    pub(super) key: &'a [u8],
    /// The new bytes, or `None` to remove the key.
    pub(super) value: Option<&'a [u8]>,
}

/// Where a change lies in the bytes of its commit: the key, and the value right behind it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    start: u32,
    key_end: u32,
    /// `None` if the key is removed.
    end: Option<NonZeroU32>,
}

impl Extent {
    pub(super) const fn key(self) -> Range<usize> {
        self.start as usize..self.key_end as usize
    }

    pub(super) fn value(self) -> Option<Range<usize>> {
        Some(self.key_end as usize..self.end?.get() as usize)
    }
}

/// Receives the keys and values of a walk, until it breaks or fails.
pub(super) type Visit<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, EngineError>;

/// What reads a store at one moment.
pub(super) trait Reads {
    /// The bytes under `key`.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Hands the keys of `span` in order (descending if `reverse`) to `visit`, until it breaks or fails.
    fn walk(
        &self,
        space: Space,
        span: Span<'_>,
        reverse: bool,
        visit: Visit<'_>,
    ) -> Result<(), EngineError>;

    /// Like [`Reads::walk`], but stops at the last of `tombstones_max` tombstones and returns its
    /// key; the next step starts after that key. The default suits a store without tombstones.
    fn walk_step(
        &self,
        space: Space,
        span: Span<'_>,
        reverse: bool,
        _tombstones_max: usize,
        visit: Visit<'_>,
    ) -> Result<Option<Bytes>, EngineError> {
        self.walk(space, span, reverse, visit).map(|()| None)
    }
}

/// Two ordered spaces of bytes.
pub(super) trait Store: Send + Sync {
    /// An atomic view of both spaces.
    type Snapshot<'a>: Reads + Send
    where
        Self: 'a;

    /// The engine's name.
    fn name(&self) -> &'static str;

    /// A row's newest bytes; the fast path of point reads.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// [`Store::get`] if memory has the result, else `None`. It never waits for the disk, or for a
    /// lock that is held across disk I/O.
    fn get_buffered(&self, _space: Space, _key: &[u8]) -> Option<Option<Bytes>> {
        None
    }

    /// An atomic view; it holds every commit that has returned.
    fn snapshot(&self) -> Self::Snapshot<'_>;

    /// Writes all changes at once; also at once for a crash. Commits exclude each other: the caller sees to that.
    fn commit(&self, changes: ChangeList) -> Result<(), EngineError>;

    /// Removes all keys of the ranges. A crash may keep any part of the removal, but only with
    /// all earlier commits. No commit may run at the same time.
    fn remove_ranges(&self, ranges: &[(Space, Span<'_>)]) -> Result<(), EngineError>
    where
        Self: Sized,
    {
        for &(space, span) in ranges {
            let mut start = Some(Bytes::copy_from_slice(span.start));
            while let Some(from) = start.take() {
                let (mut changes, mut count) = (ChangeList::default(), 0);
                let rest = Span {
                    start: &from,
                    ..span
                };
                self.snapshot().walk(space, rest, false, &mut |key, _| {
                    if count == REMOVAL_STEP_KEYS {
                        start = Some(key);
                        return Ok(ControlFlow::Break(()));
                    }
                    changes.raw(space, &key, None);
                    count += 1;
                    Ok(ControlFlow::Continue(()))
                })?;
                if count > 0 {
                    changes.commit_to(self)?;
                }
            }
        }
        Ok(())
    }

    /// Makes all earlier commits durable. Nobody commits meanwhile.
    fn flush(&self) -> Result<(), EngineError>;

    /// See [`super::Engine::disk_usage`].
    fn disk_usage(&self) -> DiskUsage {
        DiskUsage::default()
    }

    /// See [`super::Engine::compact`]. Commits and flushes may run at the same time.
    fn compact(
        &self,
        _report: &mut dyn FnMut(CompactionProgress) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        Ok(())
    }
}

/// The changes of one commit, encoded into one piece of memory.
///
/// The copies are on purpose: a batch's keys and values are slices of frames
/// from the network, which an engine must not keep alive for the sake of a key.
#[derive(Default)]
pub(super) struct ChangeList {
    buf: BytesMut,
    changes: Vec<(Space, Extent)>,
}

impl ChangeList {
    /// A list with room for `changes` changes of `bytes` bytes together; both may be exceeded.
    pub(super) fn with_capacity(changes: usize, bytes: usize) -> Self {
        Self {
            buf: BytesMut::with_capacity(bytes),
            changes: Vec::with_capacity(changes),
        }
    }

    /// Sets or removes a user's row.
    pub(super) fn row(&mut self, key: &[u8], row: Option<&StoredRow>) {
        self.add(Space::Rows, key, row, |buf, row| {
            rows::put_row(buf, key, row)
        });
    }

    /// Puts what is no row in the place of one. It is too short ever to be taken for one.
    pub(super) fn unknown(&mut self, key: &[u8], seq: Seq) {
        self.raw(Space::Rows, key, Some(&seq.get().to_le_bytes()));
    }

    /// Sets or removes an entry of the second space; the checksum is added here.
    pub(super) fn meta(&mut self, key: &[u8], payload: Option<&[u8]>) {
        self.add(Space::Meta, key, payload, |buf, payload| {
            meta::put_entry(buf, key, payload)
        });
    }

    /// Sets or removes a key, whatever its bytes mean.
    pub(super) fn raw(&mut self, space: Space, key: &[u8], value: Option<&[u8]>) {
        self.add(space, key, value, BytesMut::extend_from_slice);
    }

    fn add<V>(
        &mut self,
        space: Space,
        key: &[u8],
        value: Option<V>,
        put: impl FnOnce(&mut BytesMut, V),
    ) {
        // A list that is too long for these numbers is never committed.
        let start = self.buf.len() as u32;
        self.buf.extend_from_slice(key);
        let key_end = self.buf.len() as u32;
        let end = value.and_then(|value| {
            put(&mut self.buf, value);
            NonZeroU32::new(self.buf.len() as u32)
        });
        self.changes.push((
            space,
            Extent {
                start,
                key_end,
                end,
            },
        ));
    }

    /// The changes, in the order in which they were added.
    pub(super) fn iter(&self) -> impl Iterator<Item = Change<'_>> {
        self.changes.iter().map(|&(space, extent)| Change {
            space,
            key: &self.buf[extent.key()],
            value: extent.value().map(|value| &self.buf[value]),
        })
    }

    /// The bytes, and where each change lies in them.
    pub(super) fn into_parts(self) -> (Bytes, Vec<(Space, Extent)>) {
        (self.buf.freeze(), self.changes)
    }

    /// Hands the list to the store.
    ///
    /// # Errors
    /// A key or a list that no store takes; the edges refuse such a key long before, and engines would panic on it.
    pub(super) fn commit_to(self, store: &impl Store) -> Result<(), EngineError> {
        let mut keys = self.changes.iter().map(|(_, extent)| extent.key().len());
        let why = if u32::try_from(self.buf.len()).is_err() {
            format!("{} bytes at once", self.buf.len())
        } else if let Some(bytes) = keys.find(|bytes| !(1..=STORE_KEY_BYTES_MAX).contains(bytes)) {
            format!("a key of {bytes} bytes")
        } else {
            return store.commit(self);
        };
        Err(EngineError::Failed {
            engine: store.name(),
            what: "write",
            why,
        })
    }
}

impl<'a> FromIterator<Change<'a>> for ChangeList {
    fn from_iter<I: IntoIterator<Item = Change<'a>>>(changes: I) -> Self {
        let mut list = Self::default();
        for Change { space, key, value } in changes {
            list.raw(space, key, value);
        }
        list
    }
}
