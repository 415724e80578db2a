//! Threads that compress the values of one table while its writer reads on.
//!
//! Compression is the largest part of a rewrite, and a store has only one compaction thread. Batches
//! of entries go to the threads in turn, and come back in the same order.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{Builder, Scope};
use std::time::Duration;

use catena_platform::cpu_quota::available_cores;
use catena_platform::thread::ThreadStats;
use catena_table::{Batch, Compression, Value, Writer};
use parking_lot::Mutex;

/// The size at which a batch goes to a thread: about a millisecond of work.
const BATCH_BYTES: usize = 192 << 10;
/// More threads would wait for the writer.
const THREADS_MAX: usize = 4;

/// Returns the number of threads for this machine: one for every two cores.
pub(in crate::engine::lsm) fn compression_threads() -> usize {
    (available_cores() as usize / 2).min(THREADS_MAX)
}

/// The threads of one table. Without any, entries go straight to the writer.
pub(super) struct Compressors {
    filling: Batch,
    /// The threads, beginning with the one that has the oldest batch.
    threads: VecDeque<Thread>,
}

/// A thread, which has one batch at a time and ends when this is dropped.
struct Thread {
    input: SyncSender<Batch>,
    output: Receiver<io::Result<Batch>>,
}

impl Compressors {
    /// Starts `count` threads, or as many as the system allows. They inherit the caller's priority.
    /// Each raises `cpu_wait_max` to the time for which it has waited for a core.
    pub(super) fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        count: usize,
        compression: &'scope Compression,
        cpu_wait_max: &'scope Mutex<Duration>,
    ) -> Self {
        let start = |_| {
            let (input, batches) = sync_channel::<Batch>(1);
            let (results, output) = sync_channel(1);
            let work = move || {
                // The first result is empty, so that each batch can be exchanged for a result.
                let compressed = batches.iter().map(|batch| batch.compressed(compression));
                let mut all = std::iter::once(Ok(Batch::default())).chain(compressed);
                drop(all.try_for_each(|result| results.send(result)));
                let waited = ThreadStats::current().and_then(|stats| stats.cpu_wait());
                let mut longest = cpu_wait_max.lock();
                *longest = waited.unwrap_or_default().max(*longest);
            };
            let thread = Builder::new().name("catena-compress".into());
            thread.spawn_scoped(scope, work).ok()?;
            Some(Thread { input, output })
        };
        Self {
            filling: Batch::default(),
            threads: (0..count).map_while(start).collect(),
        }
    }

    /// Adds an entry to `table`, at the latest in [`Self::finish`].
    pub(super) fn add(
        &mut self,
        table: &mut Writer<'_>,
        key: &[u8],
        value: Option<Value<'_>>,
    ) -> io::Result<()> {
        let Some(next) = self.threads.front() else {
            return table.add(key, value);
        };
        self.filling.add(key, value);
        if self.filling.bytes() < BATCH_BYTES {
            return Ok(());
        }
        let done = next.result()?;
        let full = std::mem::replace(&mut self.filling, Batch::with_capacity(2 * BATCH_BYTES));
        next.input.send(full).map_err(|_| thread_ended())?;
        self.threads.rotate_left(1);
        write(table, &done)
    }

    /// Adds the remaining entries to `table`, which compresses the last few by itself.
    pub(super) fn finish(self, table: &mut Writer<'_>) -> io::Result<()> {
        for thread in self.threads {
            write(table, &thread.result()?)?;
        }
        write(table, &self.filling)
    }
}

impl Thread {
    fn result(&self) -> io::Result<Batch> {
        self.output.recv().map_err(|_| thread_ended())?
    }
}

fn thread_ended() -> io::Error {
    io::Error::other("a compression thread has panicked")
}

fn write(table: &mut Writer<'_>, batch: &Batch) -> io::Result<()> {
    let mut entries = batch.entries();
    entries.try_for_each(|(key, value)| table.add(key, value))
}
