//! Segment preallocation. Spares are files ready to become the next segment, so a full disk is
//! detected here and not during a write.
//!
//! Any thread may create `spare` ahead of time. An append that needs several segments at once
//! creates `spare-1` and up. A file gets such a name only once it is zeroed and synced.

use crate::disk::{Disk, DiskError};

const SPARE: &str = "spare";
/// The temporary name under which the log prepares a spare itself.
const WORKING: &str = "spare.own";
/// Maximum number of spares. At 32 MiB each, it exceeds what replicas may have pending in one
/// append.
const READY_MAX: usize = 64;
/// Size of each write when a recycled segment is zeroed.
const ZEROS_BYTES: usize = 1 << 20;

/// Preallocates the next segment, so that no append has to wait for it. Returns false if a spare
/// already exists.
///
/// A background thread may call this with its own `disk` and its own `working_name`, which must
/// begin with `spare.`.
///
/// # Errors
/// [`DiskError::Full`] if there is no space: the node should start refusing writes.
pub fn make_spare(
    disk: &mut impl Disk,
    working_name: &str,
    segment_bytes: u32,
) -> Result<bool, DiskError> {
    let exists = disk
        .list()?
        .contains(&(SPARE.to_owned(), segment_bytes.into()));
    if !exists {
        make(disk, working_name, SPARE, segment_bytes)?;
    }
    Ok(!exists)
}

/// Returns the names of the ready spares, in order of use.
pub(crate) fn ready(disk: &impl Disk, segment_bytes: u32) -> Result<Vec<String>, DiskError> {
    let listed = disk.list()?;
    Ok((0..READY_MAX)
        .map(name)
        .filter(|name| {
            listed
                .iter()
                .any(|(found, len)| found == name && *len == u64::from(segment_bytes))
        })
        .collect())
}

/// Creates spares until `count` are ready.
pub(crate) fn ensure(
    disk: &mut impl Disk,
    count: usize,
    segment_bytes: u32,
) -> Result<(), DiskError> {
    let found = ready(disk, segment_bytes)?;
    let missing = (0..READY_MAX).map(name).filter(|n| !found.contains(n));
    for name in missing.take(count.saturating_sub(found.len())) {
        make(disk, WORKING, &name, segment_bytes)?;
    }
    Ok(())
}

/// Turns a trimmed segment into the spare without giving its space back to the disk.
pub(crate) fn recycle(
    disk: &mut impl Disk,
    segment: &str,
    segment_bytes: u32,
) -> Result<(), DiskError> {
    disk.rename(segment, WORKING)?;
    // A crash must not leave a partly erased file under the segment's name.
    disk.sync_folder()?;
    let zeros = vec![0; ZEROS_BYTES.min(segment_bytes as usize)];
    let erased = (0..segment_bytes as usize)
        .step_by(zeros.len())
        .try_for_each(|at| {
            let len = zeros.len().min(segment_bytes as usize - at);
            disk.write_at(WORKING, at as u64, &zeros[..len])
        })
        .and_then(|()| disk.sync(WORKING));
    match erased {
        // A copy-on-write file system needs free space to overwrite a file.
        Err(DiskError::Full { .. }) => disk.remove(WORKING),
        erased => erased.and_then(|()| disk.rename(WORKING, SPARE)),
    }
}

/// Removes temporary files of an interrupted run, and spares of another segment size.
pub(crate) fn remove_stale(disk: &mut impl Disk, segment_bytes: u32) -> Result<(), DiskError> {
    let found = ready(disk, segment_bytes)?;
    for (name, _) in disk.list()? {
        let ours = name == SPARE || name.starts_with("spare.") || name.starts_with("spare-");
        if ours && !found.contains(&name) {
            disk.remove(&name)?;
        }
    }
    Ok(())
}

fn make(
    disk: &mut impl Disk,
    working_name: &str,
    name: &str,
    segment_bytes: u32,
) -> Result<(), DiskError> {
    disk.create(working_name, u64::from(segment_bytes))?;
    disk.rename(working_name, name)
}

fn name(i: usize) -> String {
    match i {
        0 => SPARE.to_owned(),
        i => format!("{SPARE}-{i}"),
    }
}
