//! The key counts of `INFO`.
//!
//! No replica tracks its number of rows, so counting takes a scan. The scan runs in the background
//! within a time budget, and only after an `INFO`. A small database is thus counted for each
//! `INFO`, and a large one is reported from the last complete scan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catena_client::{Error, Walk};
use catena_proto::range::KeyRange;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::WAIT_TIMEOUT;
use crate::Store;
use crate::keyspace::Database;

/// Maximum number of different sets of grants whose counts are kept: a node's limit on users.
const VIEWS_MAX: usize = 256;
/// Maximum rows of one scan, so that little is read ahead in a pause.
const STEP_ROWS: u64 = 4096;
/// Scans take one part in this many of the time.
const TIME_ONE_IN: u32 = 20;
/// The longest pause that scans may accumulate before they take it, which allows 200 ms of scanning
/// at once.
const PAUSE_OWED_MAX: Duration = Duration::from_secs(4);
/// The most that a step counts for. A longer one has waited for a failover, and not worked.
const STEP_TIME_MAX: Duration = Duration::from_millis(500);
/// Failed steps in a row that end a scan. The next `INFO` starts another.
const FAILURES_MAX: u32 = 3;

#[derive(Clone, Copy, Debug, Default)]
struct Keys {
    all: u64,
    expiring: u64,
    ttl_ms_sum: u128,
}

/// The keys that one scan has found.
#[derive(Clone, Debug, Default)]
pub(super) struct Count {
    databases: BTreeMap<Database, Keys>,
    /// The start of the scan, once it is complete.
    as_of: Option<Instant>,
}

impl Count {
    fn add(&mut self, row: &[u8], ttl: Option<Duration>) {
        let Some(database) = Database::all().find(|database| row.starts_with(database.prefix()))
        else {
            return;
        };
        let keys = self.databases.entry(database).or_default();
        keys.all += 1;
        if let Some(ttl) = ttl {
            keys.expiring += 1;
            keys.ttl_ms_sum += ttl.as_millis();
        }
    }

    /// Returns the field for the count's age, which is -1 while the count is only a lower bound.
    pub(super) fn age_field(&self) -> String {
        let seconds = |as_of: Instant| as_of.elapsed().as_secs().cast_signed();
        format!("keyspace_age_seconds:{}", self.as_of.map_or(-1, seconds))
    }

    pub(super) fn database_fields(&self) -> String {
        let field = |(database, keys): (&Database, &Keys)| {
            let ttl_ms_mean = keys.ttl_ms_sum / u128::from(keys.expiring.max(1));
            let (index, all, expiring) = (database.index(), keys.all, keys.expiring);
            format!("db{index}:keys={all},expires={expiring},avg_ttl={ttl_ms_mean} ")
        };
        self.databases.iter().map(field).collect()
    }
}

/// The rate limit of scans: the instant until which earlier steps have used up their share of time.
#[derive(Clone, Copy, Debug)]
struct TimeBudget(Instant);

impl TimeBudget {
    fn spend(&mut self, began: Instant, ended: Instant) {
        self.0 = self.0.max(began) + (ended - began).min(STEP_TIME_MAX) * TIME_ONE_IN;
    }

    /// Returns the earliest time of the next step.
    fn next_step(self, now: Instant) -> Instant {
        now + (self.0 - now).saturating_sub(PAUSE_OWED_MAX)
    }
}

/// The state that a scan shares with the connections that wait for it.
#[derive(Debug)]
struct Progress {
    /// The last complete count. Before there is one, the part of the first.
    count: Count,
    budget: TimeBudget,
    /// The start of the running scan.
    running_since: Option<Instant>,
    /// True if the current or last scan had to pause, so that waiting for one is pointless.
    is_slow: bool,
}

/// The count of one set of readable ranges. Dropping it stops its scan.
#[derive(Debug)]
struct View {
    progress: Arc<watch::Sender<Progress>>,
    task: Option<AbortHandle>,
    used_at: Instant,
}

impl View {
    fn new(now: Instant) -> Self {
        let progress = Progress {
            count: Count::default(),
            budget: TimeBudget(now),
            running_since: None,
            is_slow: false,
        };
        Self {
            progress: Arc::new(watch::Sender::new(progress)),
            task: None,
            used_at: now,
        }
    }
}

impl Drop for View {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// The counts, by the ranges that their users may read. A user whose grants change gets another.
#[derive(Debug, Default)]
pub(super) struct Census(Mutex<BTreeMap<Vec<KeyRange>, View>>);

impl Census {
    /// Returns the newest count of `readable`, which the user of `store` may read.
    pub(super) async fn count(&self, store: &Store, readable: &[KeyRange]) -> Count {
        let mut progress = self.start(store, readable);
        let running_since = progress.borrow().running_since;
        if let Some(since) = running_since {
            let ended = progress.wait_for(|now| now.is_slow || now.running_since != running_since);
            // The time counts from the start of the scan, so that one which hangs does not delay
            // every `INFO`.
            let _ = timeout_at(since + WAIT_TIMEOUT, ended).await;
        }
        progress.borrow().count.clone()
    }

