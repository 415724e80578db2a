//! The progress of a transaction whose collections change while it reads their elements.
//!
//! A writer takes its turn, as after a conflict. A reader *pins* the headers instead: the listener
//! takes a turn on them in its own name, because a user's turn holds only keys that the user may
//! write. A pin delivers no rows, and no result depends on it.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Claim, Contender, KeyRange, Turn};
use tokio::time::Instant;

use super::{GRACE, Transaction};
use crate::collection::successor;
use crate::transaction::Unit;

/// Torn reads from which a reader pins. One more try is much cheaper, and mostly enough.
const TEARS_OF_READERS: u32 = 3;
/// The time after which it pins sooner, because further tries are no longer cheap.
const SHORT_READ_MAX: Duration = Duration::from_millis(20);
/// Torn reads for each of which a writer pins once. It may be the script of a user who only reads.
const TEARS_OF_WRITERS: u32 = 3;

/// The torn reads of one transaction.
pub(super) struct Tears {
    count: u32,
    /// The headers that have changed. The user has read each of them.
    keys: BTreeSet<Bytes>,
    contender: Contender,
    pin: Option<Turn>,
}

impl Transaction<'_> {
    /// Prepares the next attempt, after the header `key` has changed during a read of its elements.
    pub(super) async fn on_torn(&mut self, key: Bytes) {
        self.loader.clear();
        self.contention.release_turn();
        self.unpin();
        let (work, since) = (self.contention.work(), self.limit.since);
        let tears = self.tears.get_or_insert_with(|| {
            Box::new(Tears {
                count: 0,
                keys: BTreeSet::new(),
                contender: Contender::new(since).no_wait(),
                pin: None,
            })
        });
        tears.count += 1;
        tears.keys.insert(key);
        if self.units[..self.count].iter().all(Unit::is_read) {
            if tears.count < TEARS_OF_READERS && work < SHORT_READ_MAX {
                return;
            }
        } else if !tears.count.is_multiple_of(TEARS_OF_WRITERS) {
            let claim = Claim {
                writes: tears.keys.clone(),
                reads: tears.keys.clone(),
                ranges: Vec::new(),
            };
            self.contention.on_batch_failed(claim, work);
            return self.contention.on_conflict();
        }
        // The grant of a range waits until the earlier writes are committed.
        let range = |key: &Bytes| KeyRange {
            start: key.clone(),
            end: Some(successor(key)),
        };
        let claim = Claim {
            ranges: tears.keys.iter().map(range).collect(),
            ..Claim::default()
        };
        if let Ok(listener) = self.executor.resources.internal.client().await {
            let deadline = self.limit.deadline().max(Instant::now() + GRACE);
            tears.pin = tears
                .contender
                .take_turn(listener, &claim, work, deadline)
                .await;
        }
        self.contention.restart_work();
    }

    pub(super) fn is_pinned(&self) -> bool {
        self.tears.as_ref().is_some_and(|tears| tears.pin.is_some())
    }

    pub(super) fn unpin(&mut self) {
        if let Some(tears) = &mut self.tears {
            tears.pin = None;
        }
    }
}
