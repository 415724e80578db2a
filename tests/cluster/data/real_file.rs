//! Loads a real file of at least 100,000 lines into two chains through the SDK, and reads it back
//! byte for byte with one scan, before and after killing every node.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use catena_client::{Client, Error, Options, ScanRange};
use catena_testkit::{WAIT_TIMEOUT, require};
use tokio::runtime::Runtime;

use crate::harness::Cluster;

const LINES_MIN: usize = 100_000;
/// Longer files are truncated: more lines take time and test nothing new.
const LINES_MAX: usize = 120_000;
/// The number of concurrent writers.
const WRITERS: usize = 64;
/// Longer lines are skipped, because they come from binary files.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Sources of many lines on a machine with Debian and Rust, in order of preference.
const SOURCES: &[fn() -> Vec<u8>] = &[word_list, package_indexes, installed_files, crate_sources];

fn word_list() -> Vec<u8> {
    let names = ["words", "american-english", "british-english"];
    let lists = names.map(|name| Path::new("/usr/share/dict").join(name));
    let mut files = lists
        .into_iter()
        .filter_map(|path| std::fs::read(path).ok());
    files.next().unwrap_or_default()
}

/// Reads Debian's package indexes through apt's helper, because they may be compressed.
fn package_indexes() -> Vec<u8> {
    let mut files = files_below(Path::new("/var/lib/apt/lists"), 0);
    files.retain(|path| path.to_string_lossy().contains("_Packages"));
    files.sort_by_key(|path| {
        let bytes = path.metadata().map_or(0, |found| found.len());
        std::cmp::Reverse(bytes)
    });
    gather(&files, |path| {
        let unpacked = Command::new("/usr/lib/apt/apt-helper")
            .arg("cat-file")
            .arg(path)
            .stderr(Stdio::null())
            .output();
        unpacked.map_or_else(|_| Vec::new(), |output| output.stdout)
    })
}

/// Reads dpkg's lists of installed files.
fn installed_files() -> Vec<u8> {
    let mut files = files_below(Path::new("/var/lib/dpkg/info"), 0);
    files.retain(|path| path.extension().is_some_and(|end| end == "list"));
    gather(&files, |path| std::fs::read(path).unwrap_or_default())
}

/// Reads the crate sources in Cargo's registry cache.
fn crate_sources() -> Vec<u8> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")));
    let Some(home) = home else {
        return Vec::new();
    };
    let mut files = files_below(&home.join("registry/src"), 8);
    files.retain(|path| path.extension().is_some_and(|end| end == "rs"));
    gather(&files, |path| std::fs::read(path).unwrap_or_default())
}

/// Returns the files in `dir` and in up to `depth` levels of subdirectories.
fn files_below(dir: &Path, depth: usize) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_file() => found.push(entry.path()),
            Ok(kind) if kind.is_dir() && depth > 0 => {
                found.extend(files_below(&entry.path(), depth - 1));
            }
            _ => {}
        }
    }
    found.sort();
    found
}

/// Concatenates files until there are more than `LINES_MAX` lines.
fn gather(files: &[PathBuf], read: impl Fn(&Path) -> Vec<u8>) -> Vec<u8> {
    let (mut bytes, mut lines) = (Vec::new(), 0);
    for path in files {
        let more = read(path);
        lines += more.split(|byte| *byte == b'\n').count();
        bytes.extend(more);
        if lines > LINES_MAX {
            break;
        }
    }
    bytes
}

/// Returns the lines, with their line endings, of the first source that has enough.
fn real_lines() -> Option<Vec<Vec<u8>>> {
    SOURCES.iter().find_map(|source| {
        let bytes = source();
        let lines = bytes.split_inclusive(|byte| *byte == b'\n');
        let lines: Vec<Vec<u8>> = lines
            .filter(|line| line.len() <= LINE_BYTES_MAX)
            .take(LINES_MAX)
            .map(<[u8]>::to_vec)
            .collect();
        (lines.len() >= LINES_MIN).then_some(lines)
    })
}

fn key(line: usize) -> String {
    format!("line/{line:08}")
}

async fn load(client: &Client, lines: &Arc<Vec<Vec<u8>>>) {
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (client, lines) = (client.clone(), Arc::clone(lines));
            tokio::spawn(async move {
                for line in (writer..lines.len()).step_by(WRITERS) {
                    let put = client.put(key(line), lines[line].clone()).await;
                    put.unwrap_or_else(|error| panic!("line {line}: {error}"));
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.expect("the writer completes");
    }
}

/// Reads the file back with one scan. Returns its bytes and its number of lines.
async fn read_back(client: &Client) -> Result<(Vec<u8>, usize), Error> {
    let (mut bytes, mut lines) = (Vec::new(), 0);
    let mut scan = client.scan(ScanRange::prefix("line/"));
    while let Some(row) = scan.next().await? {
        assert_eq!(row.key, key(lines).as_bytes());
        bytes.extend_from_slice(&row.value);
        lines += 1;
    }
    Ok((bytes, lines))
}

#[track_caller]
fn assert_equal(found: Result<(Vec<u8>, usize), Error>, lines: &[Vec<u8>]) {
    let (bytes, count) = found.expect("the file is read back");
    assert_eq!(count, lines.len());
    // `assert_eq` would print both files on failure.
    assert!(bytes == lines.concat(), "the file came back changed");
}

#[test]
#[ignore = "slow"]
fn a_real_file_round_trips_and_survives_killing_every_node() {
    let Some(lines) = real_lines() else {
        require::skip(
            "real-file",
            "neither a word list, package indexes, dpkg's lists nor crate sources have 100,000 lines",
        );
        return;
    };
    let lines = Arc::new(lines);
    let mut cluster = Cluster::start(&["--split-keys", "line/00050000"]);
    let runtime = Runtime::new().expect("a runtime");
    let options = Options {
        timeout: WAIT_TIMEOUT,
        ..Options::default()
    };
    let connect = Client::connect(cluster.ready().endpoints.clone(), options);
    let client = runtime.block_on(connect).expect("a cluster");
    runtime.block_on(load(&client, &lines));
    assert_equal(runtime.block_on(read_back(&client)), &lines);

    cluster.kill_all();
    for id in cluster.node_ids() {
        cluster.restart(id);
    }
    cluster.wait_healthy();
    assert_equal(runtime.block_on(read_back(&client)), &lines);
}
