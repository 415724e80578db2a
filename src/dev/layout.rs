//! The directory of a local cluster: its files, its lock, and recovery from an interrupted
//! creation.
//!
//! ```text
//! DIR/cluster.json      IDs, addresses and engine; written last, so it marks a complete directory
//! DIR/cluster.json.new  written first during creation, so it marks leftovers as safe to delete
//! DIR/flags.json        the flags that the cluster was created with
//! DIR/lock              held while `catena dev` runs on the directory
//! DIR/settings.toml     a copy of the --settings file, if there was one
//! DIR/certs/            with --secure: the CA, the certificates and the token
//! DIR/store/            the snapshot store
//! DIR/master-N/         the data directory of master N; its log is DIR/master-N.log
//! DIR/node-N/           the data directory of node N; its log is DIR/node-N.log
//! ```

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use catena_daemon::data_dir::{DirLock, try_lock};
use catena_proto::ids::ClusterId;
use serde::{Deserialize, Serialize};

use crate::cli::exit::Failure;

/// The name of `cluster.json` until the cluster is completely created.
const UNFINISHED: &str = "cluster.json.new";
/// The timeout for acquiring the directory lock, which a `catena dev` that was just killed may
/// still hold.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// The contents of `cluster.json`: everything that must stay the same across restarts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterFile {
    /// The cluster's ID.
    pub(crate) cluster_id: ClusterId,
    /// The nodes' storage engine.
    pub(crate) engine: String,
    /// The masters, ordered by ID. May be empty.
    #[serde(default)]
    pub(crate) masters: Vec<NodeEntry>,
    /// The nodes, ordered by ID.
    pub(crate) nodes: Vec<NodeEntry>,
    /// The bootstrap parameters, until the cluster has been created. Without them, a master whose
    /// data directory was wiped refuses to start, as it must: it has lost its Raft votes.
    #[serde(default)]
    pub(crate) to_bootstrap: Option<BootstrapEntry>,
    /// True if the processes require TLS and enforce authorization.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) secure: bool,
}

/// The parameters from which the masters bootstrap the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootstrapEntry {
    /// Replicas per shard.
    pub(crate) replicas: u32,
    /// The number of nodes that the initial chains are spread over.
    #[serde(default)]
    pub(crate) nodes: u32,
    /// The shard boundaries.
    pub(crate) split_keys: Vec<String>,
    /// True if `settings.toml` exists.
    pub(crate) settings: bool,
}

/// A node or master and its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeEntry {
    /// The node or master ID.
    pub(crate) id: u64,
    /// The gRPC address.
    pub(crate) addr: SocketAddr,
    /// The HTTP address.
    pub(crate) http: SocketAddr,
    /// A node's address for Redis clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resp: Option<SocketAddr>,
    /// A node's address for etcd clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) etcd: Option<SocketAddr>,
    /// A node's failure domain; empty when it has none.
    #[serde(default)]
    pub(crate) zone: String,
}

/// The locked directory of a local cluster.
#[derive(Debug)]
pub(crate) struct Layout {
    dir: PathBuf,
    /// The lock on the directory. The kernel releases it when the process ends, even if it is
    /// killed.
    _lock: DirLock,
    /// The temporary directory, if no `--dir` was given. It is deleted when dropped.
    temporary: Option<tempfile::TempDir>,
}

impl Layout {
    /// Creates and locks `dir`, or a temporary directory.
    pub(crate) fn open(dir: Option<&Path>) -> Result<Self, Failure> {
        let what = |dir: &Path| format!("opening directory {}", dir.display());
        let failed = |dir: &Path, why: &dyn std::fmt::Display| {
            Failure::local(what(dir), why, "choose a writable directory with --dir")
        };
        let (dir, temporary) = match dir {
            Some(dir) => (dir.to_owned(), None),
            None => {
                let created = tempfile::Builder::new().prefix("catena-dev-").tempdir();
                let created = created.map_err(|why| failed(&std::env::temp_dir(), &why))?;
                (created.path().to_owned(), Some(created))
            }
        };
        std::fs::create_dir_all(&dir).map_err(|why| failed(&dir, &why))?;
        // Absolute paths make the servers' command lines work from any working directory.
        let dir = dir.canonicalize().map_err(|why| failed(&dir, &why))?;
        let started = Instant::now();
        let mut locked = try_lock(&dir);
        while matches!(locked, Ok(None)) && started.elapsed() < LOCK_TIMEOUT {
            std::thread::sleep(LOCK_RETRY);
            locked = try_lock(&dir);
        }
        match locked {
            Ok(Some(lock)) => Ok(Self {
                dir,
                _lock: lock,
                temporary,
            }),
            Err(why) => Err(failed(&dir, &why)),
            Ok(None) => Err(Failure::local(
                what(&dir),
                "another `catena dev` is using it",
                "stop that process, or choose another directory",
            )),
        }
    }

