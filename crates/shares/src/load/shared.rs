//! Requests that a listener has served without a request of their own to a replica.
//!
//! A hundred pipelined reads of one key share one get, and a hundred writes share one commit. The
//! shard would count two requests, and seem idle. So the listener counts the others here, and its
//! node passes them on once a second.

/// The most entries of one second. Beyond them, the totals stay exact and the rows are a sample.
pub(super) const ENTRIES_MAX: usize = 128;

/// Reads or writes of one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shared {
    /// The row's name.
    pub row: Vec<u8>,
    /// True for writes.
    pub is_write: bool,
    /// The number of requests.
    pub count: u64,
}

#[derive(Debug, Default)]
pub(super) struct Reservoir {
    /// The reads, and the writes.
    entries: [Vec<Shared>; 2],
    /// The reads and the writes that were ever added.
    pub(super) totals: [u64; 2],
}

impl Reservoir {
    /// Adds requests. `random` returns numbers from 0 to 1, without the latter.
    pub(super) fn add(&mut self, row: &[u8], is_write: bool, count: u64, random: fn() -> f64) {
        self.totals[usize::from(is_write)] += count;
        let entries = &mut self.entries[usize::from(is_write)];
        if let Some(last) = entries.last_mut().filter(|last| last.row == row) {
            last.count += count;
        } else if entries.len() < ENTRIES_MAX {
            let row = row.to_vec();
            entries.push(Shared {
                row,
                is_write,
                count,
            });
        } else {
            // Each row takes over the sum with the chance of its part, which keeps its expectation.
            let entry = &mut entries[(random() * ENTRIES_MAX as f64) as usize];
            entry.count += count;
            if random() * (entry.count as f64) < count as f64 {
                row.clone_into(&mut entry.row);
            }
        }
    }

    pub(super) fn take(&mut self) -> Vec<Shared> {
        let entries = std::mem::take(&mut self.entries);
        entries.into_iter().flatten().collect()
    }
}
