//! Replays frames into the index and attributes corruption to shards.
//!
//! A hole is a region that was durable and is now unreadable. If the frame's header is intact, it
//! names the shard and what was lost. Otherwise every shard is suspect until the number of its next
//! frame proves that none of its frames were in the hole.
//!
//! A shard whose first frame comes after a hole may have begun inside it. An earlier recovery may
//! also have found it intact, using frames that have been trimmed since; a `Settled` frame then
//! follows.
//!
//! The readable log of a shard that lost records ends before the loss, whatever follows, because a
//! truncation may be among the lost frames. Recovery records this in a `Loss` frame before any
//! other append, so later recoveries reach the same result. Each of them reports the loss until the
//! replica has written metadata that marks it as unsynced.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::ids::ShardId;

use crate::frame::{Header, Kind, Position};
use crate::index::Index;

/// The certainty that data was lost, in increasing order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lost {
    No,
    /// A later frame may prove that nothing was lost.
    Maybe,
    /// The shard first appears after a hole, so it may have begun there. Only the recorded result
    /// of an earlier recovery can prove it intact.
    Unproven,
    /// Lost, and already reported by an earlier recovery.
    Reported,
    Yes,
}

/// The possible or certain loss of a shard's records and metadata.
#[derive(Clone, Debug)]
pub(crate) struct SuspectedLoss {
    pub(crate) what: String,
    records: Lost,
    meta: Lost,
}

impl SuspectedLoss {
    /// Returns true if a `Loss` frame already records this loss and the shard's end.
    pub(crate) fn is_recorded(&self) -> bool {
        self.records == Lost::No && self.meta == Lost::Reported
    }

    fn clear(&mut self, what: Lost) {
        for lost in [&mut self.records, &mut self.meta] {
            if *lost == what {
                *lost = Lost::No;
            }
        }
    }
}

/// The state of all shards after the frames replayed so far.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub(crate) index: Index,
    pub(crate) suspects: BTreeMap<ShardId, SuspectedLoss>,
    /// The oldest existing segment. Earlier data was trimmed, not lost.
    oldest: u32,
    /// The latest hole that names no shard. Shards that first appear later may have begun in it.
    hole: Option<String>,
    /// The position at which a trim began to copy a shard's log forward, and the number of copied
    /// frames still expected; `None` outside such a copy.
    copy: Option<(Position, u32)>,
}

impl Replay {
    pub(crate) fn new(oldest: u32) -> Self {
        Self {
            oldest,
            ..Self::default()
        }
    }

    /// Returns the position of an incomplete copy of a shard's log, made by a trim. The copy was
    /// never synced, so the log ends there.
    pub(crate) fn unfinished_copy(&self) -> Option<Position> {
        self.copy.map(|(at, _)| at)
    }

    /// Replays an intact frame.
    pub(crate) fn apply(&mut self, header: &Header, payload: &[u8], at: Position) {
        self.copy = match (header.kind, self.copy) {
            (Kind::Reset { copied, .. }, _) if copied > 0 => Some((at, copied)),
            (_, Some((at, left))) if left > 1 => Some((at, left - 1)),
            _ => None,
        };
        if header.kind == Kind::Settled {
            self.settle();
        }
        if header.kind.is_internal() {
            return;
        }
        self.check_frame_no(header);
        let shard = header.shard;
        let index = self.index.entry(shard).or_default();
        let records = self.suspects.get(&shard).map_or(Lost::No, |d| d.records);
        let (generation, bytes) = (header.generation, header.frame_bytes());
        let before = index.generation;
        index.raise_generation(generation);
        if let Kind::Loss { end, intact_to, .. } = header.kind
            && intact_to.segment >= self.oldest
            && !(index.truncate_to_frame(intact_to) && index.end() >= end)
        {
            // An earlier recovery found these records intact. They are neither trimmed nor present,
            // so they have been lost since.
            self.suspect(
                shard,
                "records before earlier corruption are missing",
                Lost::Yes,
                Lost::Yes,
            );
            return;
        }
        match header.kind {
            // Records after a loss are ignored.
            Kind::Group { .. } if records == Lost::Yes => {}
            Kind::Group { first, last, .. }
                if index.anchored && (first != index.end().next() || generation != before) =>
            {
                let what = format!("records {first}..={last} do not follow {}", index.end());
                self.suspect(shard, &what, Lost::Yes, Lost::Yes);
            }
            // The record that the truncation refers to may be lost.
            Kind::Cut { after }
                if records == Lost::Yes && (!index.anchored || after > index.end()) => {}
            kind => index.apply(kind, generation, at, bytes),
        }
        match header.kind {
            Kind::Reset { .. } => self.clear(shard, |suspect| suspect.records = Lost::No),
            Kind::Meta => {
                if let Some(index) = self.index.get_mut(&shard) {
                    index.meta = Some(Bytes::copy_from_slice(payload));
                }
                self.clear(shard, |suspect| suspect.meta = Lost::No);
            }
            Kind::Loss { .. } => {
                self.suspect(
                    shard,
                    "corruption found by an earlier recovery",
                    Lost::No,
                    Lost::Reported,
                );
                self.clear(shard, |suspect| {
                    suspect.records = Lost::No;
                    suspect.meta = Lost::Reported;
                });
            }
            _ => {}
        }
    }

