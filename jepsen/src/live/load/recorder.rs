//! Writes the history file. All clients share one writer, so that line order is event order.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: writes the history and timestamps its lines"
)]

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::Instant;

use parking_lot::Mutex;
use serde_json::{Value, json};

/// Records the requests of clients and their outcomes.
#[derive(Debug)]
pub(super) struct Recorder {
    /// The start of the run, from which timestamps count.
    began: Instant,
    lines: Mutex<Lines>,
}

#[derive(Debug)]
struct Lines {
    file: BufWriter<File>,
    /// The first write error. A history with a gap proves nothing, so the run must fail.
    broken: Option<io::Error>,
}

impl Recorder {
    /// Creates the file, replacing an existing one.
    pub(super) fn create(path: &Path, began: Instant) -> io::Result<Self> {
        let lines = Lines {
            file: BufWriter::with_capacity(1 << 16, File::create(path)?),
            broken: None,
        };
        Ok(Self {
            began,
            lines: Mutex::new(lines),
        })
    }

    /// Returns the nanoseconds since the start of the run.
    pub(super) fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Appends an event. Record an invocation before sending the request, and a completion after
    /// receiving the response.
    pub(super) fn line(&self, line: &str) {
        let mut lines = self.lines.lock();
        if lines.broken.is_none()
            && let Err(why) = writeln!(lines.file, "{line}")
        {
            lines.broken = Some(why);
        }
    }

    /// Appends a human-readable note.
    pub(super) fn note(&self, text: &str) {
        let mut note = json!({ "type": "note", "text": text });
        note["time"] = Value::from(self.now_ns());
        self.line(&note.to_string());
    }

    /// Flushes the file, or returns the first write error.
    pub(super) fn finish(&self) -> io::Result<()> {
        let mut lines = self.lines.lock();
        match lines.broken.take() {
            Some(why) => Err(why),
            None => lines.file.flush(),
        }
    }
}
