//! Tests of the faulty disk itself, through ordinary file system calls.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use catena_jepsen::live::disks::{DiskFault, FaultyDisk, ROOM_LEFT_BYTES, SlowDisk, SmallDisk};
use catena_testkit::{require, wait_until};
use rustix::fs::{FallocateFlags, fallocate};

use crate::disks::{can_mount, mount_after_power_cut, mount_disk};

/// The error code of a failed disk.
const EIO: Option<i32> = Some(5);

fn sync(dir: &std::path::Path) {
    let opened = File::open(dir).expect("a directory");
    opened.sync_all().expect("synced");
}

#[test]
#[ignore = "slow"]
fn the_disk_behaves_like_an_ordinary_file_system() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    if !can_mount() {
        return;
    }
    let (dir, disk) = mount_disk(1);
    let at = |name: &str| dir.path().join(name);
    fs::create_dir_all(at("a/b")).expect("created");
    fs::write(at("a/b/f"), b"hello").expect("written");
    fs::rename(at("a/b/f"), at("a/g")).expect("renamed");
    fs::remove_dir(at("a/b")).expect("removed");
    assert_eq!(fs::read(at("a/g")).expect("read"), b"hello");
    assert!(
        fs::remove_dir(at("a")).is_err(),
        "the directory is not empty"
    );
    // Append, truncate, extend and preallocate.
    let open = || OpenOptions::new().read(true).append(true).open(at("a/g"));
    let mut file = open().expect("opened");
    file.write_all(b" world").expect("appended");
    file.set_len(8).expect("shortened");
    file.set_len(10).expect("grown");
    let mut text = Vec::new();
    file.seek(SeekFrom::Start(0)).expect("at the beginning");
    file.read_to_end(&mut text).expect("read");
    assert_eq!(text, b"hello wo\0\0");
    fallocate(&file, FallocateFlags::empty(), 0, 1 << 20).expect("preallocated");
    file.sync_data().expect("synced");
    assert_eq!(file.metadata().expect("known").len(), 1 << 20);
    // An unlinked file stays readable while it is open.
    fs::remove_file(at("a/g")).expect("removed");
    assert!(!at("a/g").exists());
    let mut five = [0; 5];
    file.read_exact_at(&mut five, 0).expect("read");
    assert_eq!(&five, b"hello");
    // File locks are exclusive.
    let (one, two) = (File::create(at("l")), File::create(at("l")));
    let (one, two) = (one.expect("created"), two.expect("created"));
    one.try_lock().expect("free");
    assert!(two.try_lock().is_err());
    drop(one);
    two.try_lock().expect("free again");
    // A large directory can be deleted while it is being listed.
    fs::create_dir(at("many")).expect("created");
    for no in 0..3000 {
        File::create(at(&format!("many/{no}"))).expect("created");
    }
    assert_eq!(fs::read_dir(at("many")).expect("read").count(), 3000);
    fs::remove_dir_all(at("many")).expect("removed");
    assert_eq!(disk.blocked_calls(), 0);
}

#[test]
fn a_power_cut_loses_unsynced_writes_and_those_of_a_failed_sync() {
    if !can_mount() {
        return;
    }
    let (dir, disk) = mount_disk(2);
    let path = dir.path().join("f");
    let file = File::create(&path).expect("created");
    file.write_all_at(&[1; 4096], 0).expect("written");
    file.sync_all().expect("synced");
    sync(dir.path());
    let mut left = Vec::new();
    for seed in 0..12 {
        file.write_all_at(&[2; 2048], 1024).expect("written");
        let (copy_dir, _copy) = mount_after_power_cut(&disk, seed);
        let found = fs::read(copy_dir.path().join("f")).expect("the target exists");
        assert_eq!((found.len(), found[0], found[4095]), (4096, 1, 1));
        left.push(found);
    }
    left.sort();
    left.dedup();
    assert!(left.len() > 3, "different seeds must lose different data");
    disk.set(DiskFault::SyncFails);
    let failed = file.sync_all().expect_err("the fsync fails");
    assert_eq!(failed.raw_os_error(), EIO);
    disk.heal();
    file.sync_all().expect("the next fsync reports success");
    assert_eq!(fs::read(&path).expect("read")[1024], 2);
    disk.cut_power();
    assert_eq!(file.sync_all().expect_err("no power").raw_os_error(), EIO);
    disk.restore_power();
    assert_eq!(fs::read(&path).expect("read"), [1; 4096]);
    assert!(
        file.sync_all().is_err(),
        "files opened before the power cut must stay unusable"
    );
}

