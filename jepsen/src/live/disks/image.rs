//! Copies of a faulty disk at one moment, from which a test continues as after a crash.

use std::io;
use std::path::Path;

use super::FaultyDisk;
use super::tree::Tree;
use crate::sim::dice::Dice;

/// A disk at one moment: its durable contents and its unsynced changes. It has no capacity limit.
#[derive(Clone, Debug)]
pub struct DiskImage(Tree);

impl DiskImage {
    pub(super) fn of(tree: &Tree) -> Self {
        let mut tree = tree.clone();
        tree.close_all();
        tree.set_capacity(None);
        Self(tree)
    }

    /// Mounts what a killed process leaves: unsynced changes are visible, and still unsynced.
    ///
    /// # Errors
    /// The mount fails.
    pub fn mount_after_kill(self, dir: &Path, seed: u64) -> io::Result<FaultyDisk> {
        FaultyDisk::mount_tree(dir, self.0, Dice::new(seed))
    }

    /// Mounts what a power cut leaves. The seed decides which unsynced changes survive.
    ///
    /// # Errors
    /// The mount fails.
    pub fn mount_after_cut(mut self, dir: &Path, seed: u64) -> io::Result<FaultyDisk> {
        let mut dice = Dice::new(seed);
        self.0.cut_power(&mut dice);
        FaultyDisk::mount_tree(dir, self.0, dice)
    }
}

/// Reservoir sampling of one image from a sequence of moments whose length is not known.
#[derive(Debug)]
pub(super) struct Sampler {
    dice: Dice,
    offered: u64,
    image: Option<DiskImage>,
}

impl Sampler {
    pub(super) const fn new(seed: u64) -> Self {
        Self {
            dice: Dice::new(seed),
            offered: 0,
            image: None,
        }
    }

    pub(super) fn offer(&mut self, tree: &Tree) {
        self.offered += 1;
        if self.dice.one_in(self.offered) {
            self.image = Some(DiskImage::of(tree));
        }
    }

    pub(super) fn into_image(self) -> Option<DiskImage> {
        self.image
    }
}
