//! Name lookups for outgoing connections.
//!
//! `getaddrinfo` blocks and cannot be cancelled. tokio and hyper run it in the runtime's blocking
//! pool, where retries against a hung resolver would take every thread. Here a name has at most one
//! lookup in flight, on a thread of its own. Its result outlives the callers, so that a retry can use
//! a lookup that was too slow for one attempt, and known names work while the resolver is down.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

/// Maximum lookups in flight. Beyond this, a connection attempt fails and is retried.
const LOOKUPS_MAX: usize = 64;
/// Maximum names whose addresses are remembered.
const NAMES_MAX: usize = 16_384;
/// The wait for a lookup of a name that is known, after which its earlier addresses are used.
const KNOWN_WAIT: Duration = Duration::from_millis(100);

type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;
/// The result of a lookup; `None` while the lookup runs.
type Outcome = Option<Result<Vec<SocketAddr>, String>>;

struct Names {
    /// The lookups in flight, with the ID of the process whose thread makes each.
    pending: BTreeMap<String, (u32, watch::Receiver<Outcome>)>,
    known: BTreeMap<String, Vec<SocketAddr>>,
}

static NAMES: Mutex<Names> = Mutex::new(Names {
    pending: BTreeMap::new(),
    known: BTreeMap::new(),
});

/// Returns the addresses of `host`, with port 0. Waits for at most `wait`.
///
/// # Errors
/// The lookup has failed or is still running. The message names it.
pub async fn resolve(host: &str, wait: Duration) -> io::Result<Vec<SocketAddr>> {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, 0)]);
    }
    let system: Lookup = |host| (host, 0).to_socket_addrs().map(Iterator::collect);
    let resolved = resolve_with(bare, wait, system).await;
    resolved.map_err(|why| io::Error::other(format!("cannot look up the name {host}: {why}")))
}

async fn resolve_with(
    host: &str,
    wait: Duration,
    lookup: Lookup,
) -> Result<Vec<SocketAddr>, String> {
    let known = || NAMES.lock().known.get(host).cloned();
    let wait = known().map_or(wait, |_| wait.min(KNOWN_WAIT));
    let fresh = async {
        let mut outcome = join_or_start(host, lookup)?;
        let outcome = outcome.wait_for(Option::is_some).await;
        let outcome = outcome.map_err(|why| why.to_string())?.clone();
        outcome.unwrap_or(Ok(Vec::new()))
    };
    let silent = |_| Err(format!("the name server has not responded within {wait:?}"));
    let fresh = tokio::time::timeout(wait, fresh)
        .await
        .unwrap_or_else(silent);
    fresh.or_else(|why| known().ok_or(why))
}

fn join_or_start(host: &str, lookup: Lookup) -> Result<watch::Receiver<Outcome>, String> {
    let mut names = NAMES.lock();
    // A forked process inherits the lookups, but not the threads that would finish them.
    let process = std::process::id();
    names.pending.retain(|_, (owner, _)| *owner == process);
    if let Some((_, outcome)) = names.pending.get(host) {
        return Ok(outcome.clone());
    }
    if names.pending.len() >= LOOKUPS_MAX {
        return Err(format!(
            "{LOOKUPS_MAX} lookups are in flight: check the name server"
        ));
    }
    let ((done, outcome), own) = (watch::channel(None), host.to_owned());
    let thread = std::thread::Builder::new().name("catena-dns".into());
    let started = thread.spawn(move || {
        let found = lookup(&own).map_err(|why| why.to_string());
        NAMES.lock().finish(own, &found);
        done.send_replace(Some(found));
    });
    started.map_err(|why| why.to_string())?;
    let pending = (process, outcome.clone());
    names.pending.insert(host.to_owned(), pending);
    Ok(outcome)
}

impl Names {
    fn finish(&mut self, host: String, found: &Result<Vec<SocketAddr>, String>) {
        self.pending.remove(&host);
        match found {
            Ok(addresses) => {
                self.known.insert(host, addresses.clone());
                if self.known.len() > NAMES_MAX {
                    self.known.pop_first();
                }
            }
            // `EAI_AGAIN`, in the words of glibc and of musl. The standard library hides the code.
            Err(why) if why.contains("Temporary failure") || why.contains("Try again") => {}
            Err(_) => drop(self.known.remove(&host)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

    #[tokio::test]
    async fn retries_share_one_lookup_that_hangs_and_its_result_serves_during_the_next() {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        static GATE: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(0);
        let hangs: Lookup = |_| {
            CALLS.fetch_add(1, Ordering::SeqCst);
            let runtime = tokio::runtime::Builder::new_current_thread().build()?;
            runtime.block_on(GATE.acquire()).expect("open").forget();
            Ok(vec![ADDRESS])
        };
        let retry = |wait| resolve_with("slow.invalid", wait, hangs);
        for _ in 0..20 {
            let why = retry(Duration::ZERO).await.expect_err("no address yet");
            assert!(why.contains("name server"), "{why}");
        }
        let (found, ()) = tokio::join!(biased; retry(Duration::MAX), async { GATE.add_permits(1) });
        assert_eq!(
            (found, CALLS.load(Ordering::SeqCst)),
            (Ok(vec![ADDRESS]), 1)
        );
        assert_eq!(retry(Duration::MAX).await, Ok(vec![ADDRESS]));
    }

    #[tokio::test]
    async fn a_lookup_inherited_from_the_parent_process_is_started_again() {
        let (_never_sent, outcome) = watch::channel(None);
        let inherited = (std::process::id() + 1, outcome);
        let host = "forked.invalid";
        NAMES.lock().pending.insert(host.into(), inherited);
        let found = resolve_with(host, Duration::from_secs(60), |_| Ok(vec![ADDRESS]));
        assert_eq!(found.await, Ok(vec![ADDRESS]));
    }

    #[tokio::test]
    async fn a_name_is_kept_while_the_server_fails_and_dropped_once_it_is_gone() {
        let lookups: [(Lookup, bool); 3] = [
            (|_| Ok(vec![ADDRESS]), true),
            (
                |_| Err(io::Error::other("Temporary failure in name resolution")),
                true,
            ),
            (
                |_| Err(io::Error::other("Name or service not known")),
                false,
            ),
        ];
        for (lookup, is_known) in lookups {
            let mut outcome = join_or_start("moved.invalid", lookup).expect("a thread");
            outcome.wait_for(Option::is_some).await.expect("an outcome");
            assert_eq!(NAMES.lock().known.contains_key("moved.invalid"), is_known);
        }
    }
}