    /// Replays a frame with a valid header and a corrupt payload.
    pub(crate) fn apply_corrupt(&mut self, header: &Header, what: &str) {
        // The frame was durable, so any copy-forward that it belongs to was complete.
        self.copy = None;
        self.seal();
        self.check_frame_no(header);
        if let Some(index) = self.index.get_mut(&header.shard) {
            index.raise_generation(header.generation);
        }
        match header.kind {
            Kind::Meta => self.suspect(header.shard, what, Lost::No, Lost::Yes),
            _ => self.suspect(header.shard, what, Lost::Yes, Lost::No),
        }
    }

    /// Records an unreadable region, which makes every known shard suspect.
    pub(crate) fn hole(&mut self, what: String) {
        self.copy = None;
        self.seal();
        let shards: Vec<ShardId> = self.index.keys().copied().collect();
        for shard in shards {
            self.suspect(shard, &what, Lost::Maybe, Lost::Maybe);
        }
        self.hole = Some(what);
    }

    /// Closes all extents. Reads walk an extent frame by frame, so none may span a hole.
    fn seal(&mut self) {
        for index in self.index.values_mut() {
            index.seal();
        }
    }

    /// Checks the shard's frame numbers: a gap proves a loss, and no gap disproves one.
    fn check_frame_no(&mut self, header: &Header) {
        let shard = header.shard;
        let before = self.index.get(&shard).map(|index| index.frame_no);
        self.index.entry(shard).or_default().frame_no = header.frame_no;
        match before {
            Some(frame_no) if header.frame_no == frame_no.wrapping_add(1) => {
                self.clear(shard, |suspect| suspect.clear(Lost::Maybe));
            }
            Some(frame_no) => {
                let what = self.hole.clone().unwrap_or_else(|| {
                    format!(
                        "the shard's frames between numbers {frame_no} and {} are missing",
                        header.frame_no
                    )
                });
                self.suspect(shard, &what, Lost::Yes, Lost::Yes);
            }
            // Earlier frames of the shard were trimmed, or lay in a hole.
            None => {
                if let Some(what) = self.hole.clone().filter(|_| header.frame_no != 1) {
                    self.suspect(shard, &what, Lost::Unproven, Lost::Unproven);
                }
            }
        }
    }

    /// Applies a `Settled` frame: an earlier recovery has attributed all holes so far.
    fn settle(&mut self) {
        self.hole = None;
        let shards: Vec<ShardId> = self.suspects.keys().copied().collect();
        for shard in shards {
            self.clear(shard, |suspect| suspect.clear(Lost::Unproven));
        }
    }

    /// Ends the replay. Shards that no frame has proven intact count as corrupt. Returns the latest
    /// hole that no earlier recovery has attributed.
    pub(crate) fn close(&mut self) -> Option<String> {
        for (shard, suspect) in &self.suspects {
            if let Some(index) = self.index.get_mut(shard)
                && suspect.records == Lost::Unproven
            {
                index.forget_records();
            }
        }
        self.hole.clone()
    }

    fn suspect(&mut self, shard: ShardId, what: &str, records: Lost, meta: Lost) {
        let suspect = self.suspects.entry(shard).or_insert_with(|| SuspectedLoss {
            what: what.to_owned(),
            records: Lost::No,
            meta: Lost::No,
        });
        suspect.records = suspect.records.max(records);
        suspect.meta = suspect.meta.max(meta);
    }

    fn clear(&mut self, shard: ShardId, change: impl FnOnce(&mut SuspectedLoss)) {
        if let Some(suspect) = self.suspects.get_mut(&shard) {
            change(suspect);
            if suspect.records == Lost::No && suspect.meta == Lost::No {
                self.suspects.remove(&shard);
            }
        }
    }
}
