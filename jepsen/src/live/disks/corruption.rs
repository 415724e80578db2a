//! Corrupts the data directories of stopped nodes: flips a bit, empties one, restores an old copy,
//! or swaps two.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: modifies the data directories of real processes"
)]

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use catena_proto::rng::Rng;

/// The location of a flipped bit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flipped {
    /// The path of the corrupted file.
    pub file: PathBuf,
    /// The byte offset in the file.
    pub byte: u64,
    /// The bit within the byte, from 0 to 7.
    pub bit: u8,
}

/// Collects the files that contain a nonzero byte, each with its length up to the last such byte.
fn written(dir: &Path, found: &mut Vec<(PathBuf, u64)>) -> io::Result<()> {
    let mut entries: Vec<_> = fs::read_dir(dir)?.collect::<Result<_, _>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            written(&path, found)?;
        } else if let Some(last) = fs::read(&path)?.iter().rposition(|byte| *byte != 0) {
            found.push((path, last as u64 + 1));
        }
    }
    Ok(())
}

/// Flips one bit, chosen by `seed`, in the written part of a file under `dir`. Returns `None` if no
/// file has data.
///
/// # Errors
/// The directory cannot be read or written.
pub fn flip_bit(dir: &Path, seed: u64) -> io::Result<Option<Flipped>> {
    let mut files = Vec::new();
    written(dir, &mut files)?;
    let mut rng = Rng::new(seed);
    let which = rng.index(files.len());
    let Some((file, len)) = files.into_iter().nth(which) else {
        return Ok(None);
    };
    let (byte, bit) = (rng.below(len), rng.below(8) as u8);
    let open = fs::File::options().read(true).write(true).open(&file)?;
    let mut read = [0];
    open.read_exact_at(&mut read, byte)?;
    open.write_all_at(&[read[0] ^ (1 << bit)], byte)?;
    open.sync_all()?;
    Ok(Some(Flipped { file, byte, bit }))
}

/// Removes the contents of a directory. The directory itself stays, because it may be a mount
/// point.
///
/// # Errors
/// An entry cannot be removed.
pub fn empty(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Replaces the contents of `to` with those of `from`, as when an old copy is restored.
///
/// # Errors
/// A file cannot be read or written.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    empty(to)?;
    copy_into(from, to)
}

fn copy_into(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir(&target)?;
            copy_into(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Exchanges the contents of two directories, as when disks are put into the wrong machines.
///
/// # Errors
/// A file cannot be read or written.
pub fn swap(one: &Path, other: &Path) -> io::Result<()> {
    let between = tempfile::tempdir()?;
    copy(one, between.path())?;
    copy(other, one)?;
    copy(between.path(), other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_flipped_emptied_copied_and_swapped() {
        let dir = tempfile::tempdir().expect("a directory");
        let (one, other) = (dir.path().join("1"), dir.path().join("2"));
        for (dir, text) in [(&one, "one"), (&other, "two")] {
            fs::create_dir_all(dir.join("in")).expect("a directory");
            fs::write(dir.join("in/f"), text).expect("a file");
            fs::write(dir.join("zeros"), [0; 99]).expect("a file");
        }
        let text = |dir: &Path| fs::read(dir.join("in/f")).expect("a file");
        swap(&one, &other).expect("swapped");
        assert_eq!((text(&one), text(&other)), (b"two".into(), b"one".into()));
        let flipped = flip_bit(&one, 3).expect("flipped").expect("a bit");
        assert_eq!(flipped.file, one.join("in/f"));
        let bits = text(&one)
            .iter()
            .zip(b"two")
            .map(|(a, b)| (a ^ b).count_ones())
            .sum::<u32>();
        assert_eq!(bits, 1);
        copy(&other, &one).expect("copied");
        assert_eq!(text(&one), b"one");
        empty(&one).expect("emptied");
        assert_eq!(fs::read_dir(&one).expect("a directory").count(), 0);
        assert_eq!(flip_bit(&one, 1).expect("scanned"), None);
    }
}
