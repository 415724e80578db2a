//! Folders that fail as disks do: full, hanging, failing, lying, slow, damaged.
//!
//! | file | knows |
//! |---|---|
//! | `contents`, `tree` | what a power cut leaves of bytes and of names |
//! | `gate` | the faults, and which calls wait, fail or pass |
//! | `image` | copies of a disk at one moment, also in the middle of an operation |
//! | `calls` | the kernel's calls (FUSE) |
//! | `sweeper` | that no mount outlives its maker |
//! | `small` | disks that are soon full |
//! | `slow` | real disks that are slow for some processes |
//! | `damage` | what happens to folders of stopped nodes |

mod contents;
pub mod corruption;
mod fuse;
mod image;
mod injector;
mod mount_guard;
mod slow;
mod small;
mod tree;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use catena_proto::rng::Rng;
use fuser::{BackgroundSession, Config, MountOption, Session};
use parking_lot::Mutex;

use self::fuse::FuseAdapter;
pub use self::image::DiskImage;
use self::image::Sampler;
use self::injector::Injector;
pub use self::injector::{DiskFault, DiskFaultError, ROOM_LEFT_BYTES};
use self::mount_guard::MountGuard;
pub use self::slow::SlowDisk;
pub use self::small::SmallDisk;
use self::tree::Tree;

#[doc(hidden)]
pub use crate::compat::harness::damage;

/// A disk in memory, mounted on a folder, that fails when it is told to. It goes with this handle, and with the process.
///
/// Whoever works on the folder waits when the disk hangs: never touch it from the thread that has to heal it.
pub struct FaultyDisk {
    dir: PathBuf,
    gate: Arc<Injector>,
    rng: Mutex<Rng>,
    /// Dropped before the sweeper: it unmounts.
    session: Option<BackgroundSession>,
    _guard: MountGuard,
}

impl fmt::Debug for FaultyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultyDisk")
            .field("folder", &self.dir)
            .finish_non_exhaustive()
    }
}

impl FaultyDisk {
    /// Whether this machine can mount one; if not, what it lacks.
    ///
    /// # Errors
    /// What is missing, in words.
    #[allow(
        clippy::disallowed_methods,
        reason = "runtime: it looks at what the machine has"
    )]
    pub fn available() -> Result<(), String> {
        if !rustix::process::geteuid().is_root() {
            return Err("only root may mount".into());
        }
        let device = std::fs::File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse");
        device.map(drop).map_err(|why| format!("/dev/fuse: {why}"))
    }

    /// Mounts an empty disk on a folder. What its power cuts take is drawn from the seed.
    ///
    /// # Errors
    /// The system refuses: see [`FaultyDisk::available`].
    pub fn mount(dir: &Path, seed: u64) -> io::Result<Self> {
        Self::mount_tree(dir, Tree::new(), Rng::new(seed))
    }

    fn mount_tree(dir: &Path, tree: Tree, rng: Rng) -> io::Result<Self> {
        let gate = Injector::new(tree);
        let sweeper = MountGuard::watch(dir)?;
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("catena-faulty".into()),
            MountOption::DefaultPermissions,
            MountOption::NoAtime,
        ];
        let session = Session::new(FuseAdapter(Arc::clone(&gate)), dir, &config)?;
        Ok(Self {
            dir: dir.to_owned(),
            gate,
            rng: Mutex::new(rng),
            session: Some(session.spawn()?),
            _guard: sweeper,
        })
    }

    /// Where it is mounted.
    #[must_use]
    pub fn mount_point(&self) -> &Path {
        &self.dir
    }

    /// From now on the disk has this fault, and no other. Calls that wait and need not any more go on.
    pub fn set(&self, fault: DiskFault) {
        self.gate.set(fault);
    }

    /// The disk is well again. What a failed sync lost stays lost.
    pub fn heal(&self) {
        self.gate.set(DiskFault::None);
    }

    /// All that was written so far is on the disk, as after `sync`.
    pub fn sync_all(&self) {
        self.gate.with(|disk| disk.tree.save_all());
    }

    /// How many calls wait for the disk.
    #[must_use]
    pub fn blocked_calls(&self) -> usize {
        self.gate.waiting()
    }

    /// Lets the calls fail that wait: a process that was killed meanwhile can end then, and not before.
    pub fn fail_blocked_calls(&self) {
        self.gate.abandon();
    }

    /// The power is cut: what was not synced is gone, or a part of it, as the seed says; torn at sectors, and of the
    /// names in each folder the latest first. Until [`FaultyDisk::restore_power`] every call fails, and what was open
    /// stays closed for good. Kill the processes first: they should not see it.
    pub fn cut_power(&self) {
        self.gate.power(false);
        let rng = &mut self.rng.lock();
        self.gate.with(|disk| disk.tree.cut_power(rng));
    }

    /// The power is back. Faults are as they were.
    pub fn restore_power(&self) {
        self.gate.power(true);
    }

    /// What this disk would hold if its power were cut now, mounted on another folder. This one goes on.
    ///
    /// # Errors
    /// The system refuses.
    pub fn copy_after_cut(&self, dir: &Path, seed: u64) -> io::Result<Self> {
        self.image().mount_after_cut(dir, seed)
    }

    /// Lets the kernel cache names and attributes, which saves most calls. The cache would hide a
    /// [`FaultyDisk::cut_power`] from then on: take a [`DiskImage`] instead.
    pub fn allow_caching(&self) {
        self.gate.set_cache_ttl(Duration::from_secs(3600));
    }

    /// Returns a copy of the disk as it is now.
    #[must_use]
    pub fn image(&self) -> DiskImage {
        self.gate.with(|disk| DiskImage::of(&disk.tree))
    }

    /// Starts to sample the moments before each write and sync, for [`FaultyDisk::take_sample`].
    pub fn start_sampling(&self, seed: u64) {
        let sampler = Sampler::new(seed);
        self.gate.with(|disk| disk.sampler = Some(sampler));
    }

    /// Ends the sampling and returns the disk as it was before one of the writes and syncs since
    /// its start, each with equal probability. Returns `None` if there was none.
    #[must_use]
    pub fn take_sample(&self) -> Option<DiskImage> {
        self.gate.with(|disk| disk.sampler.take())?.into_image()
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        // Nobody waits for a disk that is no more, or it could not be unmounted.
        self.gate.power(false);
        drop(self.session.take());
    }
}
