//! Staged state transfers: a node keeps its old rows until it has all new ones (rule F5).
//!
//! An ordinary transfer wipes the receiver's rows first. While a chain is below its floor, those may
//! be the only second copy of its acknowledged writes. The receiver therefore writes the chunks to a
//! file, the *staged copy*, and then *installs* that copy, for which it needs no peer. This module
//! tracks the file, and `handlers` decides when each step is due.

mod handlers;
#[cfg(test)]
mod tests;

use std::time::Duration;

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, Origin, Seq};
use catena_proto::message::StatePage;
use catena_proto::time::Mono;

use super::{Apply, Outputs, TransferCursor};

/// The pause after a copy could not be written. Each attempt may fill the disk for a moment,
/// and the masters need this long without progress to try another node.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The description of a staged copy, which is the state of a shard at one position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedCopy {
    /// The config under which it was received.
    pub(crate) chain: ChainConfig,
    /// The last record that its rows reflect.
    pub(crate) applied: Seq,
    /// The origin of that record.
    pub(crate) origin: Origin,
}

impl StagedCopy {
    /// Returns the description of the copy to which `chunk` belongs.
    pub(crate) const fn new(chain: ChainConfig, chunk: &StatePage) -> Self {
        Self {
            chain,
            applied: chunk.applied,
            origin: chunk.applied_origin,
        }
    }
}

/// An operation on a replica's staged copy. Each gets one [`StagingResult`], and never waits for
/// disk space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StagingOp {
    /// Adds a chunk to the partial copy, which chunk 0 starts. The last chunk makes that copy
    /// durable, and atomically puts it in the place of any complete one.
    Write(ChainConfig, Box<StatePage>),
    /// Reads a chunk of the complete copy: chunk 0, or the one after the last that was read.
    Read(u64),
    /// Deletes the partial copy.
    DiscardPartial,
    /// Deletes the complete copy.
    DiscardComplete,
}

/// The result of a [`StagingOp`].
#[derive(Clone, Debug)]
pub enum StagingResult {
    /// The chunk of this number is written, and is not the last.
    Written(u64),
    /// The last chunk is written, and the copy is durable.
    Complete(StagedCopy),
    /// The chunk that was read.
    Read(Box<StatePage>),
    /// The copy is deleted.
    Discarded,
    /// The chunk could not be written, for this reason.
    WriteFailed(String),
    /// The read lacked descriptors or memory. The install must begin again.
    ReadInterrupted,
    /// The complete copy is unreadable, for this reason.
    ReadFailed(String),
}

/// The progress of writing the complete copy to the engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Install {
    #[default]
    NotBegun,
    /// The chunk of this number is being read.
    Reading(u64),
    /// The engine is writing a chunk.
    Writing { chunk_no: u64, is_last: bool },
    /// The engine has all chunks, but a crash could still lose them.
    Flushing,
    /// The state is the copy. The file is needed until the metadata that records this is durable.
    Done,
}

/// A replica's knowledge of its staged copies.
#[derive(Clone, Debug, Default)]
pub(super) struct Staging {
    /// The copy that is being received, and the position of its next chunk.
    partial: Option<Box<(StagedCopy, TransferCursor)>>,
    /// The copy that is on disk with all its chunks.
    complete: Option<Box<StagedCopy>>,
    install: Install,
    /// True while an operation runs. There is one at a time, so no result can be outdated.
    is_busy: bool,
    /// The time and the reason of the last failure.
    failure: Option<(Mono, String)>,
    /// Bytes of rows installed since the process started.
    installed_bytes: u64,
}

impl Staging {
    /// Starts with the complete copy that the disk holds. A partial one does not outlast its process.
    pub(super) fn new(found: Option<StagedCopy>) -> Self {
        Self {
            complete: found.map(Box::new),
            ..Self::default()
        }
    }

    pub(super) const fn has_complete(&self) -> bool {
        self.complete.is_some()
    }

    /// Returns true from the read of the first chunk until the state is complete.
    pub(super) const fn is_installing(&self) -> bool {
        !matches!(self.install, Install::NotBegun | Install::Done)
    }

    fn is_idle(&self) -> bool {
        !self.is_busy && self.install == Install::NotBegun
    }

    pub(super) const fn installed_bytes(&self) -> u64 {
        self.installed_bytes
    }

    /// Returns the reason why no copy is staged now, after a failure.
    fn failure(&self, now: Mono) -> Option<&str> {
        let (at, why) = self.failure.as_ref()?;
        (now.since(*at) < RETRY_AFTER).then_some(why)
    }

    /// Returns the position from which a new link in `epoch` continues the partial copy.
    fn cursor(&self, epoch: Epoch) -> Option<&TransferCursor> {
        let (copy, cursor) = self.partial.as_deref()?;
        (copy.chain.epoch == epoch).then_some(cursor)
    }

    fn run(&mut self, op: StagingOp, out: &mut Outputs) {
        assert!(!self.is_busy, "F5: one operation runs at a time");
        self.is_busy = true;
        out.apply.push(Apply::Staging(Box::new(op)));
    }

    fn read(&mut self, chunk_no: u64, out: &mut Outputs) {
        self.install = Install::Reading(chunk_no);
        self.run(StagingOp::Read(chunk_no), out);
    }

    fn discard_partial(&mut self, out: &mut Outputs) {
        self.partial = None;
        self.run(StagingOp::DiscardPartial, out);
    }

    /// Deletes the complete copy. Returns false if that must wait for another operation.
    pub(super) fn discard_complete(&mut self, out: &mut Outputs) -> bool {
        if self.is_busy {
            return false;
        }
        if self.complete.take().is_some() {
            self.install = Install::NotBegun;
            self.run(StagingOp::DiscardComplete, out);
        }
        true
    }
}