    /// Returns true if the directory is deleted at exit.
    pub(crate) fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    /// Returns the absolute path of the cluster's directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns a node's data directory.
    pub(crate) fn node_dir(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    /// Returns a node's log file.
    pub(crate) fn node_log(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.log"))
    }

    /// Returns a master's data directory.
    pub(crate) fn master_dir(&self, id: u64) -> PathBuf {
        self.dir.join(format!("master-{id}"))
    }

    /// Returns a master's log file.
    pub(crate) fn master_log(&self, id: u64) -> PathBuf {
        self.dir.join(format!("master-{id}.log"))
    }

    /// Returns the copy of the settings file that the cluster was created with.
    pub(crate) fn settings_file(&self) -> PathBuf {
        self.dir.join("settings.toml")
    }

    /// Returns the file with the flags that the cluster was created with.
    pub(crate) fn flags_file(&self) -> PathBuf {
        self.dir.join("flags.json")
    }

    /// Returns the directory of the snapshot store.
    pub(crate) fn store_dir(&self) -> PathBuf {
        self.dir.join("store")
    }

    /// Returns the directory of a secured cluster's certificates.
    pub(crate) fn certs_dir(&self) -> PathBuf {
        self.dir.join("certs")
    }

    /// Reads `cluster.json`. Returns `None` if no cluster has been created here yet.
    pub(crate) fn cluster(&self) -> Result<Option<ClusterFile>, Failure> {
        let path = self.dir.join("cluster.json");
        let failed = |why: &dyn std::fmt::Display| {
            Failure::local(
                format!("reading {}", path.display()),
                why,
                "pass --dir with the directory of a local cluster, or with a new one",
            )
        };
        match std::fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text)
                .map(Some)
                .map_err(|why| failed(&why)),
            Err(why) if why.kind() != std::io::ErrorKind::NotFound => Err(failed(&why)),
            Err(_) => match self.leftovers().map_err(|why| failed(&why))? {
                Some(_) => Ok(None),
                None => Err(failed(
                    &"the directory contains other files, and no cluster",
                )),
            },
        }
    }

    /// Lists the files that an interrupted creation left behind. Returns `None` if the directory
    /// holds anything else.
    fn leftovers(&self) -> std::io::Result<Option<Vec<PathBuf>>> {
        let (mut leftovers, mut is_marked) = (Vec::new(), false);
        for entry in std::fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_numbered = |prefix| {
                let rest = name.strip_prefix(prefix);
                rest.is_some_and(|rest: &str| rest.parse::<u32>().is_ok())
            };
            // Release 0.2 left `cluster.json.PID`.
            is_marked |= name == UNFINISHED || is_numbered("cluster.json.");
            let is_ours = ["store", "certs", "settings.toml", "flags.json"].contains(&&*name)
                || ["node-", "flags.json.", "cluster.json."]
                    .into_iter()
                    .any(is_numbered);
            if is_ours {
                leftovers.push(entry.path());
            } else if name != "lock" && name != UNFINISHED {
                return Ok(None);
            }
        }
        Ok((is_marked || leftovers.is_empty()).then_some(leftovers))
    }

    /// Marks the directory as being created, and removes what an interrupted creation left in it.
    /// No daemon has run on those files: they start after [`Layout::finish_creation`].
    pub(crate) fn begin_creation(&self) -> Result<(), Failure> {
        let begin = || -> std::io::Result<()> {
            let leftovers = self.leftovers()?.unwrap_or_default();
            File::create(self.dir.join(UNFINISHED))?;
            for path in leftovers {
                if path.is_dir() {
                    std::fs::remove_dir_all(path)?
                } else {
                    std::fs::remove_file(path)?
                }
            }
            File::open(&self.dir)?.sync_all()
        };
        begin().map_err(|why| write_failed(&self.dir.join(UNFINISHED), &why))
    }

    /// Completes the creation: writes `cluster` to the marker file of [`Layout::begin_creation`],
    /// and renames that file atomically to `cluster.json`.
    pub(crate) fn finish_creation(&self, cluster: &ClusterFile) -> Result<(), Failure> {
        let path = self.dir.join("cluster.json");
        write_and_rename(&self.dir.join(UNFINISHED), &path, cluster)
    }

    /// Replaces `cluster.json`.
    pub(crate) fn write_cluster(&self, cluster: &ClusterFile) -> Result<(), Failure> {
        write_json_atomically(&self.dir.join("cluster.json"), cluster)
    }
}

