//! The FUSE adapter: translates the kernel's calls into operations on the disk model, through the
//! fault injector.
//!
//! By default the kernel caches no names or attributes, so a power cut is visible at once. It does
//! cache pages, which memory-mapped files need; each `open` drops them. File locks are left to the
//! kernel.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fuser::{
    AccessFlags, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLseek, ReplyOpen, ReplyStatfs,
    ReplyStatx, ReplyWrite, ReplyXattr, Request, SecurityContext, SetAttr, StatxMask, Whence,
    WriteFlags,
};

use super::contents::{BLOCK_BYTES, Contents};
use super::injector::{Call, CallError, Disk, DiskFault, Injector};
use super::tree::{FsError, Ino, Kind, Node, ROOT, Tree};

/// Number of blocks reported by a disk without a capacity limit: 1 TiB.
const UNLIMITED_BLOCKS: u64 = 1 << 28;

/// The FUSE file system of one faulty disk.
pub(super) struct FuseAdapter(pub(super) Arc<Injector>);

impl From<CallError> for Errno {
    fn from(why: CallError) -> Self {
        match why {
            CallError::Io | CallError::Fs(FsError::Stale) => Self::EIO,
            CallError::Fs(FsError::NotFound) => Self::ENOENT,
            CallError::Fs(FsError::Exists) => Self::EEXIST,
            CallError::Fs(FsError::NotEmpty) => Self::ENOTEMPTY,
            CallError::Fs(FsError::NotADirectory) => Self::ENOTDIR,
            CallError::Fs(FsError::IsADirectory) => Self::EISDIR,
            CallError::Fs(FsError::Full) => Self::ENOSPC,
        }
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "file timestamps are reported, and affect no decision"
)]
fn now() -> SystemTime {
    SystemTime::now()
}

const fn kind(node: &Node) -> FileType {
    match node.kind {
        Kind::File(_) => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::Link(_) => FileType::Symlink,
    }
}

fn attributes(tree: &Tree, ino: Ino) -> Result<FileAttr, CallError> {
    let node = tree.node(ino)?;
    let (size, blocks) = match &node.kind {
        Kind::File(contents) => (contents.len(), contents.allocated()),
        Kind::Directory => (0, 0),
        Kind::Link(target) => (target.as_os_str().len() as u64, 0),
    };
    Ok(FileAttr {
        ino: INodeNo(ino),
        size,
        blocks: blocks * (BLOCK_BYTES as u64 / 512),
        atime: node.changed,
        mtime: node.changed,
        ctime: node.changed,
        crtime: node.changed,
        kind: kind(node),
        perm: node.mode,
        nlink: if matches!(node.kind, Kind::Directory) {
            2
        } else {
            1
        },
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_BYTES as u32,
        flags: 0,
    })
}

/// Returns the disk, unless `handle` predates a power cut.
fn with_handle(
    disk: Result<&mut Disk, CallError>,
    handle: FileHandle,
) -> Result<&mut Disk, CallError> {
    let disk = disk?;
    if disk.tree.is_open(handle.0) {
        Ok(disk)
    } else {
        Err(FsError::Stale.into())
    }
}

fn check_writable(disk: &Disk) -> Result<(), CallError> {
    match disk.fault {
        DiskFault::WriteFails => Err(CallError::Io),
        _ => Ok(()),
    }
}

fn write(disk: &mut Disk, ino: Ino, at: u64, bytes: &[u8]) -> Result<u32, CallError> {
    disk.tree.check_space(ino, at, bytes.len() as u64)?;
    disk.tree.node_mut(ino)?.changed = now();
    let file = disk.tree.file(ino)?;
    if disk.fault == DiskFault::WriteFails {
        file.write(at, &bytes[..bytes.len() / 2]);
        return Err(CallError::Io);
    }
    file.write(at, bytes);
    Ok(u32::try_from(bytes.len()).unwrap_or(u32::MAX))
}

fn sync(disk: &mut Disk, ino: Ino) -> Result<(), CallError> {
    match disk.fault {
        DiskFault::SyncFails | DiskFault::WriteFails => {
            disk.tree.file(ino)?.fail_sync();
            Err(CallError::Io)
        }
        DiskFault::Lies => Ok(()),
        _ => {
            disk.tree.file(ino)?.sync();
            Ok(())
        }
    }
}

/// Syncs a directory. After a failed sync the changes stay pending and a later sync persists them,
/// as in a journal.
fn sync_dir(disk: &mut Disk, dir: Ino) -> Result<(), CallError> {
    match disk.fault {
        DiskFault::SyncFails | DiskFault::WriteFails => return Err(CallError::Io),
        DiskFault::Lies => {}
        _ => disk.tree.sync_dir(dir),
    }
    Ok(())
}