    /// Starts a scan, unless one is running or the budget is spent.
    fn start(&self, store: &Store, readable: &[KeyRange]) -> watch::Receiver<Progress> {
        let (mut views, now) = (self.0.lock(), Instant::now());
        if views.len() >= VIEWS_MAX && !views.contains_key(readable) {
            let oldest = views.values().map(|view| view.used_at).min();
            views.retain(|_, view| Some(view.used_at) != oldest);
        }
        let view = views.entry(readable.to_vec());
        let view = view.or_insert_with(|| View::new(now));
        view.used_at = now;
        let is_started = view.progress.send_if_modified(|progress| {
            let is_due = progress.running_since.is_none() && progress.budget.next_step(now) <= now;
            if is_due {
                progress.running_since = Some(now);
            }
            is_due
        });
        if is_started {
            let scan = scan(store.clone(), readable.to_vec(), Arc::clone(&view.progress));
            view.task = Some(tokio::spawn(scan).abort_handle());
        }
        view.progress.subscribe()
    }
}

async fn scan(store: Store, mut ranges: Vec<KeyRange>, progress: Arc<watch::Sender<Progress>>) {
    let (started, mut budget) = (Instant::now(), progress.borrow().budget);
    let (mut count, mut failures, mut has_paused) = (Count::default(), 0, false);
    let mut walk = None;
    while failures < FAILURES_MAX
        && let Some(range) = ranges.last()
    {
        let now = Instant::now();
        let next_step = budget.next_step(now);
        if next_step > now {
            has_paused = true;
            progress.send_modify(|progress| progress.is_slow = true);
            sleep_until(next_step).await;
        }
        let began = Instant::now();
        let stepped = Box::pin(step(&store, range, &mut walk, &mut count)).await;
        budget.spend(began, Instant::now());
        failures = if stepped.is_ok() { 0 } else { failures + 1 };
        match stepped {
            Ok(true) => drop(ranges.pop()),
            Ok(false) => {}
            Err(why) => tracing::debug!(%why, "cannot count the keys for INFO"),
        }
        progress.send_modify(|progress| {
            // A partial count is better than none, but in place of a complete one it would look
            // like a loss of keys.
            if progress.count.as_of.is_none() {
                progress.count = count.clone();
            }
        });
    }
    progress.send_modify(|progress| {
        if ranges.is_empty() {
            count.as_of = Some(started);
            (progress.count, progress.is_slow) = (count, has_paused);
        }
        (progress.budget, progress.running_since) = (budget, None);
    });
}

/// Adds the next page of the `walk` through `range` to `count`. Returns true at its end.
async fn step(
    store: &Store,
    range: &KeyRange,
    walk: &mut Option<Walk>,
    count: &mut Count,
) -> Result<bool, Error> {
    let client = store.client().await?;
    let current = walk.get_or_insert_with(|| Walk::keys(client, range.clone()));
    match current.next_page(STEP_ROWS).await? {
        Some(page) => page
            .keys
            .iter()
            .for_each(|row| count.add(&row.key, row.ttl)),
        None => *walk = None,
    }
    Ok(walk.is_none())
}

#[cfg(test)]
mod tests {
    use catena_composite::DATABASE_ROWS;

    use super::*;

    #[test]
    fn rows_count_for_their_database_and_foreign_rows_for_none() {
        let mut count = Count::default();
        for database in Database::all() {
            let range = database.range(b"");
            assert_eq!(range.overlap(&DATABASE_ROWS), Some(range));
        }
        count.add(b"resp/1/a", None);
        count.add(b"resp/1x", None);
        count.add(b"resp/16/a", None);
        count.add(b"resp/10/a", Some(Duration::from_secs(1)));
        count.add(b"resp/10/b", Some(Duration::from_secs(2)));
        count.add(b"resp/10/c", None);
        assert_eq!(
            count.database_fields(),
            "db1:keys=1,expires=0,avg_ttl=0 db10:keys=3,expires=2,avg_ttl=1500 "
        );
        assert_eq!(count.age_field(), "keyspace_age_seconds:-1");
    }

    #[test]
    fn a_long_scan_takes_its_share_of_the_time_and_a_short_one_never_pauses() {
        let (start, step) = (Instant::now(), Duration::from_millis(10));
        let (mut budget, mut now) = (TimeBudget(start), start);
        for steps in 1..=1000 {
            now = budget.next_step(now);
            budget.spend(now, now + step);
            now += step;
            assert!(steps > 20 || now == start + step * steps);
        }
        let share = (now - start + PAUSE_OWED_MAX).div_duration_f64(step * 1000);
        assert_eq!(share.round(), f64::from(TIME_ONE_IN));
    }
}
