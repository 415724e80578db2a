//! Adds files to a cluster's directory, without replacing any.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use indicatif::{ProgressBar, ProgressFinish};

use super::super::directory::write_file;
use super::super::files::File;
use super::existing::{Process, REPLACED};
use crate::cert_dir::write_failed;
use crate::cli::exit::{Exit, Failure};

/// The changes made so far, in order.
#[derive(Debug, Default)]
struct Journal {
    /// The old and the new path of each directory that was moved.
    moved: Vec<(PathBuf, PathBuf)>,
    written: Vec<PathBuf>,
}

/// Moves the directories of the `replaced` hosts away, and writes `files`. Undoes both after a
/// failure.
pub(super) fn write(dir: &Path, replaced: &[&Process], files: &[File]) -> Result<(), Failure> {
    let mut journal = Journal::default();
    let result = journal.apply(dir, replaced, files);
    if result.is_err() {
        journal.undo();
    }
    result
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

impl Journal {
    fn apply(&mut self, dir: &Path, replaced: &[&Process], files: &[File]) -> Result<(), Failure> {
        let old: BTreeSet<&Path> = replaced
            .iter()
            .filter_map(|process| process.path.parent())
            .collect();
        for from in old {
            let name = from.file_name().unwrap_or_default().to_string_lossy();
            let parent = dir.join(REPLACED);
            let mut names = (1..u32::MAX).map(|n| parent.join(format!("{name}.{n}")));
            let to = names.find(|path| !exists(path)).unwrap_or_default();
            let moved = std::fs::create_dir_all(&parent).and_then(|()| std::fs::rename(from, &to));
            moved.map_err(|why| write_failed(&parent, &why))?;
            self.moved.push((from.to_owned(), to));
        }
        let progress = ProgressBar::new(files.len() as u64).with_finish(ProgressFinish::AndClear);
        for file in progress.wrap_iter(files.iter()) {
            let path = dir.join(&file.path);
            if exists(&path) {
                let what = format!("writing {}", path.display());
                let (why, help) = ("it already exists", "move it away, and try again");
                return Err(Failure::new(Exit::Failed, "exists", what, why, help));
            }
            self.written.push(path);
            write_file(dir, file)?;
        }
        Ok(())
    }

    fn undo(&self) {
        for path in self.written.iter().rev() {
            let _ = std::fs::remove_file(path);
            // Only an empty directory can be removed.
            let _ = path.parent().map(std::fs::remove_dir);
        }
        for (from, to) in &self.moved {
            let _ = std::fs::rename(to, from);
        }
    }
}
