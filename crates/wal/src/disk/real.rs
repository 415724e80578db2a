//! [`Disk`] on a directory of the real file system.
#![allow(
    clippy::disallowed_methods,
    reason = "the only module of the log that accesses real files"
)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{Disk, DiskError};

/// The log holds keys and values, so only its owner may read it.
const FILE_MODE: u32 = 0o600;
/// Size of each write when a file is filled with zeros.
const FILL_BYTES: usize = 256 << 10;
/// A background fill pauses after each chunk, for this multiple of the time that the chunk took.
const FILL_PAUSE_FACTOR: u32 = 3;
/// Upper bound on that pause, because a process that is shutting down waits for the fill.
const FILL_PAUSE_MAX: Duration = Duration::from_millis(12);
/// The error numbers `ENFILE` and `EMFILE`, for which `std` has no kind.
const NO_DESCRIPTOR: [i32; 2] = [23, 24];
/// The pause between attempts to get a file descriptor, and their number.
const DESCRIPTOR_PAUSE: Duration = Duration::from_millis(100);
const DESCRIPTOR_ATTEMPTS_MAX: u32 = 600;

/// A directory on the real file system. Files are kept open.
#[derive(Debug)]
pub struct RealDisk {
    dir: PathBuf,
    zero_fill: bool,
    /// True while appends use direct I/O; cleared when the file system rejects it.
    is_direct: bool,
    /// The direct writer of the file last appended to. Any other change drops it.
    appender: Option<(String, Appender)>,
    open: RefCell<BTreeMap<String, File>>,
}

impl RealDisk {
    /// Opens a directory, creating it durably if it does not exist.
    ///
    /// # Errors
    /// The directory cannot be created or read.
    pub fn open(dir: &Path) -> Result<Self, DiskError> {
        let create = |e: io::Error| failed("create", "the directory", &e);
        if !dir.is_dir() {
            std::fs::create_dir_all(dir).map_err(create)?;
            // Sync the parent, or a power cut could drop the directory and the log in it.
            if let Some(parent) = dir.parent().filter(|p| !p.as_os_str().is_empty()) {
                File::open(parent)
                    .and_then(|f| f.sync_all())
                    .map_err(create)?;
            }
        }
        Ok(Self {
            dir: dir.to_owned(),
            zero_fill: false,
            is_direct: true,
            appender: None,
            open: RefCell::default(),
        })
    }

    /// Makes [`Disk::create`] write zeros instead of only allocating blocks. Later fsyncs of the
    /// file then have no metadata to write, which halves their cost.
    ///
    /// Meant for a background thread. The fill is throttled: writing 32 MiB at once would delay
    /// other fsyncs on the disk by 100 ms.
    #[must_use]
    pub fn with_zero_fill(self) -> Self {
        Self {
            zero_fill: true,
            ..self
        }
    }

    fn append(&mut self, file: &str, at: u64, bytes: &[u8]) -> io::Result<()> {
        if self.is_direct {
            match self.append_directly(file, at, bytes) {
                // The write was rejected before it reached the disk, so this is not a retry of a
                // failed write.
                Err(why) if why.kind() == io::ErrorKind::InvalidInput => self.is_direct = false,
                done => return done,
            }
        }
        self.with_handle(file, |f| f.write_all_at(bytes, at))
    }

    fn append_directly(&mut self, file: &str, at: u64, bytes: &[u8]) -> io::Result<()> {
        let (name, mut appender) = match self.appender.take() {
            Some((name, appender)) if name == file && appender.end() == at => (name, appender),
            _ => (
                file.to_owned(),
                retry_open(|| Appender::open(&self.dir.join(file), at))?,
            ),
        };
        appender.append(bytes)?;
        self.appender = Some((name, appender));
        Ok(())
    }

    fn allocate(&mut self, file: &str, len: u64) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE);
        let handle = retry_open(|| options.open(self.dir.join(file)))?;
        let is_reserved = catena_platform::file::preallocate(&handle, len)?;
        if !is_reserved {
            // Writing zeros below also detects a full disk, only later.
            handle.set_len(len)?;
        }
        let mut at = if is_reserved && !self.zero_fill {
            len
        } else {
            0
        };
        let zeros = vec![0; FILL_BYTES];
        while at < len {
            let part = usize::try_from(len - at).map_or(FILL_BYTES, |n| n.min(FILL_BYTES));
            let began = Instant::now();
            self.append(file, at, &zeros[..part])?;
            at += part as u64;
            if self.zero_fill {
                handle.sync_data()?;
                std::thread::sleep((began.elapsed() * FILL_PAUSE_FACTOR).min(FILL_PAUSE_MAX));
            }
        }
        handle.sync_all()
    }

    /// Drops the cached handles of a name that is about to be replaced or removed.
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
        self.with_handle(file, act)
            .map_err(|e| failed(op, file, &e))
    }

    fn with_handle<T>(
        &self,
        file: &str,
        act: impl FnOnce(&File) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut open = self.open.borrow_mut();
        if !open.contains_key(file) {
            let path = self.dir.join(file);
            let handle = retry_open(|| OpenOptions::new().read(true).write(true).open(&path))?;
            open.insert(file.to_owned(), handle);
        }
        act(&open[file])
    }
}

