//! Files that are ready to become the next segment: where a full disk is met.
//!
//! `spare` is made ahead of time by whoever likes; `spare-1` and on by an append
//! that needs several at once. A file gets such a name only when it is whole:
//! filled with zeros, and synced.

use crate::disk::{Disk, DiskError};

const SPARE: &str = "spare";
/// Under this name the log itself makes a spare when nobody else has.
const WORKING: &str = "spare.own";
/// More segments than an append may ask for at once: 32 MiB each, more than replicas may have pending.
const READY_MAX: usize = 64;
/// Zeros written at a time into a segment that is reused.
const ZEROS_BYTES: usize = 1 << 20;

/// Prepares the file that becomes the next segment, so that no append waits for it; false if there is one. A background
/// thread may call this with a disk of its own, and a `working_name` of its own that begins with `spare.`.
///
/// # Errors
/// [`DiskError::Full`] if there is no room: the node should refuse writes early.
pub fn make_spare(
    disk: &mut impl Disk,
    working_name: &str,
    segment_bytes: u32,
) -> Result<bool, DiskError> {
    let is_there = disk
        .list()?
        .contains(&(SPARE.to_owned(), segment_bytes.into()));
    if !is_there {
        make(disk, working_name, SPARE, segment_bytes)?;
    }
    Ok(!is_there)
}

/// The files that are ready, in the order of their use.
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

/// Makes sure that as many are ready.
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

/// Removes what an interrupted start or another setting left behind.
pub(crate) fn tidy(disk: &mut impl Disk, segment_bytes: u32) -> Result<(), DiskError> {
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
