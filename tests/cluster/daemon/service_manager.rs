//! The notifications that the daemons send to systemd, received on a socket of the test.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{Child, Command};

use catena_testkit::{WAIT_TIMEOUT, http, wait_until};
use rustix::process::Signal;

use crate::harness::{Cluster, recorded_command, signal};

/// A daemon, and the socket on which its service manager would listen.
struct Service {
    process: Child,
    socket: UnixDatagram,
}

impl Service {
    /// Starts `command` with a socket at `name`: a path, or `@` and an abstract name.
    fn start(mut command: Command, name: &str) -> Self {
        let address = match name.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name),
            None => SocketAddr::from_pathname(name),
        };
        let socket = UnixDatagram::bind_addr(&address.expect(name)).expect(name);
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
        let process = command.env("NOTIFY_SOCKET", name).spawn();
        let process = process.expect("the process starts");
        Self { process, socket }
    }

    #[track_caller]
    fn expect(&self, start: &str) {
        let mut message = [0; 512];
        let len = self.socket.recv(&mut message).expect(start);
        let message = String::from_utf8_lossy(&message[..len]);
        assert!(message.starts_with(start), "{message:?} is not {start:?}");
    }

    /// Follows the daemon `what`, whose HTTP address is `http`, from its start to its exit.
    fn check_life(mut self, what: &str, http: &str) {
        self.expect(&format!("STATUS={what} is reading"));
        self.expect(&format!(
            "READY=1\nSTATUS={what} is listening on 127.0.0.1:"
        ));
        assert_eq!(http::get(http, "/livez").status, 200);
        signal(self.process.id(), Signal::TERM);
        self.expect(&format!("STOPPING=1\nSTATUS={what} "));
        assert_eq!(self.process.wait().expect("a status").code(), Some(0));
    }
}

#[test]
fn a_daemon_reports_its_stages_without_waiting_for_any_other_process() {
    let scratch = tempfile::tempdir().expect("a directory");
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let mut cluster = Cluster::start_with_masters(&["--nodes", "1"]);
    cluster.kill(1);
    (1..=3).for_each(|id| cluster.kill_master(id));
    let (node, master) = (cluster.node(1), cluster.master(1));

    // First with their data, then as the first process of a new cluster.
    Service::start(cluster.restart_command(1), &path("a")).check_life("node 1", &node.http);
    let restarted = recorded_command(master, &[]);
    Service::start(restarted, &path("b")).check_life("master 1", &master.http);
    let abstract_name = format!("@{}", path("c"));
    let new = cluster.changed_command(1, &[("--dir", &path("node"))]);
    Service::start(new, &abstract_name).check_life("node 1", &node.http);
    let mut new = recorded_command(master, &[("--dir", &path("master"))]);
    new.arg("--bootstrap");
    Service::start(new, &path("d")).check_life("master 1", &master.http);

    // A failed start is never reported as ready.
    let foreign = cluster.changed_command(1, &[("--node-id", "2")]);
    let mut failed = Service::start(foreign, &path("e"));
    assert_eq!(failed.process.wait().expect("a status").code(), Some(3));
    failed.expect("STATUS=");
    failed.socket.set_nonblocking(true).expect("set");
    assert!(failed.socket.recv(&mut [0; 512]).is_err());

    cluster.restart_with_env(1, &[], &[("NOTIFY_SOCKET".into(), path("missing"))]);
    wait_until("the missing socket is logged", || {
        let log = std::fs::read_to_string(cluster.node(1).dir.with_extension("log"));
        log.is_ok_and(|log| log.contains("cannot notify the service manager"))
    });
    cluster.wait_listening(1);
}
