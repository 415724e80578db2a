//! Key rotation for workloads.
//!
//! Clients share a few keys, because bugs show under contention. No key is used for long, because
//! the cost of the linearizability search grows with a key's history. After a fixed number of uses,
//! a key is retired and replaced with a new one.

use bytes::Bytes;
use catena_proto::rng::Rng;
use parking_lot::Mutex;

/// The keys of one workload in one segment.
#[derive(Debug)]
pub(super) struct Keys {
    prefix: String,
    uses_max: u32,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The number and use count of each active key.
    slots: Vec<(u32, u32)>,
    created: u32,
}

impl Keys {
    /// Creates a set of `slots` active keys, each of which is retired after `uses_max` draws.
    pub(super) fn new(prefix: String, slots: u32, uses_max: u32) -> Self {
        Self {
            prefix,
            uses_max,
            state: Mutex::new(State {
                slots: (0..slots).map(|number| (number, 0)).collect(),
                created: slots,
            }),
        }
    }

    /// Returns a random active key.
    pub(super) fn draw(&self, rng: &mut Rng) -> Bytes {
        let mut state = self.state.lock();
        let State { slots, created } = &mut *state;
        let at = rng.index(slots.len());
        let Some((number, uses)) = slots.get_mut(at) else {
            return self.key(0);
        };
        let key = self.key(*number);
        *uses += 1;
        if *uses >= self.uses_max {
            (*number, *uses) = (*created, 0);
            *created += 1;
        }
        key
    }

    /// Returns all keys, active and retired.
    pub(super) fn all(&self) -> Vec<Bytes> {
        let created = self.state.lock().created;
        (0..created).map(|number| self.key(number)).collect()
    }

    /// Returns the common prefix of the keys.
    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    fn key(&self, number: u32) -> Bytes {
        format!("{}{number:04}", self.prefix).into()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_key_is_retired_at_its_use_limit() {
        let keys = Keys::new("k/".into(), 3, 10);
        let mut rng = Rng::new(1);
        let mut uses: BTreeMap<Bytes, u32> = BTreeMap::new();
        for _ in 0..500 {
            *uses.entry(keys.draw(&mut rng)).or_default() += 1;
        }
        assert!(uses.values().all(|uses| *uses <= 10), "{uses:?}");
        let all = keys.all();
        assert!(uses.keys().all(|key| all.contains(key)));
        assert!(all.len() >= 50);
    }
}