/// Repeats `open` while no file descriptor is free. Connections come and go, so that usually passes.
fn retry_open<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 1..DESCRIPTOR_ATTEMPTS_MAX {
        match open() {
            Err(why)
                if why
                    .raw_os_error()
                    .is_some_and(|code| NO_DESCRIPTOR.contains(&code)) =>
            {
                std::thread::sleep(DESCRIPTOR_PAUSE);
            }
            opened => return opened,
        }
    }
    open()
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
        let read = |e: &io::Error| failed("list", "the directory", e);
        let mut files = Vec::new();
        for entry in retry_open(|| std::fs::read_dir(&self.dir)).map_err(|e| read(&e))? {
            let entry = entry.map_err(|e| read(&e))?;
            let meta = match entry.metadata() {
                // Another thread has just renamed a spare; a later listing shows its new name.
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
        let made = self.allocate(file, len);
        self.close(file);
        made.map_err(|error| {
            // Do not leave a partial file behind.
            let _ = std::fs::remove_file(self.dir.join(file));
            failed("create", file, &error)
        })
    }

    fn read_at(&self, file: &str, at: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.with("read", file, |f| f.read_exact_at(buf, at))
    }

    fn prefetch(&self, file: &str, range: std::ops::Range<u64>) {
        // The reads that follow report any failure.
        drop(self.with_handle(file, |f| catena_platform::file::prefetch(f, range)));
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
        retry_open(|| File::open(&self.dir))
            .and_then(|f| f.sync_all())
            .map_err(|e| failed("sync", "the directory", &e))
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
            .map_err(|e| failed("rename", from, &e))?;
        // Reopen by name next time: another thread may have put a different file under the old
        // name.
        self.close(from);
        self.close(to);
        Ok(())
    }

    fn remove(&mut self, file: &str) -> Result<(), DiskError> {
        self.close(file);
        std::fs::remove_file(self.dir.join(file)).map_err(|e| failed("remove", file, &e))
    }
}

/// Alignment of buffers, offsets and lengths: the largest sector size of common disks.
const BLOCK_BYTES: usize = 4 << 10;
/// Maximum size of one write.
const BUFFER_BYTES: usize = 1 << 20;

/// Appends to a file that holds only zeros after `end`.
///
/// Appended data is synced at once and seldom read. Through the page cache, each append would
/// allocate pages and each fsync would have to walk them. The device sees the same writes with
/// `O_DIRECT`: whole blocks, the first of which starts with its previous contents.
#[derive(Debug)]
struct Appender {
    file: File,
    end: u64,
    /// The write buffer. From its first aligned byte, it holds the written part of the block that
    /// contains `end`.
    memory: Box<[u8]>,
}

impl Appender {
    /// Opens a file for appending at `end`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`], here or from [`Appender::append`], if the file does not
    /// support direct I/O.
    fn open(path: &Path, end: u64) -> io::Result<Self> {
        let file = catena_platform::file::open_direct(path)?;
        if !file.metadata()?.len().is_multiple_of(BLOCK_BYTES as u64) {
            // Writing the last block would extend the file.
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut memory = vec![0; BUFFER_BYTES + BLOCK_BYTES].into_boxed_slice();
        let partial = end % BLOCK_BYTES as u64;
        if partial > 0 {
            file.read_exact_at(&mut aligned(&mut memory)[..BLOCK_BYTES], end - partial)?;
        }
        Ok(Self { file, end, memory })
    }

    /// Returns the offset of the next append.
    const fn end(&self) -> u64 {
        self.end
    }

    /// Appends `bytes`. They are durable only after an fsync, because the device has its own cache.
    fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let buffer = aligned(&mut self.memory);
        while !bytes.is_empty() {
            let partial = (self.end % BLOCK_BYTES as u64) as usize;
            let (part, rest) = bytes.split_at(bytes.len().min(BUFFER_BYTES - partial));
            let used = partial + part.len();
            let blocks = &mut buffer[..used.next_multiple_of(BLOCK_BYTES)];
            blocks[partial..used].copy_from_slice(part);
            blocks[used..].fill(0);
            self.file.write_all_at(blocks, self.end - partial as u64)?;
            blocks.copy_within(used - used % BLOCK_BYTES..used, 0);
            self.end += part.len() as u64;
            bytes = rest;
        }
        Ok(())
    }
}

fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let address = memory.as_ptr().addr();
    &mut memory[address.next_multiple_of(BLOCK_BYTES) - address..]
}
