//! Child processes that do not outlive this program, and ports for them.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::BoxError;

/// The next port to try. It is below the ephemeral range, where an outgoing connection could take
/// a port before its server binds it.
static NEXT_PORT: AtomicU16 = AtomicU16::new(24_700);
/// The number of ports that one search tries.
const PORT_TRIES: usize = 1_000;

/// The UDP sockets that claim the returned ports, as those of `catena dev` do.
static CLAIMS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

/// Claims and returns a free loopback port.
pub(crate) fn free_port() -> Result<u16, BoxError> {
    let take = |port: u16| -> std::io::Result<()> {
        let claim = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        CLAIMS.lock().push(claim);
        Ok(())
    };
    (0..PORT_TRIES)
        .map(|_| NEXT_PORT.fetch_add(1, Ordering::Relaxed))
        .find(|port| take(*port).is_ok())
        .ok_or_else(|| "cannot find a free port on 127.0.0.1".into())
}

/// Returns a command whose process the kernel kills if this program dies without cleaning up.
pub(crate) fn command(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

/// A child process. Dropping it kills its process group.
pub(crate) struct Child {
    process: std::process::Child,
    log: PathBuf,
}

impl Child {
    /// Starts a [`command`] with its output in the file `log`. Call it on the main thread: the
    /// child is killed when the calling thread ends.
    pub(crate) fn spawn(command: &mut Command, log: PathBuf) -> Result<Self, BoxError> {
        let file = std::fs::File::create(&log)?;
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        let process = command.process_group(0).spawn();
        let process = process.map_err(|why| format!("cannot run setpriv (util-linux): {why}"))?;
        Ok(Self { process, log })
    }

    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    /// Returns the exit status, or `None` while the process runs.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.try_wait().ok().flatten()
    }

    /// Returns the output so far.
    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // The ID of a process that has been waited for may belong to another one.
        if self.exit_status().is_none() {
            // An error means that the process has just exited.
            let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
            let _ = self.process.wait();
        }
    }
}
