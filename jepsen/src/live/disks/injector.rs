//! Where every call to a faulty disk waits, fails or passes.
//!
//! A call that has to wait is put aside with its answer, so that no thread hangs
//! but the caller's; whoever kills that caller can let its calls fail, without
//! which the kernel would not let it end.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::contents::BLOCK_BYTES;
use super::image::Sampler;
use super::tree::{Refused, Tree};

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskFault {
    /// Nothing.
    #[default]
    None,
    /// Each sync fails, and what it was to save is never saved: a later sync succeeds without it (fsyncgate).
    SyncFails,
    /// Each write fails, half done.
    WriteFails,
    /// Nothing is answered.
    Hangs,
    /// Reads go on, writes and syncs are not answered.
    WritesHang,
    /// Each sync says that it was done, and was not.
    Lies,
    /// There is room for a little more ([`ROOM_LEFT_BYTES`]), as on a disk that others have filled.
    Full,
    /// Each sync takes this much longer.
    Slow(Duration),
}

/// What [`DiskFault::Full`] leaves free.
pub const ROOM_LEFT_BYTES: u64 = 4 << 20;

/// What [`DiskFault::Slow`] means when only its name is given: a hundred times the usual.
const SLOW_DEFAULT: Duration = Duration::from_millis(20);

impl DiskFault {
    /// All of them, to choose from.
    pub const ALL: [Self; 7] = [
        Self::SyncFails,
        Self::WriteFails,
        Self::Hangs,
        Self::WritesHang,
        Self::Lies,
        Self::Full,
        Self::Slow(SLOW_DEFAULT),
    ];
}

impl fmt::Display for DiskFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::SyncFails => "sync-fails",
            Self::WriteFails => "write-fails",
            Self::Hangs => "hangs",
            Self::WritesHang => "writes-hang",
            Self::Lies => "lies",
            Self::Full => "full",
            Self::Slow(_) => "slow",
        })
    }
}

/// The name is none of a fault's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is no fault of a disk: there are sync-fails, write-fails, hangs, writes-hang, lies, full, slow"
)]
pub struct DiskFaultError(String);

impl FromStr for DiskFault {
    type Err = DiskFaultError;

    fn from_str(name: &str) -> Result<Self, DiskFaultError> {
        let named = |fault: &Self| fault.to_string() == name;
        let found = Self::ALL.into_iter().find(named);
        found.ok_or_else(|| DiskFaultError(name.to_owned()))
    }
}

/// What a call does, as far as faults tell calls apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Read,
    Write,
    Sync,
}

/// Why a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failed {
    /// The disk has a fault, has no power, or the call was abandoned.
    Io,
    /// The disk is well, and refuses.
    Refused(Refused),
}

impl From<Refused> for Failed {
    fn from(why: Refused) -> Self {
        Self::Refused(why)
    }
}

/// A call with its answer.
type Job = Box<dyn FnOnce(Result<&mut Disk, Failed>) + Send>;

/// What calls work on.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) tree: Tree,
    pub(super) fault: DiskFault,
    pub(super) sampler: Option<Sampler>,
}

struct State {
    disk: Disk,
    has_power: bool,
    /// Time for which the kernel may cache names and attributes.
    cache_ttl: Duration,
    waiting: Vec<(Call, Job)>,
}

/// The way to a disk.
pub(super) struct Injector(Mutex<State>);

impl DiskFault {
    fn holds(self, call: Call) -> bool {
        match self {
            Self::Hangs => true,
            Self::WritesHang => call != Call::Read,
            _ => false,
        }
    }
}

impl Injector {
    pub(super) fn new(tree: Tree) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            disk: Disk {
                tree,
                fault: DiskFault::None,
                sampler: None,
            },
            has_power: true,
            cache_ttl: Duration::ZERO,
            waiting: Vec::new(),
        })))
    }

    /// Does the call now, later or never.
    #[allow(
        clippy::disallowed_methods,
        reason = "a slow call waits on a thread of its own, so that the others pass it"
    )]
    pub(super) fn call(
        self: &Arc<Self>,
        call: Call,
        job: impl FnOnce(Result<&mut Disk, Failed>) + Send + 'static,
    ) {
        let mut state = self.0.lock();
        let Disk { tree, sampler, .. } = &mut state.disk;
        if let Some(sampler) = sampler
            && call != Call::Read
        {
            sampler.offer(tree);
        }
        if !state.has_power {
            drop(state);
            job(Err(Failed::Io));
        } else if state.disk.fault.holds(call) {
            state.waiting.push((call, Box::new(job)));
        } else if let (DiskFault::Slow(by), Call::Sync) = (state.disk.fault, call) {
            drop(state);
            let gate = Arc::clone(self);
            std::thread::spawn(move || {
                std::thread::sleep(by);
                let mut state = gate.0.lock();
                if state.has_power {
                    job(Ok(&mut state.disk));
                } else {
                    job(Err(Failed::Io));
                }
            });
        } else {
            job(Ok(&mut state.disk));
        }
    }

    /// Changes the fault. Calls that it does not hold go on, in their order.
    pub(super) fn set(&self, fault: DiskFault) {
        let mut state = self.0.lock();
        let State { disk, waiting, .. } = &mut *state;
        disk.fault = fault;
        let used = disk.tree.usage().0;
        let full = fault == DiskFault::Full;
        let capacity = used + ROOM_LEFT_BYTES / BLOCK_BYTES as u64;
        disk.tree.set_capacity(full.then_some(capacity));
        for (call, job) in std::mem::take(waiting) {
            if fault.holds(call) {
                waiting.push((call, job));
            } else {
                job(Ok(disk));
            }
        }
    }

    pub(super) fn cache_ttl(&self) -> Duration {
        self.0.lock().cache_ttl
    }

    pub(super) fn set_cache_ttl(&self, ttl: Duration) {
        self.0.lock().cache_ttl = ttl;
    }

    /// Calls that wait.
    pub(super) fn waiting(&self) -> usize {
        self.0.lock().waiting.len()
    }

    /// Lets the calls fail that wait.
    pub(super) fn abandon(&self) {
        let waiting = std::mem::take(&mut self.0.lock().waiting);
        for (_, job) in waiting {
            job(Err(Failed::Io));
        }
    }

    /// Switches the power off or on; without it every call fails.
    pub(super) fn power(&self, on: bool) {
        self.0.lock().has_power = on;
        if !on {
            self.abandon();
        }
    }

    /// Does something to the disk itself, whatever its faults.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut Disk) -> T) -> T {
        act(&mut self.0.lock().disk)
    }
}
