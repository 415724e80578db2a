//! A model of a disk's inodes and directories under power cuts.
//!
//! A name becomes durable when its directory is synced, not when its file is. Unsynced changes form
//! a list, and each is atomic (a rename is one change). A power cut keeps a random subset that is a
//! prefix within each directory. Half of all cuts keep a prefix across all directories, as the
//! journals of ext4 and XFS do.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::SystemTime;

use catena_proto::rng::Rng;

use super::contents::Contents;

/// An inode number.
pub(super) type Ino = u64;
/// The inode of the root directory.
pub(super) const ROOT: Ino = 1;

/// The type of an inode, with its contents.
#[derive(Clone, Debug)]
pub(super) enum Kind {
    File(Contents),
    Directory,
    Link(PathBuf),
}

/// An inode: a file, directory or symbolic link.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) kind: Kind,
    pub(super) mode: u16,
    pub(super) changed: SystemTime,
}

/// An ordinary file system error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FsError {
    NotFound,
    Exists,
    NotEmpty,
    NotADirectory,
    IsADirectory,
    Full,
    /// The handle predates a power cut, or the inode no longer exists.
    Stale,
}

type Names = BTreeMap<OsString, Ino>;
/// One atomic change of directory entries: (directory, name, new inode or `None` to remove).
type Change = Vec<(Ino, OsString, Option<Ino>)>;

/// An open file or directory.
#[derive(Clone, Debug)]
enum Handle {
    File(Ino),
    /// A directory's entries when it was opened, so that removals during a listing skip nothing.
    Directory(Vec<(OsString, Ino)>),
}

/// The complete state of a disk.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    nodes: BTreeMap<Ino, Node>,
    made: u64,
    names: BTreeMap<Ino, Names>,
    synced: BTreeMap<Ino, Names>,
    unsynced: Vec<Change>,
    handles: BTreeMap<u64, Handle>,
    /// The limit on the blocks of all files together.
    capacity: Option<u64>,
}

fn apply(names: &mut BTreeMap<Ino, Names>, change: Change) {
    for (dir, name, ino) in change {
        let dir = names.entry(dir).or_default();
        match ino {
            Some(ino) => dir.insert(name, ino),
            None => dir.remove(&name),
        };
    }
}

fn touches(change: &Change, dirs: &BTreeSet<Ino>) -> bool {
    change.iter().any(|(dir, ..)| dirs.contains(dir))
}

impl Tree {
    pub(super) fn new() -> Self {
        let root = Node {
            kind: Kind::Directory,
            mode: 0o755,
            changed: SystemTime::UNIX_EPOCH,
        };
        let names = BTreeMap::from([(ROOT, Names::new())]);
        Self {
            nodes: BTreeMap::from([(ROOT, root)]),
            made: ROOT,
            names: names.clone(),
            synced: names,
            unsynced: Vec::new(),
            handles: BTreeMap::new(),
            capacity: None,
        }
    }

    pub(super) fn node(&self, ino: Ino) -> Result<&Node, FsError> {
        self.nodes.get(&ino).ok_or(FsError::Stale)
    }

    pub(super) fn node_mut(&mut self, ino: Ino) -> Result<&mut Node, FsError> {
        self.nodes.get_mut(&ino).ok_or(FsError::Stale)
    }

    pub(super) fn file(&mut self, ino: Ino) -> Result<&mut Contents, FsError> {
        match &mut self.node_mut(ino)?.kind {
            Kind::File(contents) => Ok(contents),
            Kind::Directory | Kind::Link(_) => Err(FsError::IsADirectory),
        }
    }

    pub(super) fn find(&self, dir: Ino, name: &OsStr) -> Result<Ino, FsError> {
        let names = self.names.get(&dir).ok_or(FsError::NotADirectory)?;
        names.get(name).copied().ok_or(FsError::NotFound)
    }

    fn change(&mut self, change: Change) {
        apply(&mut self.names, change.clone());
        self.unsynced.push(change);
    }

