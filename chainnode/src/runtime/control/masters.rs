//! Which master is asked next, and when: in turn, with jitter, so that a fleet that lost them together does not come
//! back together (FAULTS 26).

use std::time::Duration;

use catena_proto::config::MasterInfo;
use catena_proto::limits;

/// The shortest pause before another try; the longest at first, and at last.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX_INITIAL: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The pause after a master that said what makes no sense here.
const BACKOFF_PROTOCOL_ERROR: Duration = Duration::from_secs(5);
/// Masters that name each other as the leader are not followed for ever without a pause.
const REDIRECTS_MAX: u32 = 3;

/// The masters that a node knows, and the pace at which they are asked.
#[derive(Debug)]
pub struct MasterSelector {
    /// As the node was started with them: old ones, maybe, but all that a new node knows.
    configured: Vec<String>,
    /// Whom to ask in turn.
    addrs: Vec<String>,
    at: usize,
    /// Where the last one sent us; it may be one that we were not started with.
    hint: Option<String>,
    redirects: u32,
    backoff_max: Duration,
}

impl MasterSelector {
    /// These masters, from any of them on.
    #[must_use]
    pub fn new(addrs: Vec<String>) -> Self {
        let at = usize::try_from(random()).unwrap_or(0);
        Self {
            at,
            configured: addrs.clone(),
            addrs,
            hint: None,
            redirects: 0,
            backoff_max: BACKOFF_MAX_INITIAL,
        }
    }

    /// The present masters, by the newest config: the start-up file may name others (they are asked too).
    pub fn update(&mut self, current: &[MasterInfo]) {
        let current = current.iter().map(|info| &info.addr);
        let mut addrs: Vec<String> = Vec::new();
        for addr in current.chain(&self.configured) {
            if !addrs.contains(addr) {
                addrs.push(addr.clone());
            }
        }
        self.addrs = addrs;
    }

    /// The master to be asked now; `None` if there is none at all.
    #[allow(
        clippy::should_implement_trait,
        reason = "asking is no iteration: it goes on for ever"
    )]
    pub fn next(&mut self) -> Option<String> {
        if let Some(hint) = self.hint.take() {
            return Some(hint);
        }
        if self.addrs.is_empty() {
            return None;
        }
        self.at = self.at.wrapping_add(1) % self.addrs.len();
        self.addrs.get(self.at).cloned()
    }

    /// A subscription was of use: pauses begin anew.
    pub fn reset_backoff(&mut self) {
        self.backoff_max = BACKOFF_MAX_INITIAL;
        self.redirects = 0;
    }

    /// Another master leads: it is asked next. How long to wait before.
    pub fn follow_redirect(&mut self, leader: String) -> Duration {
        self.redirects += 1;
        if leader.len() <= limits::ADDR_BYTES_MAX {
            self.hint = Some(leader);
        }
        if self.redirects <= REDIRECTS_MAX {
            return Duration::ZERO;
        }
        self.backoff()
    }

    /// The same master is asked next. How long to wait before.
    pub fn reconnect(&mut self, addr: String) -> Duration {
        self.hint = Some(addr);
        jitter(Duration::ZERO, BACKOFF_MIN)
    }

    /// The same master is asked next, after a pause.
    pub fn retry(&mut self, addr: String) -> Duration {
        self.hint = Some(addr);
        self.backoff()
    }

    /// How long to wait before the next try; longer from try to try.
    pub fn backoff(&mut self) -> Duration {
        let delay = jitter(BACKOFF_MIN, self.backoff_max);
        self.backoff_max = (self.backoff_max * 2).min(BACKOFF_MAX);
        delay
    }

    /// A master said when to come again: not sooner, and not all at once.
    pub fn backoff_after(&mut self, retry_after: Duration) -> Duration {
        retry_after + self.backoff()
    }

    /// A master made no sense: it, or this node, is wrongly set up, and hurry mends nothing.
    pub fn long_backoff(&mut self) -> Duration {
        self.backoff_max = BACKOFF_MAX;
        jitter(BACKOFF_PROTOCOL_ERROR / 2, BACKOFF_PROTOCOL_ERROR)
    }
}

/// A random span between two.
fn jitter(from: Duration, to: Duration) -> Duration {
    let nanos = u64::try_from(to.saturating_sub(from).as_nanos()).unwrap_or(u64::MAX);
    from + Duration::from_nanos(random() % nanos.max(1))
}

/// Without the system's randomness the clock has to do: nothing rests on it but the spread.
fn random() -> u64 {
    getrandom::u64().unwrap_or_else(|_| crate::runtime::base::clock::now().as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_are_followed_at_once_up_to_a_limit() {
        let mut masters = MasterSelector::new(vec!["a:1".to_owned(), "b:1".to_owned()]);
        for _ in 0..REDIRECTS_MAX {
            assert_eq!(masters.follow_redirect("c:1".to_owned()), Duration::ZERO);
            assert_eq!(masters.next().as_deref(), Some("c:1"));
        }
        assert!(masters.follow_redirect("c:1".to_owned()) >= BACKOFF_MIN);
        masters.next();
        let tried = [masters.next(), masters.next()].map(Option::unwrap_or_default);
        assert!(tried.contains(&"a:1".to_owned()) && tried.contains(&"b:1".to_owned()));
    }

    #[test]
    fn current_masters_are_tried_with_the_configured_ones() {
        let mut masters = MasterSelector::new(vec!["old:1".to_owned(), "b:1".to_owned()]);
        let info = |addr: &str| MasterInfo {
            master: catena_proto::ids::MasterId::new(1),
            addr: addr.to_owned(),
            http: String::new(),
        };
        masters.update(&[info("b:1"), info("new:1")]);
        let mut tried: Vec<String> = (0..3).filter_map(|_| masters.next()).collect();
        tried.sort();
        assert_eq!(tried, ["b:1", "new:1", "old:1"]);
    }

    #[test]
    fn backoff_grows_to_its_limit_and_resets() {
        let mut masters = MasterSelector::new(Vec::new());
        assert_eq!(masters.next(), None);
        for _ in 0..10 {
            let delay = masters.backoff();
            assert!(delay >= BACKOFF_MIN && delay <= BACKOFF_MAX);
        }
        assert_eq!(masters.backoff_max, BACKOFF_MAX);
        masters.reset_backoff();
        assert!(masters.backoff() <= BACKOFF_MAX_INITIAL);
    }
}