/// Writes JSON atomically: to a temporary file that is fsynced and then renamed.
pub(crate) fn write_json_atomically(path: &Path, content: &impl Serialize) -> Result<(), Failure> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{}", std::process::id()));
    write_and_rename(Path::new(&temporary), path, content)
}

fn write_and_rename(
    temporary: &Path,
    path: &Path,
    content: &impl Serialize,
) -> Result<(), Failure> {
    let write = || -> std::io::Result<()> {
        let mut text = serde_json::to_vec_pretty(content)?;
        text.push(b'\n');
        let mut file = File::create(temporary)?;
        std::io::Write::write_all(&mut file, &text)?;
        file.sync_all()?;
        std::fs::rename(temporary, path)
    };
    write().map_err(|why| write_failed(path, &why))
}

fn write_failed(path: &Path, why: &std::io::Error) -> Failure {
    Failure::local(
        format!("writing {}", path.display()),
        why,
        "check that the directory exists and is writable",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> ClusterFile {
        ClusterFile {
            cluster_id: ClusterId::new(7),
            engine: "memory".into(),
            masters: Vec::new(),
            to_bootstrap: None,
            secure: false,
            nodes: vec![NodeEntry {
                id: 1,
                addr: SocketAddr::from(([127, 0, 0, 1], 1)),
                http: SocketAddr::from(([127, 0, 0, 1], 2)),
                resp: None,
                etcd: None,
                zone: String::new(),
            }],
        }
    }

    #[test]
    fn cluster_file_round_trips() {
        let dir = tempfile::tempdir().expect("a directory");
        let layout = Layout::open(Some(&dir.path().join("new"))).expect("made");
        assert_eq!(layout.cluster().expect("readable"), None);
        layout.write_cluster(&file()).expect("written");
        assert_eq!(layout.cluster().expect("readable"), Some(file()));
    }

    #[test]
    fn directory_with_unrelated_files_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("thesis.tex"), "x").expect("written");
        let layout = Layout::open(Some(dir.path())).expect("opened");
        let failure = layout.cluster().expect_err("refused");
        assert!(failure.why.contains("other files"), "{}", failure.why);
    }

    #[test]
    fn only_the_leftovers_of_an_interrupted_creation_are_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let layout = Layout::open(Some(dir.path())).expect("opened");
        let make_node = || std::fs::create_dir(layout.node_dir(1)).expect("created");
        std::fs::write(dir.path().join("cluster.json.4711"), "{").expect("as 0.2 left it");
        assert_eq!(layout.cluster().expect("accepted"), None);
        layout.begin_creation().expect("begun");
        make_node();
        assert_eq!(layout.cluster().expect("accepted"), None);
        layout.begin_creation().expect("begun again");
        assert!(!layout.node_dir(1).exists());

        make_node();
        layout.finish_creation(&file()).expect("finished");
        assert_eq!(layout.cluster().expect("readable"), Some(file()));
        std::fs::remove_file(dir.path().join("cluster.json")).expect("removed");
        assert!(layout.cluster().is_err(), "the node may hold data");
    }

    #[test]
    fn directory_is_locked_against_a_second_cluster() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = Layout::open(Some(dir.path())).expect("opened");
        let second = Layout::open(Some(dir.path())).expect_err("locked");
        assert!(
            second.why.contains("another `catena dev`"),
            "{}",
            second.why
        );
        drop(first);
        assert!(Layout::open(Some(dir.path())).is_ok());
    }

    #[test]
    fn temporary_directory_is_deleted_on_drop() {
        let layout = Layout::open(None).expect("made");
        let dir = layout.dir().to_owned();
        assert!(layout.is_temporary() && dir.is_dir());
        drop(layout);
        assert!(!dir.exists());
    }
}