    /// Creates an inode and links it under `name`.
    pub(super) fn make(&mut self, dir: Ino, name: &OsStr, node: Node) -> Result<Ino, FsError> {
        match self.find(dir, name) {
            Err(FsError::NotFound) => {}
            Ok(_) => return Err(FsError::Exists),
            Err(why) => return Err(why),
        }
        self.made += 1;
        let ino = self.made;
        if matches!(node.kind, Kind::Directory) {
            self.names.insert(ino, Names::new());
            self.synced.insert(ino, Names::new());
        }
        self.nodes.insert(ino, node);
        self.change(vec![(dir, name.to_owned(), Some(ino))]);
        Ok(ino)
    }

    /// Adds a hard link to a file.
    pub(super) fn link(&mut self, ino: Ino, dir: Ino, name: &OsStr) -> Result<(), FsError> {
        self.file(ino)?;
        match self.find(dir, name) {
            Err(FsError::NotFound) => self.change(vec![(dir, name.to_owned(), Some(ino))]),
            Ok(_) => return Err(FsError::Exists),
            Err(why) => return Err(why),
        }
        Ok(())
    }

    /// Removes an entry: an empty directory if `is_dir`, or else any other type.
    pub(super) fn remove(&mut self, dir: Ino, name: &OsStr, is_dir: bool) -> Result<(), FsError> {
        let ino = self.find(dir, name)?;
        match (self.names.get(&ino), is_dir) {
            (Some(names), true) if !names.is_empty() => return Err(FsError::NotEmpty),
            (Some(_), false) => return Err(FsError::IsADirectory),
            (None, true) => return Err(FsError::NotADirectory),
            _ => {}
        }
        self.change(vec![(dir, name.to_owned(), None)]);
        self.drop_unreachable();
        Ok(())
    }

    pub(super) fn rename(
        &mut self,
        from: (Ino, &OsStr),
        to: (Ino, &OsStr),
        replace: bool,
    ) -> Result<(), FsError> {
        let ino = self.find(from.0, from.1)?;
        match self.find(to.0, to.1) {
            Err(FsError::NotFound) => {}
            Err(why) => return Err(why),
            Ok(_) if !replace => return Err(FsError::Exists),
            Ok(old) if old == ino => return Ok(()),
            Ok(old) => match (self.names.get(&ino), self.names.get(&old)) {
                (Some(_), None) => return Err(FsError::NotADirectory),
                (None, Some(_)) => return Err(FsError::IsADirectory),
                (_, Some(names)) if !names.is_empty() => return Err(FsError::NotEmpty),
                _ => {}
            },
        }
        self.change(vec![
            (from.0, from.1.to_owned(), None),
            (to.0, to.1.to_owned(), Some(ino)),
        ]);
        self.drop_unreachable();
        Ok(())
    }

    /// Opens a file. It outlives its last name until it is closed.
    pub(super) fn open(&mut self, ino: Ino) -> Result<u64, FsError> {
        self.node(ino)?;
        Ok(self.handle(Handle::File(ino)))
    }

    /// Opens a directory for listing.
    pub(super) fn open_dir(&mut self, ino: Ino) -> Result<u64, FsError> {
        let names = self.names.get(&ino).ok_or(FsError::NotADirectory)?;
        let names = names.iter().map(|(name, ino)| (name.clone(), *ino));
        let names = names.collect();
        Ok(self.handle(Handle::Directory(names)))
    }

    fn handle(&mut self, handle: Handle) -> u64 {
        self.made += 1;
        self.handles.insert(self.made, handle);
        self.made
    }

    /// Returns the entries that a directory had when it was opened.
    pub(super) fn listed(&self, handle: u64) -> Result<&[(OsString, Ino)], FsError> {
        match self.handles.get(&handle) {
            Some(Handle::Directory(names)) => Ok(names),
            _ => Err(FsError::Stale),
        }
    }

    pub(super) fn is_open(&self, handle: u64) -> bool {
        self.handles.contains_key(&handle)
    }

    pub(super) fn close(&mut self, handle: u64) {
        self.handles.remove(&handle);
        self.drop_unreachable();
    }

    /// Closes every handle, as the exit of all processes does.
    pub(super) fn close_all(&mut self) {
        self.handles.clear();
        self.drop_unreachable();
    }

