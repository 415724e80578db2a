//! The files and folders of a disk that can lose its power.
//!
//! A name is on the disk once its folder was saved, and not with its file. What
//! was not saved is a list of changes, each whole (a rename is one); a cut lets
//! through what it likes of them, but of each folder in order. Half of the cuts
//! keep one order for all folders, as the journals of ext4 and XFS do.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::SystemTime;

use catena_proto::rng::Rng;

use super::contents::Contents;

/// A file or folder, whatever its names.
pub(super) type Ino = u64;
/// The folder that is mounted.
pub(super) const ROOT: Ino = 1;

/// What is behind a name.
#[derive(Clone, Debug)]
pub(super) enum Kind {
    File(Contents),
    Folder,
    Link(PathBuf),
}

/// A file or folder.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) kind: Kind,
    pub(super) mode: u16,
    pub(super) changed: SystemTime,
}

/// Why something cannot be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refused {
    NotFound,
    Exists,
    NotEmpty,
    NotAFolder,
    IsAFolder,
    Full,
    /// It was open before a power cut, or is no more.
    Stale,
}

type Names = BTreeMap<OsString, Ino>;
/// One change of names, which happens whole.
type Change = Vec<(Ino, OsString, Option<Ino>)>;

/// Something that a process has open.
#[derive(Clone, Debug)]
enum Handle {
    File(Ino),
    /// A folder as it was when its reading began, so that removing while reading skips nothing.
    Folder(Vec<(OsString, Ino)>),
}

/// All of a disk.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    nodes: BTreeMap<Ino, Node>,
    made: u64,
    names: BTreeMap<Ino, Names>,
    saved: BTreeMap<Ino, Names>,
    unsaved: Vec<Change>,
    handles: BTreeMap<u64, Handle>,
    /// Blocks that all files together may have.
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

fn touches(change: &Change, folders: &BTreeSet<Ino>) -> bool {
    change.iter().any(|(dir, ..)| folders.contains(dir))
}

impl Tree {
    pub(super) fn new() -> Self {
        let root = Node {
            kind: Kind::Folder,
            mode: 0o755,
            changed: SystemTime::UNIX_EPOCH,
        };
        let names = BTreeMap::from([(ROOT, Names::new())]);
        Self {
            nodes: BTreeMap::from([(ROOT, root)]),
            made: ROOT,
            names: names.clone(),
            saved: names,
            unsaved: Vec::new(),
            handles: BTreeMap::new(),
            capacity: None,
        }
    }

    pub(super) fn node(&self, ino: Ino) -> Result<&Node, Refused> {
        self.nodes.get(&ino).ok_or(Refused::Stale)
    }

    pub(super) fn node_mut(&mut self, ino: Ino) -> Result<&mut Node, Refused> {
        self.nodes.get_mut(&ino).ok_or(Refused::Stale)
    }

    pub(super) fn file(&mut self, ino: Ino) -> Result<&mut Contents, Refused> {
        match &mut self.node_mut(ino)?.kind {
            Kind::File(contents) => Ok(contents),
            Kind::Folder | Kind::Link(_) => Err(Refused::IsAFolder),
        }
    }

    pub(super) fn find(&self, dir: Ino, name: &OsStr) -> Result<Ino, Refused> {
        let names = self.names.get(&dir).ok_or(Refused::NotAFolder)?;
        names.get(name).copied().ok_or(Refused::NotFound)
    }

    fn change(&mut self, change: Change) {
        apply(&mut self.names, change.clone());
        self.unsaved.push(change);
    }

    /// Makes something new with a name.
    pub(super) fn make(&mut self, dir: Ino, name: &OsStr, node: Node) -> Result<Ino, Refused> {
        match self.find(dir, name) {
            Err(Refused::NotFound) => {}
            Ok(_) => return Err(Refused::Exists),
            Err(why) => return Err(why),
        }
        self.made += 1;
        let ino = self.made;
        if matches!(node.kind, Kind::Folder) {
            self.names.insert(ino, Names::new());
            self.saved.insert(ino, Names::new());
        }
        self.nodes.insert(ino, node);
        self.change(vec![(dir, name.to_owned(), Some(ino))]);
        Ok(ino)
    }

    /// Gives a file one more name.
    pub(super) fn link(&mut self, ino: Ino, dir: Ino, name: &OsStr) -> Result<(), Refused> {
        self.file(ino)?;
        match self.find(dir, name) {
            Err(Refused::NotFound) => self.change(vec![(dir, name.to_owned(), Some(ino))]),
            Ok(_) => return Err(Refused::Exists),
            Err(why) => return Err(why),
        }
        Ok(())
    }

    /// Takes a name away: of a folder that is empty, or of anything else.
    pub(super) fn remove(&mut self, dir: Ino, name: &OsStr, a_folder: bool) -> Result<(), Refused> {
        let ino = self.find(dir, name)?;
        match (self.names.get(&ino), a_folder) {
            (Some(names), true) if !names.is_empty() => return Err(Refused::NotEmpty),
            (Some(_), false) => return Err(Refused::IsAFolder),
            (None, true) => return Err(Refused::NotAFolder),
            _ => {}
        }
        self.change(vec![(dir, name.to_owned(), None)]);
        self.tidy();
        Ok(())
    }

