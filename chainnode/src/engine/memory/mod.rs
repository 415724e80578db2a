//! The in-memory store, for tests and for nodes that rely on their peers for durability.
//!
//! Its contents are lost when the process ends. The replica then recovers as after any other loss
//! of its state.

mod versions;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use self::versions::{CommitNo, OpenViews, VersionedMap};
use super::EngineError;
use super::row_sample::RowSample;
use super::store::{ChangeList, Reads, Space, Span, Store};

/// A store that keeps both key spaces in multi-version maps.
#[derive(Debug, Default)]
pub(super) struct MemoryStore {
    state: RwLock<State>,
    /// Number of open views at each commit. Lock order: `state`, then `views`.
    views: Mutex<BTreeMap<CommitNo, usize>>,
    sample: RowSample,
}

#[derive(Debug, Default)]
struct State {
    rows: VersionedMap,
    meta: VersionedMap,
    no: CommitNo,
}

impl State {
    fn space(&self, space: Space) -> &VersionedMap {
        match space {
            Space::Rows => &self.rows,
            Space::Meta => &self.meta,
        }
    }
}

impl Store for MemoryStore {
    type Snapshot<'a> = MemorySnapshot<'a>;

    fn name(&self) -> &'static str {
        "memory"
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.state.read().space(space).newest(key).cloned())
    }

    fn get_buffered(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        self.get(space, key).ok()
    }

    fn snapshot(&self) -> MemorySnapshot<'_> {
        let state = self.state.read();
        let no = state.no;
        // Registered under the state lock, so that no commit can miss this view.
        *self.views.lock().entry(no).or_default() += 1;
        MemorySnapshot { store: self, no }
    }

    fn commit(&self, changes: ChangeList) -> Result<(), EngineError> {
        self.sample.observe(&changes);
        let mut state = self.state.write();
        let open = {
            let views = self.views.lock();
            let ends = views.first_key_value().zip(views.last_key_value());
            ends.map(|((oldest, _), (newest, _))| OpenViews {
                oldest: *oldest,
                newest: *newest,
            })
        };
        state.no += 1;
        let no = state.no;
        state.rows.prune(open);
        state.meta.prune(open);
        for change in changes.iter() {
            // Copy each value, since a slice would keep its whole batch in memory.
            let value = change.value.map(Bytes::copy_from_slice);
            let space = match change.space {
                Space::Rows => &mut state.rows,
                Space::Meta => &mut state.meta,
            };
            space.set(change.key, value, no, open);
        }
        Ok(())
    }

    fn row_sample(&self) -> Option<&RowSample> {
        Some(&self.sample)
    }

    fn flush(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// A snapshot of the store.
pub(super) struct MemorySnapshot<'a> {
    store: &'a MemoryStore,
    no: CommitNo,
}

impl Reads for MemorySnapshot<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self
            .store
            .state
            .read()
            .space(space)
            .at(key, self.no)
            .cloned())
    }

    fn walk(
        &self,
        space: Space,
        span: Span<'_>,
        reverse: bool,
        visit: &mut dyn FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, EngineError>,
    ) -> Result<(), EngineError> {
        if span.is_empty() {
            return Ok(());
        }
        let state = self.store.state.read();
        let mut found = state.space(space).range(span, self.no);
        while let Some((key, value)) = if reverse {
            found.next_back()
        } else {
            found.next()
        } {
            if visit(key.clone(), value.clone())?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Drop for MemorySnapshot<'_> {
    fn drop(&mut self) {
        let mut views = self.store.views.lock();
        if let Some(count) = views.get_mut(&self.no) {
            *count -= 1;
            if *count == 0 {
                views.remove(&self.no);
            }
        }
    }
}
