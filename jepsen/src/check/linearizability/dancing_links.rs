//! Doubly linked lists of indices with constant-time removal and undo (Knuth's dancing links).
//!
//! A removed entry keeps its links to its neighbors, so a backtracking search can restore entries
//! in the reverse order of their removal.

/// Several disjoint lists over the entries `0..n`. Each list keeps its initial order.
#[derive(Debug)]
pub(in crate::check) struct DancingLinks {
    next: Vec<u32>,
    prev: Vec<u32>,
    entries: u32,
}

impl DancingLinks {
    /// Creates the lists. Each of the `entries` entries may be in at most one list.
    pub(in crate::check) fn new(entries: u32, lists: &[Vec<u32>]) -> Self {
        let size = entries as usize + lists.len();
        let own: Vec<u32> = (entries..).take(size - entries as usize).collect();
        let alone = (0..entries).chain(own.iter().copied());
        let mut links = Self {
            next: alone.clone().collect(),
            prev: alone.collect(),
            entries,
        };
        for (list, end) in lists.iter().zip(own) {
            let mut last = end;
            for entry in list {
                links.next[last as usize] = *entry;
                links.prev[*entry as usize] = last;
                last = *entry;
            }
            links.next[last as usize] = end;
            links.prev[end as usize] = last;
        }
        links
    }

    /// Returns the first entry of a list.
    pub(in crate::check) fn first(&self, list: u32) -> Option<u32> {
        self.entry(self.next[(self.entries + list) as usize])
    }

    /// Returns the successor of `entry` in its list.
    pub(in crate::check) fn after(&self, entry: u32) -> Option<u32> {
        self.entry(self.next[entry as usize])
    }

    /// Removes an entry. Does nothing for an entry that was never in a list.
    pub(in crate::check) fn remove(&mut self, entry: u32) {
        let (prev, next) = (self.prev[entry as usize], self.next[entry as usize]);
        self.next[prev as usize] = next;
        self.prev[next as usize] = prev;
    }

    /// Restores `entry`, which must be the most recently removed entry that is not yet restored.
    pub(in crate::check) fn restore(&mut self, entry: u32) {
        let (prev, next) = (self.prev[entry as usize], self.next[entry as usize]);
        self.next[prev as usize] = entry;
        self.prev[next as usize] = entry;
    }

    fn entry(&self, index: u32) -> Option<u32> {
        (index < self.entries).then_some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(links: &DancingLinks, no: u32) -> Vec<u32> {
        std::iter::successors(links.first(no), |entry| links.after(*entry)).collect()
    }

    #[test]
    fn restored_entries_keep_their_order() {
        let mut links = DancingLinks::new(5, &[vec![3, 0, 2], vec![], vec![1]]);
        for entry in [0, 3, 4] {
            links.remove(entry);
        }
        assert_eq!(list(&links, 0), [2]);
        for entry in [4, 3, 0] {
            links.restore(entry);
        }
        assert_eq!(list(&links, 0), [3, 0, 2]);
        assert_eq!(list(&links, 1), Vec::<u32>::new());
        assert_eq!(list(&links, 2), [1]);
    }
}