    pub(super) fn rename(
        &mut self,
        from: (Ino, &OsStr),
        to: (Ino, &OsStr),
        replace: bool,
    ) -> Result<(), Refused> {
        let ino = self.find(from.0, from.1)?;
        match self.find(to.0, to.1) {
            Err(Refused::NotFound) => {}
            Err(why) => return Err(why),
            Ok(_) if !replace => return Err(Refused::Exists),
            Ok(old) if old == ino => return Ok(()),
            Ok(old) => match (self.names.get(&ino), self.names.get(&old)) {
                (Some(_), None) => return Err(Refused::NotAFolder),
                (None, Some(_)) => return Err(Refused::IsAFolder),
                (_, Some(names)) if !names.is_empty() => return Err(Refused::NotEmpty),
                _ => {}
            },
        }
        self.change(vec![
            (from.0, from.1.to_owned(), None),
            (to.0, to.1.to_owned(), Some(ino)),
        ]);
        self.tidy();
        Ok(())
    }

    /// Opens a file: what has no name any more lives on until it is closed.
    pub(super) fn open(&mut self, ino: Ino) -> Result<u64, Refused> {
        self.node(ino)?;
        Ok(self.handle(Handle::File(ino)))
    }

    /// Opens a folder to be read.
    pub(super) fn open_folder(&mut self, ino: Ino) -> Result<u64, Refused> {
        let names = self.names.get(&ino).ok_or(Refused::NotAFolder)?;
        let names = names.iter().map(|(name, ino)| (name.clone(), *ino));
        let names = names.collect();
        Ok(self.handle(Handle::Folder(names)))
    }

    fn handle(&mut self, handle: Handle) -> u64 {
        self.made += 1;
        self.handles.insert(self.made, handle);
        self.made
    }

    /// The names that an open folder had.
    pub(super) fn listed(&self, handle: u64) -> Result<&[(OsString, Ino)], Refused> {
        match self.handles.get(&handle) {
            Some(Handle::Folder(names)) => Ok(names),
            _ => Err(Refused::Stale),
        }
    }

    pub(super) fn is_open(&self, handle: u64) -> bool {
        self.handles.contains_key(&handle)
    }

    pub(super) fn close(&mut self, handle: u64) {
        self.handles.remove(&handle);
        self.tidy();
    }

    /// Closes every file, as the end of all processes does.
    pub(super) fn close_all(&mut self) {
        self.handles.clear();
        self.tidy();
    }

    /// Blocks in use, and all that there are.
    pub(super) fn usage(&self) -> (u64, Option<u64>) {
        let used = self.nodes.values().map(|node| match &node.kind {
            Kind::File(contents) => contents.allocated(),
            _ => 0,
        });
        (used.sum(), self.capacity)
    }

    /// Says how many blocks there are; `None` is enough for everything.
    pub(super) const fn set_capacity(&mut self, blocks: Option<u64>) {
        self.capacity = blocks;
    }

    /// Whether a file may get what a write needs.
    pub(super) fn room(&mut self, ino: Ino, at: u64, len: u64) -> Result<(), Refused> {
        let (used, capacity) = match self.capacity {
            Some(_) => self.usage(),
            None => return Ok(()),
        };
        let missing = self
            .file(ino)?
            .missing(at, usize::try_from(len).unwrap_or(usize::MAX));
        if missing > 0 && capacity.is_some_and(|capacity| used + missing > capacity) {
            return Err(Refused::Full);
        }
        Ok(())
    }

    /// Saves the names of a folder, and what they hang on: a file that was moved in from another folder has left that one.
    pub(super) fn save_names(&mut self, dir: Ino) {
        let mut folders = BTreeSet::from([dir]);
        let (mut saved, mut left) = (Vec::new(), Vec::new());
        for change in std::mem::take(&mut self.unsaved).into_iter().rev() {
            if touches(&change, &folders) {
                folders.extend(change.iter().map(|(dir, ..)| *dir));
                saved.push(change);
            } else {
                left.push(change);
            }
        }
        left.reverse();
        self.unsaved = left;
        for change in saved.into_iter().rev() {
            apply(&mut self.saved, change);
        }
        self.tidy();
    }

    /// Saves everything.
    pub(super) fn save_all(&mut self) {
        self.unsaved.clear();
        self.saved.clone_from(&self.names);
        for node in self.nodes.values_mut() {
            if let Kind::File(contents) = &mut node.kind {
                contents.save();
            }
        }
        self.tidy();
    }

