//! A folder of the operating system.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the one place of the log that touches real files"
)]

mod direct;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use self::direct::Appender;
use super::{Disk, DiskError};

/// Zeros written at a time when a file is filled.
const FILL_BYTES: usize = 256 << 10;
/// Who fills a file without hurry rests so many times as long as the disk was busy with each part.
const RESTS: u32 = 3;
/// But not longer than this: a process that ends waits for the file.
const REST_MAX: Duration = Duration::from_millis(12);

/// A real folder; it keeps its files open.
#[derive(Debug)]
pub struct RealDisk {
    folder: PathBuf,
    fills: bool,
    /// Appends go past the page cache, until the file system refuses one.
    is_direct: bool,
    /// The file that was appended to, while nothing else was changed.
    appender: Option<(String, Appender)>,
    open: RefCell<BTreeMap<String, File>>,
}

impl RealDisk {
    /// Opens a folder, and creates it durably if it is not there.
    ///
    /// # Errors
    /// The folder cannot be made or read.
    pub fn open(folder: &Path) -> Result<Self, DiskError> {
        let create = |e: io::Error| failed("create", "the folder", &e);
        if !folder.is_dir() {
            std::fs::create_dir_all(folder).map_err(create)?;
            // A folder that a power cut takes back would take the log with it.
            if let Some(parent) = folder.parent().filter(|p| !p.as_os_str().is_empty()) {
                File::open(parent)
                    .and_then(|f| f.sync_all())
                    .map_err(create)?;
            }
        }
        Ok(Self {
            folder: folder.to_owned(),
            fills: false,
            is_direct: true,
            appender: None,
            open: RefCell::default(),
        })
    }

    /// For a background thread: new files are filled with zeros, and not only given their room. A sync of what is written
    /// there later has no metadata to write, which is half of its cost. It takes its time: all at once, 32 MiB keep other
    /// syncs of the disk waiting for a tenth of a second.
    #[must_use]
    pub fn with_zero_fill(self) -> Self {
        Self {
            fills: true,
            ..self
        }
    }

    fn append(&mut self, file: &str, at: u64, bytes: &[u8]) -> io::Result<()> {
        if self.is_direct {
            match self.append_directly(file, at, bytes) {
                // It was refused before it reached the disk: no failed write is tried again here.
                Err(why) if why.kind() == io::ErrorKind::InvalidInput => self.is_direct = false,
                done => return done,
            }
        }
        self.opened(file, |f| f.write_all_at(bytes, at))
    }

    fn append_directly(&mut self, file: &str, at: u64, bytes: &[u8]) -> io::Result<()> {
        let (name, mut appender) = match self.appender.take() {
            Some((name, appender)) if name == file && appender.end() == at => (name, appender),
            _ => (
                file.to_owned(),
                Appender::open(&self.folder.join(file), at)?,
            ),
        };
        appender.append(bytes)?;
        self.appender = Some((name, appender));
        Ok(())
    }

    fn make(&mut self, file: &str, len: u64) -> io::Result<()> {
        let handle = File::create(self.folder.join(file))?;
        let is_reserved = match fallocate(&handle, FallocateFlags::empty(), 0, len) {
            // Not every file system can; the zeros below meet a full disk as well, only later.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => handle.set_len(len).map(|()| false)?,
            done => done.map(|()| true)?,
        };
        let mut at = if is_reserved && !self.fills { len } else { 0 };
        let zeros = vec![0; FILL_BYTES];
        while at < len {
            let part = usize::try_from(len - at).map_or(FILL_BYTES, |n| n.min(FILL_BYTES));
            let began = Instant::now();
            self.append(file, at, &zeros[..part])?;
            at += part as u64;
            if self.fills {
                handle.sync_data()?;
                std::thread::sleep((began.elapsed() * RESTS).min(REST_MAX));
            }
        }
        handle.sync_all()
    }

    /// The name is about to be another file's, or none's.
    fn close(&mut self, file: &str) {
        self.appender.take_if(|(name, _)| name == file);
        self.open.get_mut().remove(file);
    }

    fn with<T>(
        &self,
        op: &'static str,
        file: &str,
        act: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        self.opened(file, act).map_err(|e| failed(op, file, &e))
    }

    fn opened<T>(&self, file: &str, act: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        let mut open = self.open.borrow_mut();
        if !open.contains_key(file) {
            let handle = OpenOptions::new()
                .read(true)
                .write(true)
                .open(self.folder.join(file))?;
            open.insert(file.to_owned(), handle);
        }
        act(&open[file])
    }
}

fn failed(op: &'static str, file: &str, error: &io::Error) -> DiskError {
    let file = file.to_owned();
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DiskError::Full { op, file },
        _ => DiskError::Failed {
            op,
            file,
            why: error.to_string(),
        },
    }
}

impl Disk for RealDisk {
    fn list(&self) -> Result<Vec<(String, u64)>, DiskError> {
        let read = |e: &io::Error| failed("list", "the folder", e);
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.folder).map_err(|e| read(&e))? {
            let entry = entry.map_err(|e| read(&e))?;
            let meta = match entry.metadata() {
                // Another thread renamed a spare just now: it will be seen under its new name.
                Err(gone) if gone.kind() == io::ErrorKind::NotFound => continue,
                meta => meta.map_err(|e| read(&e))?,
            };
            if let (true, Ok(name)) = (meta.is_file(), entry.file_name().into_string()) {
                files.push((name, meta.len()));
            }
        }
        files.sort();
        Ok(files)
    }

    fn create(&mut self, file: &str, len: u64) -> Result<(), DiskError> {
        self.close(file);
        let made = self.make(file, len);
        self.close(file);
        made.map_err(|error| {
            // Half a file is no file.
            let _ = std::fs::remove_file(self.folder.join(file));
            failed("create", file, &error)
        })
    }

    fn read_at(&self, file: &str, at: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.with("read", file, |f| f.read_exact_at(buf, at))
    }

    fn write_at(&mut self, file: &str, at: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.appender = None;
        self.with("write", file, |f| f.write_all_at(bytes, at))
    }

    fn append_at(&mut self, file: &str, at: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.append(file, at, bytes)
            .map_err(|e| failed("write", file, &e))
    }

    fn sync(&mut self, file: &str) -> Result<(), DiskError> {
        self.with("sync", file, File::sync_data)
    }

    fn sync_folder(&mut self) -> Result<(), DiskError> {
        File::open(&self.folder)
            .and_then(|f| f.sync_all())
            .map_err(|e| failed("sync", "the folder", &e))
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        std::fs::rename(self.folder.join(from), self.folder.join(to))
            .map_err(|e| failed("rename", from, &e))?;
        // Opened anew by name: somebody else may have put another file under the old one meanwhile.
        self.close(from);
        self.close(to);
        Ok(())
    }

    fn remove(&mut self, file: &str) -> Result<(), DiskError> {
        self.close(file);
        std::fs::remove_file(self.folder.join(file)).map_err(|e| failed("remove", file, &e))
    }
}
