//! The fault injector of a faulty disk: every call passes through it, and is run, delayed, blocked
//! or failed.
//!
//! A blocked call is queued together with its reply, so only the calling process hangs. After
//! killing that process, fail its queued calls: the kernel does not let it exit before they
//! complete.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::contents::BLOCK_BYTES;
use super::image::Sampler;
use super::tree::{FsError, Tree};

/// A fault of a [`FaultyDisk`](super::FaultyDisk).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskFault {
    /// The disk is healthy.
    #[default]
    None,
    /// Every fsync fails and drops its dirty data. A later fsync succeeds without it (fsyncgate).
    SyncFails,
    /// Every write fails after writing half of its bytes.
    WriteFails,
    /// Every call blocks.
    Hangs,
    /// Writes and fsyncs block; reads work.
    WritesHang,
    /// Every fsync reports success without persisting anything.
    Lies,
    /// Only [`ROOM_LEFT_BYTES`] are free, as if another program had filled the disk.
    Full,
    /// Every fsync is delayed by this duration.
    Slow(Duration),
}

/// Free space under [`DiskFault::Full`].
pub const ROOM_LEFT_BYTES: u64 = 4 << 20;

/// The delay of a [`DiskFault::Slow`] that is parsed from its name: a hundred times a normal fsync.
const SLOW_DEFAULT: Duration = Duration::from_millis(20);

impl DiskFault {
    /// All faults, except `None`.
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

/// An unknown disk fault name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "unknown disk fault `{0}`: expected sync-fails, write-fails, hangs, writes-hang, lies, full or slow"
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

/// The class of a file system call, which determines the faults that affect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Read,
    Write,
    Sync,
}

/// The reason why a file system call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallError {
    /// An injected fault, a power cut, or a blocked call that was failed.
    Io,
    /// An ordinary file system error.
    Fs(FsError),
}

impl From<FsError> for CallError {
    fn from(why: FsError) -> Self {
        Self::Fs(why)
    }
}

/// A file system call, including the code that sends its reply to the kernel.
type Job = Box<dyn FnOnce(Result<&mut Disk, CallError>) + Send>;

/// The disk state that file system calls operate on.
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
    blocked: Vec<(Call, Job)>,
}

/// Guards a disk, and applies its current fault to each call.
pub(super) struct Injector(Mutex<State>);

impl DiskFault {
    fn blocks(self, call: Call) -> bool {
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
            blocked: Vec::new(),
        })))
    }

    /// Runs, delays, blocks or fails a call, depending on the current fault.
    #[allow(
        clippy::disallowed_methods,
        reason = "a slow call sleeps on its own thread, so that other calls can overtake it"
    )]
    pub(super) fn call(
        self: &Arc<Self>,
        call: Call,
        job: impl FnOnce(Result<&mut Disk, CallError>) + Send + 'static,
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
            job(Err(CallError::Io));
        } else if state.disk.fault.blocks(call) {
            state.blocked.push((call, Box::new(job)));
        } else if let (DiskFault::Slow(by), Call::Sync) = (state.disk.fault, call) {
            drop(state);
            let injector = Arc::clone(self);
            std::thread::spawn(move || {
                std::thread::sleep(by);
                let mut state = injector.0.lock();
                if state.has_power {
                    job(Ok(&mut state.disk));
                } else {
                    job(Err(CallError::Io));
                }
            });
        } else {
            job(Ok(&mut state.disk));
        }
    }

    /// Sets the fault. Blocked calls that it no longer blocks run in their original order.
    pub(super) fn set(&self, fault: DiskFault) {
        let mut state = self.0.lock();
        let State { disk, blocked, .. } = &mut *state;
        disk.fault = fault;
        let used = disk.tree.usage().0;
        let full = fault == DiskFault::Full;
        let capacity = used + ROOM_LEFT_BYTES / BLOCK_BYTES as u64;
        disk.tree.set_capacity(full.then_some(capacity));
        for (call, job) in std::mem::take(blocked) {
            if fault.blocks(call) {
                blocked.push((call, job));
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

    /// Returns the number of blocked calls.
    pub(super) fn blocked(&self) -> usize {
        self.0.lock().blocked.len()
    }

    /// Fails all blocked calls.
    pub(super) fn fail_blocked(&self) {
        let blocked = std::mem::take(&mut self.0.lock().blocked);
        for (_, job) in blocked {
            job(Err(CallError::Io));
        }
    }

    /// Switches the power on or off. Without power, every call fails.
    pub(super) fn power(&self, on: bool) {
        self.0.lock().has_power = on;
        if !on {
            self.fail_blocked();
        }
    }

    /// Runs `act` on the disk, bypassing its faults.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut Disk) -> T) -> T {
        act(&mut self.0.lock().disk)
    }
}