    /// Returns the blocks in use and the capacity.
    pub(super) fn usage(&self) -> (u64, Option<u64>) {
        let used = self.nodes.values().map(|node| match &node.kind {
            Kind::File(contents) => contents.allocated(),
            _ => 0,
        });
        (used.sum(), self.capacity)
    }

    /// Sets the capacity in blocks; `None` is unlimited.
    pub(super) const fn set_capacity(&mut self, blocks: Option<u64>) {
        self.capacity = blocks;
    }

    /// Checks that there is space for a write of this range.
    pub(super) fn check_space(&mut self, ino: Ino, at: u64, len: u64) -> Result<(), FsError> {
        let (used, capacity) = match self.capacity {
            Some(_) => self.usage(),
            None => return Ok(()),
        };
        let missing = self
            .file(ino)?
            .missing(at, usize::try_from(len).unwrap_or(usize::MAX));
        if missing > 0 && capacity.is_some_and(|capacity| used + missing > capacity) {
            return Err(FsError::Full);
        }
        Ok(())
    }

    /// Makes a directory's entries durable, along with the changes that they depend on: a file
    /// moved in from another directory has also left that one.
    pub(super) fn sync_dir(&mut self, dir: Ino) {
        let mut dirs = BTreeSet::from([dir]);
        let (mut synced, mut left) = (Vec::new(), Vec::new());
        for change in std::mem::take(&mut self.unsynced).into_iter().rev() {
            if touches(&change, &dirs) {
                dirs.extend(change.iter().map(|(dir, ..)| *dir));
                synced.push(change);
            } else {
                left.push(change);
            }
        }
        left.reverse();
        self.unsynced = left;
        for change in synced.into_iter().rev() {
            apply(&mut self.synced, change);
        }
        self.drop_unreachable();
    }

    /// Makes everything durable.
    pub(super) fn sync_all(&mut self) {
        self.unsynced.clear();
        self.synced.clone_from(&self.names);
        for node in self.nodes.values_mut() {
            if let Kind::File(contents) = &mut node.kind {
                contents.sync();
            }
        }
        self.drop_unreachable();
    }

    /// Drops the inodes that are unreachable, both now and after any power cut.
    fn drop_unreachable(&mut self) {
        let named = self.names.values().chain(self.synced.values());
        let mut reached: BTreeSet<Ino> = named.flat_map(BTreeMap::values).copied().collect();
        let changed = self.unsynced.iter().flatten();
        reached.extend(changed.filter_map(|(.., ino)| *ino));
        reached.extend(self.handles.values().filter_map(|handle| match handle {
            Handle::File(ino) => Some(*ino),
            Handle::Directory(_) => None,
        }));
        reached.insert(ROOT);
        self.nodes.retain(|ino, _| reached.contains(ino));
        self.names.retain(|ino, _| reached.contains(ino));
        self.synced.retain(|ino, _| reached.contains(ino));
    }