fn make(
    disk: &mut Disk,
    dir: Ino,
    name: &OsStr,
    kind: Kind,
    mode: Mode,
) -> Result<FileAttr, CallError> {
    check_writable(disk)?;
    let node = Node {
        kind,
        mode: mode.bits(),
        changed: now(),
    };
    let ino = disk.tree.make(dir, name, node)?;
    attributes(&disk.tree, ino)
}

fn reply_empty(reply: ReplyEmpty, done: Result<(), CallError>) {
    match done {
        Ok(()) => reply.ok(),
        Err(why) => reply.error(why.into()),
    }
}

fn reply_entry(reply: ReplyEntry, ttl: Duration, done: Result<FileAttr, CallError>) {
    match done {
        Ok(found) => reply.entry(&ttl, &found, Generation(0)),
        Err(why) => reply.error(why.into()),
    }
}

impl Filesystem for FuseAdapter {
    fn lookup(&self, _: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let ttl = self.0.cache_ttl();
        let name = name.to_owned();
        self.0.call(Call::Read, move |disk| {
            let found = disk.and_then(|disk| {
                let ino = disk.tree.find(dir.0, &name)?;
                attributes(&disk.tree, ino)
            });
            reply_entry(reply, ttl, found);
        });
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let ttl = self.0.cache_ttl();
        // The root always exists, so a check whether the disk is mounted never blocks.
        let call = if ino.0 == ROOT {
            self.0.with(|disk| attributes(&disk.tree, ROOT))
        } else {
            return self.0.call(Call::Read, move |disk| {
                match disk.and_then(|disk| attributes(&disk.tree, ino.0)) {
                    Ok(found) => reply.attr(&ttl, &found),
                    Err(why) => reply.error(why.into()),
                }
            });
        };
        match call {
            Ok(found) => reply.attr(&ttl, &found),
            Err(why) => reply.error(why.into()),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        SetAttr { mode, size, .. }: SetAttr,
        _: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let ttl = self.0.cache_ttl();
        self.0.call(Call::Write, move |disk| {
            let done = disk.and_then(|disk| {
                check_writable(disk)?;
                let node = disk.tree.node_mut(ino.0)?;
                node.changed = now();
                if let Some(mode) = mode {
                    node.mode = mode.bits();
                }
                if let Some(size) = size {
                    disk.tree.file(ino.0)?.set_len(size);
                }
                attributes(&disk.tree, ino.0)
            });
            match done {
                Ok(found) => reply.attr(&ttl, &found),
                Err(why) => reply.error(why.into()),
            }
        });
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        self.0.call(Call::Read, move |disk| {
            let node = disk.and_then(|disk| Ok(disk.tree.node(ino.0)?));
            match node.map(|node| &node.kind) {
                Ok(Kind::Link(target)) => reply.data(target.as_os_str().as_encoded_bytes()),
                Ok(_) => reply.error(Errno::EINVAL),
                Err(why) => reply.error(why.into()),
            }
        });
    }

    fn mkdir(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let ttl = self.0.cache_ttl();
        let name = name.to_owned();
        self.0.call(Call::Write, move |disk| {
            let make = |disk| make(disk, dir.0, &name, Kind::Directory, mode & !umask);
            reply_entry(reply, ttl, disk.and_then(make));
        });
    }

    fn symlink(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let ttl = self.0.cache_ttl();
        let (name, kind) = (name.to_owned(), Kind::Link(target.to_owned()));
        self.0.call(Call::Write, move |disk| {
            let make = |disk| make(disk, dir.0, &name, kind, Mode::from_bits_truncate(0o777));
            reply_entry(reply, ttl, disk.and_then(make));
        });
    }

    fn link(&self, _: &Request, ino: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let ttl = self.0.cache_ttl();
        let name = name.to_owned();
        self.0.call(Call::Write, move |disk| {
            let done = disk.and_then(|disk| {
                check_writable(disk)?;
                disk.tree.link(ino.0, dir.0, &name)?;
                attributes(&disk.tree, ino.0)
            });
            reply_entry(reply, ttl, done);
        });
    }

    fn unlink(&self, _: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(dir, name, false, reply);
    }

    fn rmdir(&self, _: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(dir, name, true, reply);
    }

    fn rename(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        new_dir: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let replace = !flags.contains(RenameFlags::RENAME_NOREPLACE);
        if !(flags - RenameFlags::RENAME_NOREPLACE).is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let (name, new_name) = (name.to_owned(), new_name.to_owned());
        self.0.call(Call::Write, move |disk| {
            let done = disk.and_then(|disk| {
                check_writable(disk)?;
                let (from, to) = ((dir.0, &*name), (new_dir.0, &*new_name));
                Ok(disk.tree.rename(from, to, replace)?)
            });
            reply_empty(reply, done);
        });
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        self.0.call(Call::Read, move |disk| {
            match disk.and_then(|disk| Ok(disk.tree.open(ino.0)?)) {
                Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::empty()),
                Err(why) => reply.error(why.into()),
            }
        });
    }

