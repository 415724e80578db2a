//! Point-in-time images of a faulty disk, from which a test continues as after a crash.

use std::io;
use std::path::Path;

use catena_proto::rng::Rng;

use super::FaultyDisk;
use super::tree::Tree;

/// A point-in-time copy of a disk: its durable contents and its unsynced changes. It has no
/// capacity limit.
#[derive(Clone, Debug)]
pub struct DiskImage(Tree);

impl DiskImage {
    pub(super) fn of(tree: &Tree) -> Self {
        let mut tree = tree.clone();
        tree.close_all();
        tree.set_capacity(None);
        Self(tree)
    }

    /// Mounts the image on `dir` as a killed process would leave it: unsynced changes are visible,
    /// and still unsynced.
    ///
    /// # Errors
    /// The mount fails.
    pub fn mount_after_kill(self, dir: &Path, seed: u64) -> io::Result<FaultyDisk> {
        FaultyDisk::mount_tree(dir, self.0, Rng::new(seed))
    }

    /// Mounts the image on `dir` as a power cut would leave it. `seed` decides which unsynced
    /// changes survive.
    ///
    /// # Errors
    /// The mount fails.
    pub fn mount_after_cut(mut self, dir: &Path, seed: u64) -> io::Result<FaultyDisk> {
        let mut rng = Rng::new(seed);
        self.0.cut_power(&mut rng);
        FaultyDisk::mount_tree(dir, self.0, rng)
    }
}

/// Picks one image uniformly at random from a sequence of disk states of unknown length (reservoir
/// sampling).
#[derive(Debug)]
pub(super) struct Sampler {
    rng: Rng,
    offered: u64,
    image: Option<DiskImage>,
}

impl Sampler {
    pub(super) const fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed),
            offered: 0,
            image: None,
        }
    }

    pub(super) fn offer(&mut self, tree: &Tree) {
        self.offered += 1;
        if self.rng.one_in(self.offered) {
            self.image = Some(DiskImage::of(tree));
        }
    }

    pub(super) fn into_image(self) -> Option<DiskImage> {
        self.image
    }
}
