//! Machines made of namespaces, on which config files work with their real addresses and paths.
//!
//! Each machine has a network namespace, and its own `/etc`, `/srv` and `/var`. The mounts exist
//! only for the machine's processes, and nothing is connected to the real network.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use catena_testkit::{require, wait_until};
use tempfile::TempDir;

use crate::harness::daemon::Daemon;
use crate::harness::{self, Finished};

/// The ID of the user and the group `catena`.
pub(super) const USER_ID: u32 = 10_001;

/// A network namespace, which lasts until its holder's stdin closes.
struct Namespace(Child);

impl Namespace {
    fn new() -> Option<Self> {
        let mut holder = Command::new("unshare");
        holder.args([
            "--net",
            "--mount",
            "sh",
            "-c",
            "ip link set lo up && echo && exec cat",
        ]);
        let holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut namespace = Self(holder.ok()?);
        let mut ready = String::new();
        BufReader::new(namespace.0.stdout.take()?)
            .read_line(&mut ready)
            .ok()?;
        (ready == "\n").then_some(namespace)
    }

    fn enter(pid: u32) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{pid}/ns/net")).env_clear();
        command.env("PATH", "/srv/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
    }

    fn ip(&self, batch: &str) -> Finished {
        let mut command = Self::enter(self.0.id());
        harness::finish(command.args(["ip", "-batch", "-"]), batch.as_bytes())
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Hosts on one bridge. Host `N`, from 1, has the addresses `10.77.0.N` and `fd77::N`.
pub(super) struct Network {
    _bridge: Namespace,
    hosts: Vec<(String, Namespace)>,
    dir: TempDir,
}

impl Network {
    /// Creates hosts whose `names` resolve to their IPv4 addresses. Returns `None` if the test must
    /// be skipped.
    pub(super) fn new(names: &[&str]) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            require::skip("root", "the daemons run as another user");
            return None;
        }
        let setup =
            "link add name br0 type bridge\nlink set br0 up\naddr add fd77::ff/64 dev br0\n";
        let Some(bridge) = Namespace::new().filter(|namespace| namespace.ip(setup).status == 0)
        else {
            require::skip("namespaces", "cannot create a bridge with IPv6");
            return None;
        };
        let hosts = (1..).zip(names).map(|(n, name)| {
            let host = Namespace::new().expect("a namespace");
            let link = format!(
                "link add name port{n} type veth peer name eth0 netns {}\n\
                 link set port{n} master br0 up\n",
                host.0.id()
            );
            bridge.ip(&link).ended(0);
            let addresses = format!(
                "addr add 10.77.0.{n}/24 dev eth0\naddr add fd77::{n}/64 dev eth0 nodad\n\
                 link set eth0 up\n"
            );
            host.ip(&addresses).ended(0);
            ((*name).to_owned(), host)
        });
        Some(Self {
            hosts: hosts.collect(),
            _bridge: bridge,
            dir: tempfile::tempdir().expect("a directory"),
        })
    }

    /// Creates a directory for the files of a machine or a volume, if it is missing.
    pub(super) fn dir(&self, name: &str) -> PathBuf {
        let dir = self.dir.path().join(name);
        std::fs::create_dir_all(&dir).expect("a directory");
        dir
    }

    /// Creates a machine with new files, on the network of `host`.
    pub(super) fn machine(&self, name: &str, host: &str) -> Machine {
        let root = self.dir(name);
        for dir in ["etc", "srv", "srv/bin", "var"] {
            let mode = std::fs::Permissions::from_mode(0o755);
            std::fs::set_permissions(self.dir(&format!("{name}/{dir}")), mode).expect("a mode");
        }
        let names = (1..).zip(&self.hosts);
        let hosts: String = names
            .map(|(n, host)| format!("10.77.0.{n} {}\n", host.0))
            .collect();
        for (file, text) in [
            ("etc/hosts", hosts),
            ("etc/nsswitch.conf", "hosts: files\n".into()),
            ("etc/passwd", format!("catena:x:{USER_ID}:{USER_ID}::/:\n")),
            ("etc/group", format!("catena:x:{USER_ID}:\n")),
            ("srv/bin/catena", String::new()),
        ] {
            harness::write(&root, file, &text);
        }
        let namespace = self
            .hosts
            .iter()
            .find(|entry| entry.0 == host)
            .expect("a host");
        Machine {
            holder: namespace.1.0.id(),
            mounts: vec![(
                env!("CARGO_BIN_EXE_catena").into(),
                "/srv/bin/catena".into(),
                "ro",
            )],
            root,
        }
    }
}

/// A file system and a network for processes.
pub(super) struct Machine {
    holder: u32,
    root: PathBuf,
    /// The source, target and mode (`ro` or `rw`) of each bind mount.
    pub(super) mounts: Vec<(PathBuf, String, &'static str)>,
}

impl Machine {
    /// Returns the path of one of the machine's files, as the test sees it.
    pub(super) fn path(&self, inside: &str) -> PathBuf {
        self.root.join(inside.trim_start_matches('/'))
    }

    /// Returns a command that runs its arguments in the directory `cwd`, as the user `uid`.
    pub(super) fn command(&self, uid: u32, cwd: &str) -> Command {
        let mut script = String::from("set -e\n");
        let mut mount = |options: &str, from: &Path, to: &Path| {
            script += &format!("mount -n -o {options} {from:?} {to:?}\n");
        };
        for (source, target, mode) in &self.mounts {
            mount(&format!("bind,{mode}"), source, &self.path(target));
        }
        // The temporary directory may be below `/var`, so that comes last.
        for top in ["/etc", "/srv", "/var"] {
            mount("rbind", &self.path(top), Path::new(top));
        }
        script += &format!(
            "cd {cwd}\n\
             exec setpriv --reuid {uid} --regid {uid} --clear-groups --pdeathsig KILL \"$@\""
        );
        let mut command = Namespace::enter(self.holder);
        command.args(["unshare", "--mount", "--propagation", "private"]);
        command.args(["sh", "-c", &script, "sh"]);
        command
    }

    /// Runs a shell script as root, in `/srv`.
    pub(super) fn shell(&self, script: &str) -> Finished {
        harness::finish(self.command(0, "/srv").args(["sh", "-ec", script]), b"")
    }

    /// Starts a command of this machine. Its log is kept across restarts under `name`.
    pub(super) fn start(&self, name: &str, command: &mut Command) -> Daemon {
        Daemon::start(command, self.root.join(format!("{name}.log")))
    }
}

/// Waits until `status`, which runs `catena status`, shows three healthy masters and nodes.
#[track_caller]
pub(super) fn wait_healthy(chains: u32, status: impl Fn() -> Finished) {
    let expected = format!(
        "healthy (3 of 3 masters respond)   nodes 3/3 up   chains {chains}/{chains} healthy"
    );
    let mut last = String::new();
    wait_until(&expected, || {
        let finished = status();
        let text = finished.text() + &finished.stderr;
        if last != text {
            eprintln!("{text}");
        }
        last = text;
        last.contains(&expected)
    });
}
