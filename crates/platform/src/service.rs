//! Notifications to the service manager, as `sd_notify(3)` defines them.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The variable in which a service manager passes its socket: a path, or `@` and an abstract name.
pub const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// Time to wait for room in the manager's queue. Not waiting could lose `READY=1` during a boot.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// A stage in the life of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Startup has begun.
    Starting,
    /// Startup is complete.
    Ready,
    /// A graceful shutdown has begun.
    Stopping,
}

/// Reports a stage, and a line for `systemctl status`. Does nothing without a service manager.
/// Blocks for up to five seconds.
///
/// # Errors
/// The socket in [`SOCKET_VARIABLE`] is invalid, missing or full.
pub fn notify(stage: Stage, status: &str) -> io::Result<()> {
    let Some(name) = std::env::var_os(SOCKET_VARIABLE).filter(|name| !name.is_empty()) else {
        return Ok(());
    };
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(message(stage, status).as_bytes(), &address)?;
    Ok(())
}

fn message(stage: Stage, status: &str) -> String {
    let stage = match stage {
        Stage::Starting => "",
        Stage::Ready => "READY=1\n",
        Stage::Stopping => "STOPPING=1\n",
    };
    format!("{stage}STATUS={}\n", status.replace('\n', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_stays_on_one_line() {
        assert_eq!(message(Stage::Starting, "a\nREADY=1"), "STATUS=a READY=1\n");
    }
}
