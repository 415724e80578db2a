//! The signals that end the wait for a lock, or are passed on to its command.

use std::task::Poll;

use catena_platform::process::Process;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::cli::exit::Failure;

const HANDLED: [Signal; 6] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
];

/// The installed signal handlers, each with its signal.
#[derive(Debug)]
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs the handlers. A signal that is ignored, as under `nohup`, stays ignored, so that
    /// the command inherits that.
    pub(super) fn listen() -> Result<Self, Failure> {
        let me = Process::current();
        let handled = HANDLED.into_iter();
        let handled = handled.filter(|signal| me.ignores(*signal) != Some(true));
        let streams = handled.map(|signal| Ok((signal, stream(signal)?)));
        streams.collect::<Result<_, _>>().map(Self)
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let ready =
                streams.find_map(|entry| entry.1.poll_recv(context).is_ready().then_some(entry.0));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

pub(super) fn stream(signal: Signal) -> Result<unix::Signal, Failure> {
    unix::signal(SignalKind::from_raw(signal.as_raw()))
        .map_err(|why| Failure::local("listening for signals", why, "try again"))
}

/// Returns true if the terminal has probably sent `signal` to the command as well. Many programs
/// take a second Ctrl-C as the order to skip their cleanup.
pub(super) fn is_from_terminal(signal: Signal) -> bool {
    [Signal::INT, Signal::QUIT].contains(&signal)
        && Process::current().is_foreground() == Some(true)
}

/// Returns the status that a shell reports for a process that `signal` ended.
pub(super) fn exit_status(signal: Signal) -> u8 {
    u8::try_from(128 + signal.as_raw()).unwrap_or(u8::MAX)
}