    /// Simulates a power cut: `rng` decides which unsynced changes survive.
    pub(super) fn cut_power(&mut self, rng: &mut Rng) {
        // The survival probability in sixteenths, from nothing to everything.
        let share = [0, 1, 8, 15, 16][rng.index(5)];
        let mut keeps = move |rng: &mut Rng| rng.below(16) < share;
        let one_order = rng.one_in(2);
        let mut stopped = BTreeSet::new();
        for change in std::mem::take(&mut self.unsynced) {
            let blocked = touches(&change, &stopped) || (one_order && !stopped.is_empty());
            if blocked || !keeps(rng) {
                stopped.extend(change.iter().map(|(dir, ..)| *dir));
            } else {
                apply(&mut self.synced, change);
            }
        }
        self.names = self.synced.clone();
        self.handles.clear();
        let mut reached = BTreeSet::new();
        let mut left = vec![ROOT];
        while let Some(ino) = left.pop() {
            if reached.insert(ino) {
                left.extend(self.names.get(&ino).into_iter().flat_map(BTreeMap::values));
            }
        }
        self.names.retain(|ino, _| reached.contains(ino));
        self.synced.clone_from(&self.names);
        self.nodes.retain(|ino, _| reached.contains(ino));
        for node in self.nodes.values_mut() {
            if let Kind::File(contents) = &mut node.kind {
                contents.cut_power(rng, &mut keeps);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn a_file() -> Node {
        Node {
            kind: Kind::File(Contents::default()),
            mode: 0o644,
            changed: SystemTime::UNIX_EPOCH,
        }
    }

    fn a_directory() -> Node {
        Node {
            kind: Kind::Directory,
            ..a_file()
        }
    }

    fn name(text: &str) -> &OsStr {
        OsStr::new(text)
    }

    /// Returns the distinct listings of the root after many random power cuts.
    fn after_cuts(tree: &Tree) -> BTreeSet<Vec<String>> {
        let names = |tree: &Tree| {
            let names = tree.names[&ROOT].keys();
            names.map(|n| n.to_string_lossy().into_owned()).collect()
        };
        let cut = |seed| {
            let mut tree = tree.clone();
            tree.cut_power(&mut Rng::new(seed));
            names(&tree)
        };
        (0..200).map(cut).collect()
    }

    fn sets(of: &[&[&str]]) -> BTreeSet<Vec<String>> {
        let words = |names: &&[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        of.iter().map(words).collect()
    }

    #[test]
    fn unsynced_directory_changes_are_lost_from_the_end() {
        let mut tree = Tree::new();
        tree.make(ROOT, name("a"), a_file()).expect("made");
        assert_eq!(after_cuts(&tree), sets(&[&[], &["a"]]));
        tree.sync_dir(ROOT);
        tree.make(ROOT, name("b"), a_file()).expect("made");
        tree.rename((ROOT, name("a")), (ROOT, name("c")), true)
            .expect("renamed");
        tree.remove(ROOT, name("b"), false).expect("removed");
        let any = sets(&[&["a"], &["a", "b"], &["b", "c"], &["c"]]);
        assert_eq!(after_cuts(&tree), any);
        tree.sync_dir(ROOT);
        assert_eq!(after_cuts(&tree), sets(&[&["c"]]));
    }

    #[test]
    fn an_unsynced_directory_is_lost_with_its_files() {
        let mut tree = Tree::new();
        let inner = tree.make(ROOT, name("d"), a_directory()).expect("made");
        tree.make(inner, name("f"), a_file()).expect("made");
        tree.sync_dir(inner);
        assert_eq!(after_cuts(&tree), sets(&[&[], &["d"]]));
        // Syncing the target directory of a move also removes the old name.
        tree.rename((inner, name("f")), (ROOT, name("f")), true)
            .expect("renamed");
        tree.sync_dir(ROOT);
        assert_eq!(after_cuts(&tree), sets(&[&["d", "f"]]));
        assert_eq!(tree.synced[&inner].len(), 0);
    }

    #[test]
    fn an_open_file_outlives_its_name_but_not_a_power_cut() {
        let mut tree = Tree::new();
        let ino = tree.make(ROOT, name("a"), a_file()).expect("made");
        let handle = tree.open(ino).expect("opened");
        tree.remove(ROOT, name("a"), false).expect("removed");
        tree.sync_dir(ROOT);
        assert!(tree.node(ino).is_ok() && tree.is_open(handle));
        let mut cut = tree.clone();
        cut.cut_power(&mut Rng::new(1));
        assert!(cut.node(ino).is_err() && !cut.is_open(handle));
        tree.close(handle);
        assert!(tree.node(ino).is_err());
    }

    #[test]
    fn a_full_disk_refuses_only_writes_that_allocate() {
        let mut tree = Tree::new();
        let ino = tree.make(ROOT, name("a"), a_file()).expect("made");
        tree.file(ino).expect("a file").allocate(0, 8192, false);
        tree.set_capacity(Some(2));
        assert_eq!(tree.check_space(ino, 0, 8192), Ok(()));
        assert_eq!(tree.check_space(ino, 8192, 1), Err(FsError::Full));
        tree.remove(ROOT, name("a"), false).expect("removed");
        tree.sync_dir(ROOT);
        let ino = tree.make(ROOT, name("b"), a_file()).expect("made");
        assert_eq!(tree.check_space(ino, 0, 8192), Ok(()));
    }
}
