//! The objects that a reader has refused, so that it need not download them again.
//!
//! Anyone who can write to the store can put any number of objects above the newest signed
//! snapshot. A reader that requires signatures looks at all of them, and this list lets a read
//! continue where one that timed out has stopped.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use catena_security::Security;
use object_store::ObjectMeta;
use object_store::path::Path;
use tokio::sync::watch;

/// The time after which an unchanged object is checked again: the verdict depends on the clock.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum interval between two log lines about refused objects.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of objects to remember.
const OBJECTS_MAX: usize = 100_000;

/// The refused objects of one store.
pub(crate) struct RefusedObjects(Mutex<State>);

struct State {
    objects: HashMap<Path, (ObjectMeta, Instant)>,
    /// Signals a change of the trusted CAs or the revoked keys.
    changes: watch::Receiver<()>,
    logged_at: Option<Instant>,
}

impl RefusedObjects {
    pub(crate) fn new(security: &Security) -> Self {
        Self(Mutex::new(State {
            objects: HashMap::new(),
            changes: security.changes(),
            logged_at: None,
        }))
    }

    /// Forgets the objects that are due for another check.
    pub(crate) fn expire(&self) {
        let state = &mut *self.state();
        if state.changes.has_changed().unwrap_or(false) {
            state.changes.mark_unchanged();
            state.objects.clear();
        }
        let objects = &mut state.objects;
        objects.retain(|_, (_, at)| at.elapsed() < RECHECK_INTERVAL);
    }

    /// Returns true if the object was refused and has not been replaced since.
    pub(crate) fn contains(&self, object: &ObjectMeta) -> bool {
        let state = self.state();
        let refused = state.objects.get(&object.location);
        refused.is_some_and(|(refused, _)| refused == object)
    }

    /// Remembers and logs a refusal.
    pub(crate) fn insert(&self, object: ObjectMeta, why: &str) {
        let (state, now) = (&mut *self.state(), Instant::now());
        if state.logged_at.is_none_or(|at| now - at >= LOG_INTERVAL) {
            state.logged_at = Some(now);
            tracing::warn!(
                object = %object.location,
                why,
                "skipping an invalid snapshot: with `tls` set to \"require\", only intact \
                 snapshots that a master has signed are used"
            );
        }
        if state.objects.len() < OBJECTS_MAX {
            state.objects.insert(object.location.clone(), (object, now));
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
