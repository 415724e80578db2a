//! Which master is asked next, and when: in turn, with jitter, so that a fleet that lost them together does not come
//! back together (FAULTS 26).

use std::time::Duration;

use catena_proto::config::MasterInfo;
use catena_proto::limits;

/// The shortest pause before another try; the longest at first, and at last.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX_FIRST: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The pause after a master that said what makes no sense here.
const PAUSE_SENSELESS: Duration = Duration::from_secs(5);
/// Masters that name each other as the leader are not followed for ever without a pause.
const FOLLOWED_MAX: u32 = 3;

/// The masters that a node knows, and the pace at which they are asked.
#[derive(Debug)]
pub struct MasterSelector {
    /// As the node was started with them: old ones, maybe, but all that a new node knows.
    started_with: Vec<String>,
    /// Whom to ask in turn.
    addrs: Vec<String>,
    at: usize,
    /// Where the last one sent us; it may be one that we were not started with.
    hint: Option<String>,
    followed: u32,
    pause_max: Duration,
}

impl MasterSelector {
    /// These masters, from any of them on.
    #[must_use]
    pub fn new(addrs: Vec<String>) -> Self {
        let at = usize::try_from(random()).unwrap_or(0);
        Self {
            at,
            started_with: addrs.clone(),
            addrs,
            hint: None,
            followed: 0,
            pause_max: PAUSE_MAX_FIRST,
        }
    }

    /// The present masters, by the newest config: the start-up file may name others (they are asked too).
    pub fn update(&mut self, present: &[MasterInfo]) {
        let present = present.iter().map(|info| &info.addr);
        let mut addrs: Vec<String> = Vec::new();
        for addr in present.chain(&self.started_with) {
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
        self.pause_max = PAUSE_MAX_FIRST;
        self.followed = 0;
    }

    /// Another master leads: it is asked next. How long to wait before.
    pub fn follow_redirect(&mut self, leader: String) -> Duration {
        self.followed += 1;
        if leader.len() <= limits::ADDR_BYTES_MAX {
            self.hint = Some(leader);
        }
        if self.followed <= FOLLOWED_MAX {
            return Duration::ZERO;
        }
        self.backoff()
    }

    /// The same master is asked next. How long to wait before.
    pub fn reconnect(&mut self, addr: String) -> Duration {
        self.hint = Some(addr);
        jitter(Duration::ZERO, PAUSE_MIN)
    }

    /// The same master is asked next, after a pause.
    pub fn retry(&mut self, addr: String) -> Duration {
        self.hint = Some(addr);
        self.backoff()
    }

    /// How long to wait before the next try; longer from try to try.
    pub fn backoff(&mut self) -> Duration {
        let pause = jitter(PAUSE_MIN, self.pause_max);
        self.pause_max = (self.pause_max * 2).min(PAUSE_MAX);
        pause
    }

    /// A master said when to come again: not sooner, and not all at once.
    pub fn backoff_after(&mut self, span: Duration) -> Duration {
        span + self.backoff()
    }

    /// A master made no sense: it, or this node, is wrongly set up, and hurry mends nothing.
    pub fn long_backoff(&mut self) -> Duration {
        self.pause_max = PAUSE_MAX;
        jitter(PAUSE_SENSELESS / 2, PAUSE_SENSELESS)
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
    fn a_leader_that_is_named_is_asked_at_once_but_not_for_ever() {
        let mut masters = MasterSelector::new(vec!["a:1".to_owned(), "b:1".to_owned()]);
        for _ in 0..FOLLOWED_MAX {
            assert_eq!(masters.follow_redirect("c:1".to_owned()), Duration::ZERO);
            assert_eq!(masters.next().as_deref(), Some("c:1"));
        }
        assert!(masters.follow_redirect("c:1".to_owned()) >= PAUSE_MIN);
        masters.next();
        let asked = [masters.next(), masters.next()].map(Option::unwrap_or_default);
        assert!(asked.contains(&"a:1".to_owned()) && asked.contains(&"b:1".to_owned()));
    }

    #[test]
    fn present_masters_are_asked_besides_those_of_the_start_up_file() {
        let mut masters = MasterSelector::new(vec!["old:1".to_owned(), "b:1".to_owned()]);
        let info = |addr: &str| MasterInfo {
            master: catena_proto::ids::MasterId::new(1),
            addr: addr.to_owned(),
            http: String::new(),
        };
        masters.update(&[info("b:1"), info("new:1")]);
        let mut asked: Vec<String> = (0..3).filter_map(|_| masters.next()).collect();
        asked.sort();
        assert_eq!(asked, ["b:1", "new:1", "old:1"]);
    }

    #[test]
    fn pauses_grow_to_their_bound_and_begin_anew() {
        let mut masters = MasterSelector::new(Vec::new());
        assert_eq!(masters.next(), None);
        for _ in 0..10 {
            let pause = masters.backoff();
            assert!(pause >= PAUSE_MIN && pause <= PAUSE_MAX);
        }
        assert_eq!(masters.pause_max, PAUSE_MAX);
        masters.reset_backoff();
        assert!(masters.backoff() <= PAUSE_MAX_FIRST);
    }
}
