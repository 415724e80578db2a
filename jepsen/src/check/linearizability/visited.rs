//! The memoization cache of the search: the positions that were already tried (Lowe, 2017).
//!
//! A position is the set of placed certain operations, the key's state, and the optional operations
//! used. Using fewer optional operations leaves strictly more choices, so a position is a dead end
//! if an otherwise equal one that used no more of any class was already tried.

use crate::check::fixed_map::FixedMap;

/// The number of operations with an unknown outcome that a partial linearization uses, as (class,
/// count) pairs. Sorted by class, without zero counts.
pub(in crate::check) type Used = Vec<(u32, u32)>;

/// The search positions that were already tried.
#[derive(Debug, Default)]
pub(in crate::check) struct Visited {
    /// For each combination of placed certain operations and key state, the minimal sets of
    /// optional operations that were tried with it, as indices into `sets`.
    positions: FixedMap<Box<[u64]>, Vec<u32>>,
    /// The distinct sets of used optional operations; `numbers` maps each back to its index.
    sets: Vec<Used>,
    numbers: FixedMap<Used, u32>,
    bytes: usize,
}

/// The memory overhead of a map entry in bytes: the key's pointer, the list's header and the
/// control byte, at a load factor of 7/8.
const ENTRY_BYTES: usize = 64;

impl Visited {
    /// Returns true if this position, or one that subsumes it, was already tried; otherwise records
    /// it.
    ///
    /// Adds the cost of the comparisons to `work`.
    pub(in crate::check) fn was_tried(
        &mut self,
        position: &[u64],
        used: &Used,
        work: &mut u64,
    ) -> bool {
        if let Some(tried) = self.positions.get(position) {
            *work += tried.len() as u64 / 8;
            if tried
                .iter()
                .any(|set| contains(used, &self.sets[*set as usize]))
            {
                return true;
            }
        }
        let number = match self.numbers.get(used) {
            Some(number) => *number,
            None => {
                // The search reaches its memory limit long before 2^32 sets.
                let number = self.sets.len() as u32;
                self.sets.push(used.clone());
                self.numbers.insert(used.clone(), number);
                self.bytes += 2 * (ENTRY_BYTES + size_of_val(used.as_slice()));
                number
            }
        };
        match self.positions.get_mut(position) {
            Some(tried) => {
                let before = tried.len();
                tried.retain(|set| !contains(&self.sets[*set as usize], used));
                tried.push(number);
                self.bytes = self.bytes + tried.len() * 4 - before * 4;
            }
            None => {
                self.positions.insert(position.into(), vec![number]);
                self.bytes += ENTRY_BYTES + size_of_val(position) + 16;
            }
        }
        false
    }

    /// Returns the approximate size of the cache in bytes.
    pub(in crate::check) const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Returns true if `more` uses at least as many operations of each class as `less`.
fn contains(more: &Used, less: &Used) -> bool {
    let mut more = more.iter();
    less.iter().all(|(class, count)| {
        more.by_ref()
            .find(|(other, _)| other >= class)
            .is_some_and(|(other, has)| other == class && has >= count)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_with_fewer_used_operations_subsumes_those_with_more() {
        let mut visited = Visited::default();
        let mut work = 0;
        let mut tried = |used: &[(u32, u32)]| visited.was_tried(&[7, 7], &used.to_vec(), &mut work);
        assert!(!tried(&[(1, 2), (4, 1)]));
        assert!(tried(&[(1, 2), (4, 1)]));
        assert!(tried(&[(1, 2), (3, 1), (4, 2)]));
        assert!(!tried(&[(1, 1)]));
        assert!(tried(&[(1, 1), (9, 1)]));
        assert!(!tried(&[(4, 5)]));
        assert!(!tried(&[]));
        assert!(tried(&[(4, 1)]));
        assert!(!visited.was_tried(&[7, 8], &vec![(4, 1)], &mut work));
    }
}
