//! Signal handling of nodes, masters, `catena dev` and a standby's follower.

use std::task::Poll;

use catena_platform::process::Process;
use catena_security::Security;
use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cli::exit::Failure;

/// The signals that stop this process.
#[derive(Debug)]
pub(crate) struct StopSignals(Vec<Signal>);

impl StopSignals {
    /// Installs the signal handlers of a node or master: SIGTERM and SIGINT stop it, and SIGHUP
    /// reloads the files of `security`.
    pub(crate) fn of_daemon(security: Security) -> Result<Self, Failure> {
        let mut hangup = listen(Number::HUP)?;
        catena_daemon::essential::spawn("signals", async move {
            while hangup.recv().await.is_some() {
                let effect = if security.request_reload() {
                    "reloads only the certificates and the deny file"
                } else {
                    "is ignored"
                };
                tracing::info!("SIGHUP {effect}: restart the process to apply a changed config");
            }
        });
        Self::new(&[Number::TERM, Number::INT])
    }

    /// Installs the signal handlers of a long command: SIGTERM, SIGINT and SIGHUP stop it. SIGHUP
    /// stays ignored under `nohup`.
    pub(crate) fn of_command() -> Result<Self, Failure> {
        if Process::current().ignores(Number::HUP) == Some(true) {
            return Self::new(&[Number::TERM, Number::INT]);
        }
        Self::new(&[Number::TERM, Number::INT, Number::HUP])
    }

    fn new(stopping: &[Number]) -> Result<Self, Failure> {
        // A log file at the file size limit must fail the write, not end the process. tokio keeps
        // its handler installed after the stream is dropped.
        drop(listen(Number::XFSZ)?);
        let signals = stopping.iter().copied().map(listen);
        signals.collect::<Result<_, _>>().map(Self)
    }

    /// Waits for the next stop signal.
    pub(crate) async fn next(&mut self) {
        std::future::poll_fn(|context| {
            let mut signals = self.0.iter_mut();
            if signals.any(|signal| signal.poll_recv(context).is_ready()) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}

fn listen(number: Number) -> Result<Signal, Failure> {
    signal(SignalKind::from_raw(number.as_raw()))
        .map_err(|why| Failure::local("listening for signals", why, "try again"))
}