    fn create(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let ttl = self.0.cache_ttl();
        let name = name.to_owned();
        self.0.call(Call::Write, move |disk| {
            let done = disk.and_then(|disk| {
                let kind = Kind::File(Contents::default());
                let made = make(disk, dir.0, &name, kind, mode & !umask)?;
                Ok((made, disk.tree.open(made.ino.0)?))
            });
            match done {
                Ok((made, handle)) => {
                    let handle = FileHandle(handle);
                    reply.created(&ttl, &made, Generation(0), handle, FopenFlags::empty());
                }
                Err(why) => reply.error(why.into()),
            }
        });
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        at: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.0.call(Call::Read, move |disk| {
            let found = with_handle(disk, handle)
                .and_then(|disk| Ok(disk.tree.file(ino.0)?.read(at, size as usize)));
            match found {
                Ok(bytes) => reply.data(&bytes),
                Err(why) => reply.error(why.into()),
            }
        });
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        at: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let data = data.to_vec();
        self.0.call(Call::Write, move |disk| {
            match with_handle(disk, handle).and_then(|disk| write(disk, ino.0, at, &data)) {
                Ok(written) => reply.written(written),
                Err(why) => reply.error(why.into()),
            }
        });
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        at: u64,
        len: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let keeps_size = mode == FallocateFlags::FALLOC_FL_KEEP_SIZE;
        if !(keeps_size || mode.is_empty()) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.0.call(Call::Write, move |disk| {
            let done = with_handle(disk, handle).and_then(|disk| {
                check_writable(disk)?;
                disk.tree.check_space(ino.0, at, len)?;
                disk.tree.file(ino.0)?.allocate(at, len, keeps_size);
                Ok(())
            });
            reply_empty(reply, done);
        });
    }

    fn fsync(&self, _: &Request, ino: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        self.0.call(Call::Sync, move |disk| {
            let done = with_handle(disk, handle).and_then(|disk| sync(disk, ino.0));
            reply_empty(reply, done);
        });
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        // Closing never blocks on the disk.
        self.0.with(|disk| disk.tree.close(handle.0));
        reply.ok();
    }

    fn opendir(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.0.call(Call::Read, move |disk| {
            match disk.and_then(|disk| Ok(disk.tree.open_dir(ino.0)?)) {
                Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::empty()),
                Err(why) => reply.error(why.into()),
            }
        });
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        from: u64,
        mut reply: ReplyDirectory,
    ) {
        self.0.call(Call::Read, move |disk| {
            let disk = match with_handle(disk, handle) {
                Ok(disk) => disk,
                Err(why) => return reply.error(why.into()),
            };
            let listed = disk.tree.listed(handle.0).unwrap_or_default();
            let own = [(OsStr::new("."), ino.0), (OsStr::new(".."), ino.0)];
            let all = own
                .into_iter()
                .chain(listed.iter().map(|(n, i)| (n.as_os_str(), *i)));
            for (at, (name, ino)) in (1..)
                .zip(all)
                .skip(usize::try_from(from).unwrap_or(usize::MAX))
            {
                // An entry that was removed meanwhile no longer has a type.
                let kind = disk.tree.node(ino).map_or(FileType::RegularFile, kind);
                if reply.add(INodeNo(ino), at, kind, name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.0.with(|disk| disk.tree.close(handle.0));
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        self.0.call(Call::Sync, move |disk| {
            let done = with_handle(disk, handle).and_then(|disk| sync_dir(disk, ino.0));
            reply_empty(reply, done);
        });
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let (used, capacity) = self.0.with(|disk| disk.tree.usage());
        let all = capacity.unwrap_or(UNLIMITED_BLOCKS).max(used);
        let block = BLOCK_BYTES as u32;
        reply.statfs(all, all - used, all - used, 0, 0, block, 255, block);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    // Optional calls: after one ENOSYS the kernel stops sending them.
    fn statx(
        &self,
        _: &Request,
        _: INodeNo,
        _: Option<FileHandle>,
        _: StatxMask,
        reply: ReplyStatx,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn access(&self, _: &Request, _: INodeNo, _: AccessFlags, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn lseek(&self, _: &Request, _: INodeNo, _: FileHandle, _: u64, _: Whence, reply: ReplyLseek) {
        reply.error(Errno::ENOSYS);
    }
}

impl FuseAdapter {
    fn remove(&self, dir: INodeNo, name: &OsStr, is_dir: bool, reply: ReplyEmpty) {
        let name = name.to_owned();
        self.0.call(Call::Write, move |disk| {
            let done = disk.and_then(|disk| {
                check_writable(disk)?;
                Ok(disk.tree.remove(dir.0, &name, is_dir)?)
            });
            reply_empty(reply, done);
        });
    }
}
