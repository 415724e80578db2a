//! Which keys are in use.
//!
//! Clients meet on a few keys, since only what is contended can go wrong; and no key
//! is used for long, since the search for a linearization costs more the longer a
//! key's history is. A key that has been asked for often enough is retired, and a
//! fresh one takes its place.

use bytes::Bytes;
use catena_proto::rng::Rng;
use parking_lot::Mutex;

/// The keys of one workload in one chapter.
#[derive(Debug)]
pub(super) struct Keys {
    prefix: String,
    uses_max: u32,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// For each key in use, its number and how often it was drawn.
    slots: Vec<(u32, u32)>,
    made: u32,
}

impl Keys {
    /// `slots` keys at a time, each drawn `uses_max` times.
    pub(super) fn new(prefix: String, slots: u32, uses_max: u32) -> Self {
        Self {
            prefix,
            uses_max,
            state: Mutex::new(State {
                slots: (0..slots).map(|number| (number, 0)).collect(),
                made: slots,
            }),
        }
    }

    /// One of the keys in use.
    pub(super) fn draw(&self, rng: &mut Rng) -> Bytes {
        let mut state = self.state.lock();
        let State { slots, made } = &mut *state;
        let at = rng.index(slots.len());
        let Some((number, uses)) = slots.get_mut(at) else {
            return self.key(0);
        };
        let key = self.key(*number);
        *uses += 1;
        if *uses >= self.uses_max {
            (*number, *uses) = (*made, 0);
            *made += 1;
        }
        key
    }

    /// Every key that was ever in use.
    pub(super) fn all(&self) -> Vec<Bytes> {
        let made = self.state.lock().made;
        (0..made).map(|number| self.key(number)).collect()
    }

    /// What all its keys begin with.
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
    fn a_key_is_retired_when_it_was_used_often_enough() {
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
