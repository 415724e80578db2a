//! Writes the output directory of `catena init`, without replacing any file.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use indicatif::{ProgressBar, ProgressFinish};

use super::files::File;
use crate::cert_dir::{CertDir, write_failed, write_private, write_public};
use crate::cli::exit::{Exit, Failure};

/// Writes `files` to `dir`, which must be new or empty. After a failure, it is empty again.
pub(super) fn write(dir: &Path, files: &[File]) -> Result<(), Failure> {
    // The lock makes a concurrent run wait, and then find the directory in use.
    let _lock = CertDir::create(dir)?;
    let entries = dir.read_dir().map_err(|why| write_failed(dir, &why))?;
    // The root of a fresh file system has this entry.
    if entries
        .flatten()
        .any(|entry| entry.file_name() != "lost+found")
    {
        return Err(Failure::new(
            Exit::Failed,
            "exists",
            format!("writing {}", dir.display()),
            "the directory is not empty, and may hold the CA of a running cluster",
            "choose another --dir; to add a host to that cluster, use `catena add-host`",
        ));
    }
    let progress = ProgressBar::new(files.len() as u64).with_finish(ProgressFinish::AndClear);
    let mut remaining = progress.wrap_iter(files.iter());
    let written = remaining.try_for_each(|file| write_file(dir, file));
    if written.is_err() {
        for top in files.iter().filter_map(|file| file.path.iter().next()) {
            let top = dir.join(top);
            let _ = std::fs::remove_dir_all(&top).or_else(|_| std::fs::remove_file(&top));
        }
    }
    written
}

/// Writes one file below `dir`, and creates its directories.
pub(super) fn write_file(dir: &Path, file: &File) -> Result<(), Failure> {
    let path = dir.join(&file.path);
    let parent = path.parent().unwrap_or(dir);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(parent);
    created.map_err(|why| write_failed(parent, &why))?;
    if path.extension().is_some_and(|extension| extension == "key") {
        write_private(&path, file.text.as_bytes())
    } else {
        write_public(&path, file.text.as_bytes())
    }
}
