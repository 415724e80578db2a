//! Master selection and reconnect backoff. Masters are tried round-robin with jitter, so that nodes
//! that lost them together do not reconnect together.

use std::time::Duration;

use catena_proto::backoff::Backoff;
use catena_proto::config::MasterInfo;
use catena_proto::limits;

use crate::runtime::base::clock::random;

/// Bounds of the reconnect backoff: the shortest delay, followed by the initial and the final value
/// of the longest delay.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX_INITIAL: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The backoff after a protocol error.
const BACKOFF_PROTOCOL_ERROR: Duration = Duration::from_secs(5);
/// Redirects followed without a backoff, in case masters name each other as the leader.
const REDIRECTS_MAX: u32 = 3;

/// The choice of the next master to connect to, and of the delay before that.
#[derive(Debug)]
pub struct MasterSelector {
    /// The addresses that the node was started with. They may be outdated, but a new node has no
    /// others.
    configured: Vec<String>,
    /// The addresses to try round-robin.
    addrs: Vec<String>,
    at: usize,
    /// The address to try next, for example from a redirect. It need not be in `addrs`.
    preferred: Option<String>,
    redirects: u32,
    /// The upper bound of the next random delay.
    backoff_max: Backoff,
}

impl MasterSelector {
    /// Creates a selector that starts at a random one of `addrs`.
    #[must_use]
    pub fn new(addrs: Vec<String>) -> Self {
        let at = usize::try_from(random()).unwrap_or(0);
        Self {
            at,
            configured: addrs.clone(),
            addrs,
            preferred: None,
            redirects: 0,
            backoff_max: Backoff::new(BACKOFF_MAX_INITIAL, BACKOFF_MAX),
        }
    }

    /// Sets the masters from the newest config. The addresses given at startup remain candidates.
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

    /// Returns the master to try next, or `None` if none is known.
    #[allow(
        clippy::should_implement_trait,
        reason = "the selection never ends, so it is not an iterator"
    )]
    pub fn next(&mut self) -> Option<String> {
        if let Some(preferred) = self.preferred.take() {
            return Some(preferred);
        }
        if self.addrs.is_empty() {
            return None;
        }
        self.at = self.at.wrapping_add(1) % self.addrs.len();
        self.addrs.get(self.at).cloned()
    }

    /// Resets the backoff after a successful subscription.
    pub fn reset_backoff(&mut self) {
        self.backoff_max.reset();
        self.redirects = 0;
    }

    /// Selects `leader` as the next master. Returns the delay before connecting.
    pub fn follow_redirect(&mut self, leader: String) -> Duration {
        self.redirects += 1;
        if leader.len() <= limits::ADDR_BYTES_MAX {
            self.preferred = Some(leader);
        }
        if self.redirects <= REDIRECTS_MAX {
            return Duration::ZERO;
        }
        self.backoff()
    }

    /// Selects `addr` again. Returns a short random delay.
    pub fn reconnect(&mut self, addr: String) -> Duration {
        self.preferred = Some(addr);
        jitter(Duration::ZERO, BACKOFF_MIN)
    }

    /// Selects `addr` again. Returns the next backoff delay.
    pub fn retry(&mut self, addr: String) -> Duration {
        self.preferred = Some(addr);
        self.backoff()
    }

    /// Returns a random delay whose upper bound doubles with each call.
    pub fn backoff(&mut self) -> Duration {
        jitter(BACKOFF_MIN, self.backoff_max.next_delay())
    }

    /// Returns a master's retry delay plus a backoff, so that nodes do not all retry at once.
    pub fn backoff_after(&mut self, retry_after: Duration) -> Duration {
        retry_after + self.backoff()
    }

    /// Returns a long delay for use after a protocol error. One side is misconfigured, and a fast
    /// retry would not help.
    pub fn long_backoff(&mut self) -> Duration {
        self.backoff_max.saturate();
        jitter(BACKOFF_PROTOCOL_ERROR / 2, BACKOFF_PROTOCOL_ERROR)
    }
}

/// Returns a random duration between `from` and `to`.
pub(super) fn jitter(from: Duration, to: Duration) -> Duration {
    let nanos = u64::try_from(to.saturating_sub(from).as_nanos()).unwrap_or(u64::MAX);
    from + Duration::from_nanos(random() % nanos.max(1))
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
        assert_eq!(masters.backoff_max.delay(), BACKOFF_MAX);
        masters.reset_backoff();
        assert!(masters.backoff() <= BACKOFF_MAX_INITIAL);
    }
}
