//! Writes to stderr through a bounded queue and one thread.
//!
//! Only that thread touches the descriptor, so a pipe that is full or closed, or a file on a full
//! or hung disk, costs log lines and nothing else.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use rustix::io::Errno;

/// Size of the queue: about 5,000 lines, enough for a log collector's restart.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// Longest wait of [`flush`]. A working stderr takes a full queue in milliseconds.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before another write to a non-blocking descriptor that is full.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

static QUEUE: Queue = Queue::new(QUEUED_BYTES_MAX);
static DROPPED: LazyLock<Counter> = LazyLock::new(Counter::default);
static IS_STARTED: AtomicBool = AtomicBool::new(false);

/// Starts the writer thread. From now on, [`write()`] does not block.
///
/// # Errors
/// The thread cannot be started.
pub fn start() -> io::Result<()> {
    let thread = std::thread::Builder::new().name("catena-stderr".into());
    thread.spawn(|| QUEUE.drain(&mut Descriptor))?;
    IS_STARTED.store(true, Ordering::SeqCst);
    Ok(())
}

/// Queues a line. Before [`start`], writes it directly and ignores a failure.
pub fn write(line: &[u8]) {
    if IS_STARTED.load(Ordering::SeqCst) {
        QUEUE.push(line);
    } else {
        let _ = io::stderr().write_all(line);
    }
}

/// Waits until the queue is written, for at most a second. Call it before the process ends.
pub fn flush() {
    QUEUE.flush(FLUSH_TIMEOUT);
}

/// Registers the counter `log_lines_dropped`, which belongs to the whole process.
pub fn register_metrics(registry: &mut Registry) {
    registry.register(
        "log_lines_dropped",
        "Log lines that were lost because stderr was full, closed or failing",
        DROPPED.clone(),
    );
}

/// A writer for log formatters. Each call of `write` is one line.
#[derive(Clone, Copy, Debug, Default)]
pub struct Writer;

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Direct access to the stderr file descriptor. `io::Stderr` would hide `EBADF`, and hold its lock
/// while it blocks.
struct Descriptor;

impl Write for Descriptor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match rustix::io::write(io::stderr(), bytes) {
                Err(Errno::AGAIN) => std::thread::sleep(RETRY_PAUSE),
                written => return Ok(written?),
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
    bytes_max: usize,
    /// Lines dropped since the last notice in the log.
    unreported: AtomicU64,
}

struct State {
    lines: VecDeque<Box<[u8]>>,
    /// Total length of `lines`.
    bytes: usize,
    /// True while the writer thread holds a line that it has not finished writing.
    is_writing: bool,
}

impl Queue {
    const fn new(bytes_max: usize) -> Self {
        Self {
            state: Mutex::new(State {
                lines: VecDeque::new(),
                bytes: 0,
                is_writing: false,
            }),
            filled: Condvar::new(),
            emptied: Condvar::new(),
            bytes_max,
            unreported: AtomicU64::new(0),
        }
    }

    /// Queues a line. If the queue is full, drops the oldest lines, because the newest ones explain
    /// an exit.
    fn push(&self, line: &[u8]) {
        if line.len() > self.bytes_max {
            return self.count_drop();
        }
        let mut state = self.state.lock();
        state.lines.push_back(line.into());
        state.bytes += line.len();
        while state.bytes > self.bytes_max
            && let Some(oldest) = state.lines.pop_front()
        {
            state.bytes -= oldest.len();
            self.count_drop();
        }
        drop(state);
        self.filled.notify_one();
    }

    fn count_drop(&self) {
        DROPPED.inc();
        self.unreported.fetch_add(1, Ordering::Relaxed);
    }

    fn pop(&self) -> Box<[u8]> {
        let mut state = self.state.lock();
        loop {
            let line = state.lines.pop_front();
            state.is_writing = line.is_some();
            if let Some(line) = line {
                state.bytes -= line.len();
                return line;
            }
            self.emptied.notify_all();
            self.filled.wait(&mut state);
        }
    }

    fn drain(&self, out: &mut impl Write) -> ! {
        let mut is_torn = false;
        loop {
            if write_line(out, &self.pop(), &mut is_torn).is_err() {
                self.count_drop();
            } else if self.state.lock().lines.is_empty() {
                let lines = self.unreported.swap(0, Ordering::Relaxed);
                if lines > 0 {
                    tracing::warn!(lines, "log lines were dropped: stderr was full or failing");
                }
            }
        }
    }

    /// Waits for at most `timeout` until the queue is written. Returns false on timeout.
    fn flush(&self, timeout: Duration) -> bool {
        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        let mut state = self.state.lock();
        let waited = self.emptied.wait_while_for(&mut state, is_busy, timeout);
        !waited.timed_out()
    }
}

/// Writes one line. `is_torn` tracks a line that was written in part, so that the next one still
/// starts on a line of its own.
fn write_line(out: &mut impl Write, mut line: &[u8], is_torn: &mut bool) -> io::Result<()> {
    if *is_torn {
        out.write_all(b"\n")?;
        *is_torn = false;
    }
    while !line.is_empty() {
        match out.write(line) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                line = &line[written..];
                *is_torn = !line.is_empty();
            }
            Err(why) if why.kind() == io::ErrorKind::Interrupted => {}
            Err(why) => return Err(why),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_full_queue_drops_its_oldest_lines_and_counts_them() {
        static SMALL: Queue = Queue::new(6);
        for line in ["1\n", "2\n", "3\n", "4\n", "too long\n", "5\n"] {
            SMALL.push(line.as_bytes());
        }
        assert_eq!(SMALL.unreported.load(Ordering::Relaxed), 3);
        assert!(!SMALL.flush(Duration::ZERO), "nothing writes yet");

        let (mut reader, mut writer) = io::pipe().expect("a pipe");
        std::thread::spawn(move || SMALL.drain(&mut writer));
        assert!(SMALL.flush(Duration::from_secs(60)));
        let mut written = [0; 6];
        reader.read_exact(&mut written).expect("three lines");
        assert_eq!(&written, b"3\n4\n5\n");
    }

    #[test]
    fn the_line_after_a_torn_one_starts_on_its_own_line() {
        let (mut disk, mut is_torn) = ([0; 3], false);
        assert!(write_line(&mut &mut disk[..], b"first\n", &mut is_torn).is_err());
        let mut freed = disk.to_vec();
        for line in [b"2\n", b"3\n"] {
            write_line(&mut freed, line, &mut is_torn).expect("written");
        }
        assert_eq!(freed, b"fir\n2\n3\n");
    }
}
