//! The return of a removed master whose pod is created again on its old volume.
//!
//! Kubernetes restarts a removed master until its pod is deleted. If it joined again then, the
//! masters would count on a voter that is about to stop. So the data directory names the last pod
//! that was a member, and only another pod starts over. It gets a new directory ID, so that Raft
//! treats it exactly like a master on a new volume.
//!
//! A pod can also be created again between the removal and the scale-down. So the orchestrator
//! publishes the desired number of pods before it removes a master, and a surplus one stays out.
//!
//! The files move only at the next start, when no thread of the removed master can write to them.

use std::path::{Path, PathBuf};
use std::{fs, io};

use catena_daemon::atomic_file::replace;
use catena_daemon::data_dir::{IDENTITY_FILE, read_if_exists, try_lock};

/// The file with the UID of the last pod that was a member or has started over.
const POD_FILE: &str = "pod";
/// The file that shows that an earlier process has learned of the removal.
const REMOVAL_FILE: &str = "removal";
/// The directory with the files from before the master last started over.
const REMOVED_DIR: &str = "removed";
/// The name of [`REMOVED_DIR`] from the decision to start over until all files are in it.
const REMOVING_DIR: &str = "removed.tmp";
/// The files of a Raft member. No release starts with an identity whose log is missing, so in this
/// order none can use a part of them.
const MEMBER_FILES: [&str; 4] = ["log", "state", IDENTITY_FILE, REMOVAL_FILE];

/// The pod in which this master runs.
#[derive(Clone, Debug)]
pub(super) struct Pod {
    pub(super) uid: String,
    /// The master's data directory.
    pub(super) dir: PathBuf,
    /// Whether the master's ID exceeded the desired number of pods, if known, at the process's start.
    pub(super) is_surplus: Option<bool>,
}

/// The next step of a removed master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterRemoval {
    /// It stays out, because the removal applies to this pod.
    SamePod,
    /// It stays out, because the pod is about to be deleted.
    Surplus,
    /// It decides after a restart, because its number of pods may be from before the removal.
    Restart,
    /// It joins as a new master.
    StartOver,
}

impl Pod {
    /// Records that any later removal applies to this pod. Blocks.
    pub(super) fn record(&self) -> io::Result<()> {
        replace(&self.dir, POD_FILE, self.uid.as_bytes())
    }

    /// Decides whether a removed master starts over at its next start, and prepares that. Blocks.
    pub(super) fn on_removal(&self) -> io::Result<AfterRemoval> {
        let was_known = self.dir.join(REMOVAL_FILE).try_exists()?;
        if !was_known {
            replace(&self.dir, REMOVAL_FILE, &[])?;
        }
        if read_if_exists(&self.dir, POD_FILE)?.is_some_and(|uid| uid == self.uid.as_bytes()) {
            return Ok(AfterRemoval::SamePod);
        }
        match self.is_surplus {
            Some(true) => return Ok(AfterRemoval::Surplus),
            Some(false) if !was_known => return Ok(AfterRemoval::Restart),
            _ => {}
        }
        fs::create_dir_all(self.dir.join(REMOVING_DIR))?;
        sync(&self.dir)?;
        self.record()?;
        Ok(AfterRemoval::StartOver)
    }
}

/// Sets the files of a removed master aside if it has begun to start over, also after a crash.
/// Returns true if the master in `dir` has ever started over. Blocks.
pub(super) fn finish_start_over(dir: &Path) -> io::Result<bool> {
    let (removing, removed) = (dir.join(REMOVING_DIR), dir.join(REMOVED_DIR));
    if removing.exists() {
        let _lock = try_lock(dir)?.ok_or(io::ErrorKind::ResourceBusy)?;
        for name in MEMBER_FILES {
            if dir.join(name).try_exists()? {
                fs::rename(dir.join(name), removing.join(name))?;
                sync(&removing)?;
                sync(dir)?;
            }
        }
        if removed.try_exists()? {
            fs::remove_dir_all(&removed)?;
        }
        fs::rename(&removing, &removed)?;
        sync(dir)?;
    }
    Ok(removed.exists())
}

fn sync(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_starts_over_once_per_pod_wherever_it_crashes() -> io::Result<()> {
        let volume = tempfile::tempdir()?;
        let dir = volume.path();
        assert!(!finish_start_over(dir)?);
        for moved in 0..=MEMBER_FILES.len() {
            let pod = Pod {
                uid: format!("pod {moved}"),
                dir: dir.to_owned(),
                is_surplus: None,
            };
            for name in MEMBER_FILES {
                fs::write(dir.join(name), &pod.uid)?;
            }
            assert_eq!(pod.on_removal()?, AfterRemoval::StartOver);
            for name in &MEMBER_FILES[..moved] {
                fs::rename(dir.join(name), dir.join(REMOVING_DIR).join(name))?;
            }
            let other_process = try_lock(dir)?;
            assert!(finish_start_over(dir).is_err());
            drop(other_process);
            assert!(finish_start_over(dir)?);

            assert!(finish_start_over(dir)?);
            for name in MEMBER_FILES {
                assert!(!dir.join(name).exists());
                let kept = fs::read_to_string(dir.join(REMOVED_DIR).join(name))?;
                assert_eq!(kept, pod.uid);
            }
            assert_eq!(pod.on_removal()?, AfterRemoval::SamePod);
        }
        Ok(())
    }

    #[test]
    fn only_a_count_from_after_the_removal_lets_a_master_start_over() -> io::Result<()> {
        let volume = tempfile::tempdir()?;
        for (is_surplus, expected) in [
            (false, AfterRemoval::Restart),
            (true, AfterRemoval::Surplus),
            (false, AfterRemoval::StartOver),
        ] {
            let pod = Pod {
                uid: "new".into(),
                dir: volume.path().to_owned(),
                is_surplus: Some(is_surplus),
            };
            assert_eq!(pod.on_removal()?, expected);
            assert_eq!(
                finish_start_over(&pod.dir)?,
                expected == AfterRemoval::StartOver
            );
        }
        Ok(())
    }
}
