//! The stages of a replica's deletion (rule M5). `deletion` decides when each step is due.
//!
//! ```text
//! None ─record─▶ Recorded ─wipe─▶ Done ─flush_wipe─▶ Flushing
//!                                  ▲                    │
//!                                  └─────on_flushed─────┘
//! ```
//!
//! New data ends a deletion at any stage.

use catena_proto::ids::Seq;

use crate::replica::log::engine_state::EngineState;
use crate::replica::log::meta::Descent;
use crate::replica::log::meta_writes::MetaWrites;
use crate::replica::{Apply, Outputs, Recovered, StateProgress};

/// The chunk number reserved for the empty chunk that makes the engine flush a wipe. No state
/// transfer has this many chunks.
pub(in crate::replica) const FLUSH_CHUNK_NO: u64 = u64::MAX;

/// Progress of a deletion.
#[derive(Clone, Debug)]
pub(in crate::replica) struct Deletion(Stage);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No deletion was ordered, or the replica has received new data since.
    None,
    /// The replica waits for the record in its metadata to become durable.
    Recorded,
    /// The log reset and the engine wipe have been requested.
    Done,
    /// The replica waits for the wipe to become durable, because a recovery chose it or because it
    /// is an orphan whose keys another replica is about to write.
    Flushing,
}

impl Deletion {
    /// Returns the progress of a deletion at a start. A crash may have left any part of the data.
    pub(in crate::replica) fn at_start(recovered: &Recovered, is_orphan: bool) -> Self {
        let meta = recovered.meta.as_ref();
        if meta.is_none_or(|meta| meta.descent() != Descent::Deleted) {
            return Self(Stage::None);
        }
        // Once an orphan's wipe is durable, its keys may hold the rows of another replica.
        let is_empty = recovered.state == StateProgress::default()
            && (is_orphan || (recovered.log_end == Seq::ZERO && recovered.damage.is_none()));
        Self(if is_empty {
            Stage::Done
        } else {
            Stage::Recorded
        })
    }

    /// Returns true from the record of a deletion until the replica receives new data.
    pub(in crate::replica) fn has_begun(&self) -> bool {
        self.0 != Stage::None
    }

    pub(in crate::replica) fn awaits_wipe(&self) -> bool {
        self.0 == Stage::Recorded
    }

    pub(in crate::replica) fn is_done(&self) -> bool {
        self.0 == Stage::Done
    }

    /// Stops the use of the state, and records the deletion in the metadata.
    pub(super) fn record(
        &mut self,
        state: &mut EngineState,
        meta: &mut MetaWrites,
        out: &mut Outputs,
    ) {
        self.0 = Stage::Recorded;
        state.invalidate();
        meta.change(out, |meta| {
            meta.synced_for = None;
            meta.set_descent(Descent::Deleted);
            meta.inherited = Seq::ZERO;
            // The log that these forks and this merge refer to is about to be reset.
            meta.forks.clear();
            meta.merged = None;
        });
    }

    /// Asks the engine to wipe the state.
    pub(super) fn wipe(&mut self, out: &mut Outputs) {
        assert!(self.has_begun(), "M5: a wipe is recorded first");
        self.0 = Stage::Done;
        out.apply.push(Apply::Wipe);
    }

    /// Asks the engine to flush the wipe, by an empty chunk.
    pub(super) fn flush_wipe(&mut self, out: &mut Outputs) {
        assert!(self.is_done(), "M5: the flush follows the wipe");
        self.0 = Stage::Flushing;
        out.apply.push(Apply::Page {
            rows: Vec::new(),
            packed: None,
            damaged: Vec::new(),
            sessions: None,
            transactions: Vec::new(),
            dependencies: Vec::new(),
            progress: Box::default(),
            page_no: FLUSH_CHUNK_NO,
        });
    }

    /// Records the engine's flush. Returns false if new data has ended the deletion meanwhile.
    pub(super) fn on_flushed(&mut self) -> bool {
        let is_awaited = self.0 == Stage::Flushing;
        if is_awaited {
            self.0 = Stage::Done;
        }
        is_awaited
    }

    /// Ends the deletion, because a state transfer, a fork, a merge or a recovery supersedes it.
    pub(in crate::replica) const fn end(&mut self) {
        self.0 = Stage::None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "M5: a wipe is recorded first")]
    fn no_wipe_without_a_record() {
        Deletion(Stage::None).wipe(&mut Outputs::default());
    }

    #[test]
    #[should_panic(expected = "M5: the flush follows the wipe")]
    fn no_flush_before_the_wipe() {
        Deletion(Stage::Recorded).flush_wipe(&mut Outputs::default());
    }
}