    /// Forgets what nobody can reach, now or after a cut.
    fn tidy(&mut self) {
        let named = self.names.values().chain(self.saved.values());
        let mut reached: BTreeSet<Ino> = named.flat_map(BTreeMap::values).copied().collect();
        let changed = self.unsaved.iter().flatten();
        reached.extend(changed.filter_map(|(.., ino)| *ino));
        reached.extend(self.handles.values().filter_map(|handle| match handle {
            Handle::File(ino) => Some(*ino),
            Handle::Folder(_) => None,
        }));
        reached.insert(ROOT);
        self.nodes.retain(|ino, _| reached.contains(ino));
        self.names.retain(|ino, _| reached.contains(ino));
        self.saved.retain(|ino, _| reached.contains(ino));
    }

    /// The power is cut: what was not saved is gone, or not, as the dice fall.
    pub(super) fn cut_power(&mut self, rng: &mut Rng) {
        // From "nothing had reached the disk" to "all of it had".
        let share = [0, 1, 8, 15, 16][rng.index(5)];
        let mut keeps = move |rng: &mut Rng| rng.below(16) < share;
        let one_order = rng.one_in(2);
        let mut behind = BTreeSet::new();
        for change in std::mem::take(&mut self.unsaved) {
            let blocked = touches(&change, &behind) || (one_order && !behind.is_empty());
            if blocked || !keeps(rng) {
                behind.extend(change.iter().map(|(dir, ..)| *dir));
            } else {
                apply(&mut self.saved, change);
            }
        }
        self.names = self.saved.clone();
        self.handles.clear();
        let mut reached = BTreeSet::new();
        let mut left = vec![ROOT];
        while let Some(ino) = left.pop() {
            if reached.insert(ino) {
                left.extend(self.names.get(&ino).into_iter().flat_map(BTreeMap::values));
            }
        }
        self.names.retain(|ino, _| reached.contains(ino));
        self.saved.clone_from(&self.names);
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

    fn a_folder() -> Node {
        Node {
            kind: Kind::Folder,
            ..a_file()
        }
    }

    fn name(text: &str) -> &OsStr {
        OsStr::new(text)
    }

    /// What the root holds after each of many cuts.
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
    fn names_are_lost_from_the_end_until_their_folder_is_saved() {
        let mut tree = Tree::new();
        tree.make(ROOT, name("a"), a_file()).expect("made");
        assert_eq!(after_cuts(&tree), sets(&[&[], &["a"]]));
        tree.save_names(ROOT);
        tree.make(ROOT, name("b"), a_file()).expect("made");
        tree.rename((ROOT, name("a")), (ROOT, name("c")), true)
            .expect("renamed");
        tree.remove(ROOT, name("b"), false).expect("removed");
        let any = sets(&[&["a"], &["a", "b"], &["b", "c"], &["c"]]);
        assert_eq!(after_cuts(&tree), any);
        tree.save_names(ROOT);
        assert_eq!(after_cuts(&tree), sets(&[&["c"]]));
    }

    #[test]
    fn a_folder_that_was_not_saved_takes_its_files_along() {
        let mut tree = Tree::new();
        let inner = tree.make(ROOT, name("d"), a_folder()).expect("made");
        tree.make(inner, name("f"), a_file()).expect("made");
        tree.save_names(inner);
        assert_eq!(after_cuts(&tree), sets(&[&[], &["d"]]));
        // Moved out and saved there: its old name is gone with it.
        tree.rename((inner, name("f")), (ROOT, name("f")), true)
            .expect("renamed");
        tree.save_names(ROOT);
        assert_eq!(after_cuts(&tree), sets(&[&["d", "f"]]));
        assert_eq!(tree.saved[&inner].len(), 0);
    }

    #[test]
    fn an_open_file_outlives_its_name_and_not_the_power() {
        let mut tree = Tree::new();
        let ino = tree.make(ROOT, name("a"), a_file()).expect("made");
        let handle = tree.open(ino).expect("opened");
        tree.remove(ROOT, name("a"), false).expect("removed");
        tree.save_names(ROOT);
        assert!(tree.node(ino).is_ok() && tree.is_open(handle));
        let mut cut = tree.clone();
        cut.cut_power(&mut Rng::new(1));
        assert!(cut.node(ino).is_err() && !cut.is_open(handle));
        tree.close(handle);
        assert!(tree.node(ino).is_err());
    }

    #[test]
    fn a_full_disk_refuses_what_needs_room_and_nothing_else() {
        let mut tree = Tree::new();
        let ino = tree.make(ROOT, name("a"), a_file()).expect("made");
        tree.file(ino).expect("a file").allocate(0, 8192, false);
        tree.set_capacity(Some(2));
        assert_eq!(tree.room(ino, 0, 8192), Ok(()));
        assert_eq!(tree.room(ino, 8192, 1), Err(Refused::Full));
        tree.remove(ROOT, name("a"), false).expect("removed");
        tree.save_names(ROOT);
        let ino = tree.make(ROOT, name("b"), a_file()).expect("made");
        assert_eq!(tree.room(ino, 0, 8192), Ok(()));
    }
}