#[test]
fn ignored_syncs_lose_data_and_a_full_disk_refuses_writes() {
    if !can_mount() {
        return;
    }
    let (dir, disk) = mount_disk(3);
    let path = dir.path().join("f");
    fs::write(&path, [1; 9000]).expect("written");
    disk.sync_all();
    disk.set(DiskFault::Lies);
    let file = OpenOptions::new().write(true).open(&path).expect("opened");
    file.write_all_at(&[2; 9000], 0).expect("written");
    file.sync_all().expect("the fsync reports success");
    let lost = (0..10).filter(|seed| {
        let (dir, _copy) = mount_after_power_cut(&disk, *seed);
        fs::read(dir.path().join("f")).expect("read") != [2; 9000]
    });
    assert!(lost.count() > 2);
    disk.set(DiskFault::Full);
    let much = vec![3; usize::try_from(ROOM_LEFT_BYTES).expect("small")];
    file.write_all_at(&much, 0).expect("a little space is left");
    let full = file.write_all_at(&much, 1 << 30).expect_err("full");
    assert_eq!(full.kind(), ErrorKind::StorageFull);
    disk.heal();
    file.write_all_at(&much, 1 << 30).expect("written");
}

#[test]
fn a_process_blocked_on_a_hung_disk_can_be_killed_and_others_resume_after_healing() {
    if !can_mount() {
        return;
    }
    let (dir, disk) = mount_disk(4);
    fs::write(dir.path().join("f"), "text").expect("written");
    disk.set(DiskFault::WritesHang);
    assert_eq!(
        fs::read(dir.path().join("f")).expect("reads still succeed"),
        b"text"
    );
    let writer = |name: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", "echo more > \"$1\"", "sh"]);
        let command = command.arg(dir.path().join(name)).stderr(Stdio::null());
        command.spawn().expect("a shell")
    };
    let mut killed = writer("g");
    wait_until("the writer blocks on the disk", || {
        disk.blocked_calls() == 1
    });
    killed.kill().expect("killed");
    disk.fail_blocked_calls();
    assert!(!killed.wait().expect("the process exits").success());
    let mut survivor = writer("h");
    wait_until("the writer blocks on the disk", || {
        disk.blocked_calls() == 1
    });
    disk.heal();
    assert!(survivor.wait().expect("the process exits").success());
    assert_eq!(fs::read(dir.path().join("h")).expect("read"), b"more\n");
    assert!(!dir.path().join("g").exists());
    disk.set(DiskFault::Slow(Duration::from_millis(1)));
    sync(dir.path());
}

#[test]
fn a_real_disk_can_be_throttled_for_one_process() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    const BYTES_PER_S: u64 = 1 << 20;
    let slow = match SlowDisk::new(dir.path(), BYTES_PER_S) {
        Ok(slow) => slow,
        Err(error) => return require::skip("blkio", &error.to_string()),
    };
    let write = "read -r go && dd if=/dev/zero of=\"$1\" bs=256k count=4 conv=fsync";
    let mut writer = Command::new("sh")
        .args(["-c", write, "sh"])
        .arg(dir.path().join("f"))
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("a shell");
    slow.add_process(writer.id()).expect("the target exists");
    let began = Instant::now();
    let mut go = writer.stdin.take().expect("a pipe");
    go.write_all(b"go\n").expect("written");
    assert!(writer.wait().expect("the process exits").success());
    // A busy machine only makes it slower. Without the throttle, this takes a few milliseconds.
    assert!(began.elapsed() > Duration::from_millis(500));
}

#[test]
fn no_mount_outlives_its_handle_or_its_process() {
    if !can_mount() {
        return;
    }
    let mounted = |dir: &std::path::Path| {
        let mounts = fs::read_to_string("/proc/self/mounts").expect("mounts");
        mounts.contains(&dir.display().to_string())
    };
    let (dir, disk) = mount_disk(5);
    assert!(mounted(dir.path()));
    drop(disk);
    assert!(!mounted(dir.path()));
    let small = SmallDisk::mount(dir.path(), 1 << 20).expect("mounted");
    let full = fs::write(dir.path().join("f"), vec![1; 2 << 20]).expect_err("full");
    assert_eq!(full.kind(), ErrorKind::StorageFull);
    small.resize(4 << 20).expect("resized");
    fs::write(dir.path().join("f"), vec![1; 2 << 20]).expect("written");
    drop(small);
    assert!(!mounted(dir.path()));
    // Kill a process that holds a mount.
    let mut holder = Command::new(std::env::current_exe().expect("this program"))
        .args([
            "--exact",
            "disks::mounted::helper_mounts_until_killed",
            "--ignored",
        ])
        .env("CATENA_TEST_DIR", dir.path())
        .stdout(Stdio::null())
        .spawn()
        .expect("the process starts");
    wait_until("the child has mounted the disk", || mounted(dir.path()));
    holder.kill().expect("killed");
    holder.wait().expect("the process exits");
    wait_until("the mount is gone", || !mounted(dir.path()));
}

#[test]
#[ignore = "not a test: the process that `no_mount_outlives_its_handle_or_its_process` kills"]
fn helper_mounts_until_killed() {
    let Ok(dir) = std::env::var("CATENA_TEST_DIR") else {
        return;
    };
    let disk = FaultyDisk::mount(dir.as_ref(), 1).expect("mounted");
    disk.set(DiskFault::WritesHang);
    // This write blocks on the process's own mount, so the kernel cannot end the process until the
    // mount is gone.
    let _ = fs::write(std::path::Path::new(&dir).join("f"), "x");
}
