//! Disk fault injection for real processes: directories that are full, slow or corrupt, that hang
//! or fail, or that lie about fsync.
//!
//! | module | job |
//! |---|---|
//! | `contents`, `tree` | models of file contents and directories under power cuts |
//! | `injector` | the faults, and their effect on each call |
//! | `image` | point-in-time copies of a disk, including in the middle of an operation |
//! | `fuse` | the adapter for the kernel's calls |
//! | `mount_guard` | unmounts a disk even if the harness is killed |
//! | `small` | small file systems that fill quickly |
//! | `slow` | throttles a real disk for some processes |
//! | `corruption` | corrupts the data directories of stopped nodes |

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

/// An in-memory FUSE file system with fault injection. It is unmounted when this handle is dropped
/// or the process ends.
///
/// Any access to the directory blocks while the disk hangs, so never access it from the thread that
/// must heal it.
pub struct FaultyDisk {
    dir: PathBuf,
    injector: Arc<Injector>,
    rng: Mutex<Rng>,
    /// The FUSE session. Dropping it unmounts the disk, which must happen before the guard is
    /// dropped.
    session: Option<BackgroundSession>,
    _guard: MountGuard,
}

impl fmt::Debug for FaultyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultyDisk")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl FaultyDisk {
    /// Checks that this machine can mount a faulty disk.
    ///
    /// # Errors
    /// A description of what is missing.
    #[allow(
        clippy::disallowed_methods,
        reason = "runtime: checks the machine's capabilities"
    )]
    pub fn available() -> Result<(), String> {
        if !rustix::process::geteuid().is_root() {
            return Err("mounting requires root".into());
        }
        let device = std::fs::File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse");
        device.map(drop).map_err(|why| format!("/dev/fuse: {why}"))
    }

    /// Mounts an empty disk on `dir`. `seed` determines what its power cuts lose.
    ///
    /// # Errors
    /// The mount fails: see [`FaultyDisk::available`].
    pub fn mount(dir: &Path, seed: u64) -> io::Result<Self> {
        Self::mount_tree(dir, Tree::new(), Rng::new(seed))
    }

    fn mount_tree(dir: &Path, tree: Tree, rng: Rng) -> io::Result<Self> {
        let injector = Injector::new(tree);
        let guard = MountGuard::watch(dir)?;
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("catena-faulty".into()),
            MountOption::DefaultPermissions,
            MountOption::NoAtime,
        ];
        let session = Session::new(FuseAdapter(Arc::clone(&injector)), dir, &config)?;
        Ok(Self {
            dir: dir.to_owned(),
            injector,
            rng: Mutex::new(rng),
            session: Some(session.spawn()?),
            _guard: guard,
        })
    }

    /// Returns the directory on which the disk is mounted.
    #[must_use]
    pub fn mount_point(&self) -> &Path {
        &self.dir
    }

    /// Replaces the current fault. Calls that it no longer blocks resume.
    pub fn set(&self, fault: DiskFault) {
        self.injector.set(fault);
    }

    /// Clears the fault. Data lost by a failed fsync stays lost.
    pub fn heal(&self) {
        self.injector.set(DiskFault::None);
    }

    /// Makes everything written durable, like `sync`.
    pub fn sync_all(&self) {
        self.injector.with(|disk| disk.tree.sync_all());
    }

    /// Returns the number of calls that are blocked on the disk.
    #[must_use]
    pub fn blocked_calls(&self) -> usize {
        self.injector.blocked()
    }

    /// Fails the blocked calls. A process that was killed during such a call can exit only after
    /// this.
    pub fn fail_blocked_calls(&self) {
        self.injector.fail_blocked();
    }

    /// Cuts the power. The seed determines which unsynced changes are lost: file data by sector,
    /// and in each directory the latest changes first.
    ///
    /// Every call fails until [`FaultyDisk::restore_power`], and open handles stay invalid
    /// permanently. Kill the processes first, so that they do not see these errors.
    pub fn cut_power(&self) {
        self.injector.power(false);
        let rng = &mut self.rng.lock();
        self.injector.with(|disk| disk.tree.cut_power(rng));
    }

    /// Restores the power. The current fault stays in effect.
    pub fn restore_power(&self) {
        self.injector.power(true);
    }

    /// Mounts on `dir` what this disk would hold after a power cut now. This disk is not affected.
    ///
    /// # Errors
    /// The mount fails.
    pub fn copy_after_cut(&self, dir: &Path, seed: u64) -> io::Result<Self> {
        self.image().mount_after_cut(dir, seed)
    }

    /// Lets the kernel cache names and attributes, which saves most calls. The cache would hide a
    /// [`FaultyDisk::cut_power`] from then on: take a [`DiskImage`] instead.
    pub fn allow_caching(&self) {
        self.injector.set_cache_ttl(Duration::from_secs(3600));
    }

    /// Returns a copy of the disk as it is now.
    #[must_use]
    pub fn image(&self) -> DiskImage {
        self.injector.with(|disk| DiskImage::of(&disk.tree))
    }

    /// Starts to sample the disk's state before each write and sync, for
    /// [`FaultyDisk::take_sample`].
    pub fn start_sampling(&self, seed: u64) {
        let sampler = Sampler::new(seed);
        self.injector.with(|disk| disk.sampler = Some(sampler));
    }

    /// Ends the sampling, and returns the disk as it was just before a uniformly chosen write or
    /// sync since [`FaultyDisk::start_sampling`]. Returns `None` if there was no write or sync.
    #[must_use]
    pub fn take_sample(&self) -> Option<DiskImage> {
        self.injector.with(|disk| disk.sampler.take())?.into_image()
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        // Fail the blocked calls first, or the disk could not be unmounted.
        self.injector.power(false);
        drop(self.session.take());
    }
}
