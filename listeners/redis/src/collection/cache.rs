//! The views of the large collections that a listener has used last.
//!
//! All users share them: only one who has read a header knows its revision, and a grant that covers
//! a key covers its elements. An entry is never wrong, because it serves only its own revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use super::plan::Succession;
use super::view::SHARED_BYTES_MAX;
use super::{Revision, View};

/// Memory for all views, as they count it.
const BYTES_MAX: usize = 8 << 20;
/// The memory of a view without facts: the first nodes of its maps.
const VIEW_OVERHEAD_BYTES: usize = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<Bytes, Entry>,
    /// The keys by the serial numbers of their entries. The oldest is evicted first.
    order: BTreeMap<u64, Bytes>,
    serial: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    view: View,
    serial: u64,
    bytes: usize,
}

impl State {
    fn remove(&mut self, key: &[u8]) -> Option<View> {
        let entry = self.entries.remove(key)?;
        self.order.remove(&entry.serial);
        self.bytes -= entry.bytes;
        Some(entry.view)
    }
}

impl Cache {
    pub(crate) fn get(&self, revision: &Revision) -> Option<View> {
        let state = self.0.lock();
        let view = &state.entries.get(&revision.key)?.view;
        (view.revision == *revision).then(|| view.clone())
    }

    /// Makes `view` the entry of its key. If it is too large, the key starts again without one.
    pub(crate) fn insert(&self, view: View) {
        let (key, view_bytes) = (view.revision.key.clone(), view.bytes());
        // These are freed after the lock is released.
        let mut evicted = Vec::new();
        let mut state = self.0.lock();
        evicted.push(state.remove(&key));
        if view_bytes > SHARED_BYTES_MAX {
            return;
        }
        let (serial, bytes) = (
            state.serial + 1,
            view_bytes + key.len() + VIEW_OVERHEAD_BYTES,
        );
        (state.serial, state.bytes) = (serial, state.bytes + bytes);
        state.order.insert(serial, key.clone());
        state.entries.insert(
            key,
            Entry {
                view,
                serial,
                bytes,
            },
        );
        while state.bytes > BYTES_MAX
            && let Some((_, oldest)) = state.order.pop_first()
        {
            evicted.push(state.remove(&oldest));
        }
    }

    /// Carries a view over a commit of this listener.
    pub(crate) fn advance(
        &self,
        Succession {
            base,
            revision,
            parts,
        }: Succession,
    ) {
        let cached = self.0.lock().remove(&revision.key);
        let old = cached.filter(|view| Some(&view.revision) == base.as_ref());
        let old = old.unwrap_or_else(|| View::new(revision.clone()));
        self.insert(old.advance(revision, &parts));
    }
}

#[cfg(test)]
mod tests {
    use catena_composite::Generation;

    use super::*;

    #[test]
    fn the_cache_is_bounded_and_serves_only_the_same_revision() {
        let revision = |key: usize, tag| Revision {
            key: key.to_string().into(),
            generation: Generation(1),
            tag,
        };
        let (cache, last) = (Cache::default(), BYTES_MAX / VIEW_OVERHEAD_BYTES);
        (0..=last).for_each(|key| cache.insert(View::new(revision(key, 7))));
        let has = |key, tag| cache.get(&revision(key, tag)).is_some();
        assert!(has(last, 7) && !has(last, 8) && !has(0, 7));
    }
}
