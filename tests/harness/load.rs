//! A background workload that records every outcome, to detect lost and duplicated writes.
//!
//! Each writer owns its keys, and stops using a key once the outcome of a put to it is unknown. A
//! key must therefore hold either the last acknowledged value or the one with the unknown outcome.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use catena_client::{Batch, Client, Error, Options, ScanRange};
use catena_testkit::{WAIT_TIMEOUT, wait_until};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// The number of keys that each put writer cycles through.
const KEYS_PER_WRITER: usize = 40;
/// The maximum items per list. A list is a single value and is read in full.
const ITEMS_PER_LIST: usize = 200;
/// The backoff after an error, to avoid flooding a chain that is down.
const BACKOFF: Duration = Duration::from_millis(20);
/// The timeout of one operation: long enough for most to survive a restart through session retries,
/// and short enough that some outcomes are unknown.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(4);

/// The recorded outcomes of puts to one key.
#[derive(Clone, Debug, Default)]
struct Register {
    acknowledged: Option<String>,
    unknown: Option<String>,
}

/// The recorded outcomes of increments of one counter.
#[derive(Clone, Debug, Default)]
struct Count {
    acknowledged: Vec<i64>,
    unknown: i64,
}

/// The recorded outcomes of appends to one list.
#[derive(Clone, Debug, Default)]
struct List {
    acknowledged: Vec<String>,
    unknown: Vec<String>,
}

/// The recorded outcomes of transfers between a writer's two accounts.
#[derive(Clone, Copy, Debug, Default)]
struct Transfers {
    acknowledged: i64,
    unknown: i64,
}

/// All outcomes recorded by one writer.
#[derive(Clone, Debug, Default)]
struct Ledger {
    registers: BTreeMap<String, Register>,
    counters: BTreeMap<String, Count>,
    lists: BTreeMap<String, List>,
    /// Keyed by the common prefix of the two accounts.
    transfers: BTreeMap<String, Transfers>,
    /// Reads that did not return a write acknowledged before them.
    stale_reads: Vec<String>,
}

impl Ledger {
    /// Returns the number of writes with an unknown outcome.
    fn unknown(&self) -> usize {
        let counted = |count: i64| usize::try_from(count).unwrap_or(usize::MAX);
        let registers = self.registers.values().filter(|r| r.unknown.is_some());
        let counters = self.counters.values().map(|c| counted(c.unknown));
        let lists = self.lists.values().map(|list| list.unknown.len());
        let transfers = self.transfers.values().map(|m| counted(m.unknown));
        registers.count() + counters.chain(lists).chain(transfers).sum::<usize>()
    }
}

/// A running workload.
#[derive(Debug)]
pub(crate) struct Load {
    runtime: Runtime,
    client: Client,
    stop: Arc<AtomicBool>,
    /// Acknowledged writes, by writer.
    progress: Vec<Arc<AtomicU64>>,
    writers: Vec<JoinHandle<Ledger>>,
}

/// The state of one writer.
#[derive(Debug)]
struct Writer {
    id: usize,
    client: Client,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    ledger: Ledger,
}

impl Load {
    /// Starts two writers each of puts, increments and appends, and one of batches. All use
    /// sessions.
    #[track_caller]
    pub(crate) fn start(endpoints: &[String]) -> Self {
        Self::with_timeout(endpoints, OPERATION_TIMEOUT)
    }

    /// Like [`Self::start`], with a timeout that outlasts any restart. Use it with
    /// [`Self::finish_without_unknown`].
    #[track_caller]
    pub(crate) fn start_with_long_timeout(endpoints: &[String]) -> Self {
        Self::with_timeout(endpoints, WAIT_TIMEOUT)
    }

    #[track_caller]
    fn with_timeout(endpoints: &[String], timeout: Duration) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let options = Options {
            timeout,
            ..Options::default()
        };
        let client = runtime
            .block_on(Client::connect(endpoints.to_vec(), options))
            .expect("a cluster");
        let mut load = Self {
            runtime,
            client,
            stop: Arc::default(),
            progress: Vec::new(),
            writers: Vec::new(),
        };
        load.spawn(Writer::puts);
        load.spawn(Writer::puts);
        load.spawn(Writer::increments);
        load.spawn(Writer::increments);
        load.spawn(Writer::appends);
        load.spawn(Writer::appends);
        load.spawn(Writer::batches);
        load
    }

    fn spawn<W>(&mut self, work: impl FnOnce(Writer) -> W)
    where
        W: Future<Output = Ledger> + Send + 'static,
    {
        let acknowledged = Arc::default();
        let writer = Writer {
            id: self.writers.len(),
            client: self.client.clone(),
            stop: Arc::clone(&self.stop),
            acknowledged: Arc::clone(&acknowledged),
            ledger: Ledger::default(),
        };
        self.progress.push(acknowledged);
        self.writers.push(self.runtime.spawn(work(writer)));
    }

    /// Waits until every writer has received `more` further acknowledgements.
    #[track_caller]
    pub(crate) fn wait_progress(&self, more: u64) {
        let now: Vec<u64> = self.counts();
        wait_until("every writer makes progress", || {
            let counts = self.counts();
            counts
                .iter()
                .zip(&now)
                .all(|(count, was)| *count >= was + more)
        });
    }

    fn counts(&self) -> Vec<u64> {
        let all = self.progress.iter();
        all.map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Stops the load, reads everything back, and fails the test if an acknowledged write was lost
    /// or a write was applied twice. Returns the number of acknowledged writes.
    #[track_caller]
    pub(crate) fn finish(self) -> u64 {
        self.end().0
    }

    /// Like [`Self::finish`], but also fails if the outcome of any write is unknown.
    #[track_caller]
    pub(crate) fn finish_without_unknown(self) -> u64 {
        let (acknowledged, unknown) = self.end();
        assert_eq!(
            unknown, 0,
            "writes with an unknown outcome ({acknowledged} acknowledged)"
        );
        acknowledged
    }

    #[track_caller]
    fn end(self) -> (u64, usize) {
        let history = self.stop();
        history.check_with(&history.client);
        let unknown = history.ledgers.iter().map(Ledger::unknown).sum();
        (history.acknowledged, unknown)
    }

    /// Stops the writers, and returns what they recorded.
    #[track_caller]
    pub(crate) fn stop(self) -> History {
        let acknowledged = self.counts().iter().sum();
        self.stop.store(true, Ordering::Relaxed);
        let ledgers = self
            .runtime
            .block_on(futures::future::try_join_all(self.writers));
        History {
            ledgers: ledgers.expect("the writers complete"),
            acknowledged,
            client: self.client,
            runtime: self.runtime,
        }
    }
}

/// The outcomes that a stopped workload recorded.
pub(crate) struct History {
    ledgers: Vec<Ledger>,
    acknowledged: u64,
    client: Client,
    runtime: Runtime,
}

impl History {
    /// Fails if the data of the cluster at `endpoints` contradicts the outcomes.
    #[track_caller]
    pub(crate) fn check(&self, endpoints: &[String]) {
        let client = Client::connect(endpoints.to_vec(), Options::default());
        self.check_with(&self.runtime.block_on(client).expect("a cluster"));
    }

    #[track_caller]
    fn check_with(&self, client: &Client) {
        let found = self.runtime.block_on(read_all(client));
        let wrong = verdict(&self.ledgers, &found.expect("everything is read back"));
        assert!(
            wrong.is_empty(),
            "{} violations in {} acknowledged writes: {wrong:#?}",
            wrong.len(),
            self.acknowledged
        );
    }
}

async fn read_all(client: &Client) -> Result<BTreeMap<String, String>, Error> {
    let mut found = BTreeMap::new();
    let mut scan = client.scan(ScanRange::prefix("load/"));
    while let Some(row) = scan.next().await? {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        found.insert(text(&row.key), text(&row.value));
    }
    Ok(found)
}

/// Returns a description of each way in which `found` contradicts the recorded outcomes.
fn verdict(ledgers: &[Ledger], found: &BTreeMap<String, String>) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut counters: BTreeMap<&String, Count> = BTreeMap::new();
    for ledger in ledgers {
        wrong.extend(ledger.stale_reads.iter().cloned());
        for (key, register) in &ledger.registers {
            let value = found.get(key);
            if value != register.acknowledged.as_ref() && value != register.unknown.as_ref() {
                wrong.push(format!("{key} holds {value:?}: {register:?}"));
            }
        }
        for (key, count) in &ledger.counters {
            let all = counters.entry(key).or_default();
            all.acknowledged.extend(&count.acknowledged);
            all.unknown += count.unknown;
        }
        for (key, list) in &ledger.lists {
            wrong.extend(list_verdict(key, list, found.get(key)));
        }
        for (accounts, transfers) in &ledger.transfers {
            wrong.extend(transfers_verdict(accounts, *transfers, found));
        }
    }
    for (key, mut count) in counters {
        let value: i64 = found.get(key).map_or(0, |text| text.parse().unwrap_or(-1));
        let acknowledged = i64::try_from(count.acknowledged.len()).unwrap_or(i64::MAX);
        let unknown = count.unknown;
        if value < acknowledged || value > acknowledged + unknown {
            wrong.push(format!(
                "{key} is {value}: {acknowledged} acknowledged, {unknown} unknown"
            ));
        }
        count.acknowledged.sort_unstable();
        let twice = count.acknowledged.windows(2).find(|two| two[0] == two[1]);
        wrong.extend(twice.map(|two| format!("{key}: two increments returned {}", two[0])));
    }
    wrong
}

/// Checks that every batch was atomic: the two balances sum to zero and match the recorded
/// transfers.
fn transfers_verdict(
    accounts: &str,
    transfers: Transfers,
    found: &BTreeMap<String, String>,
) -> Option<String> {
    let balance = |side: &str| -> i64 {
        let text = found.get(&format!("{accounts}/{side}"));
        text.map_or(0, |text| text.parse().unwrap_or(i64::MIN / 4))
    };
    let (from, to) = (balance("from"), balance("to"));
    let moved = transfers.acknowledged..=transfers.acknowledged + transfers.unknown;
    (from + to != 0 || !moved.contains(&to))
        .then(|| format!("{accounts}: {from} and {to} after {transfers:?}"))
}

fn list_verdict(key: &str, list: &List, value: Option<&String>) -> Vec<String> {
    let items: Vec<&str> = value.map_or_else(Vec::new, |text| text.split_terminator(',').collect());
    let mut wrong = Vec::new();
    let mut known = items.clone();
    known.retain(|item| !list.unknown.iter().any(|unknown| unknown == item));
    if known != list.acknowledged {
        let lost: Vec<&String> = list
            .acknowledged
            .iter()
            .filter(|item| !known.contains(&item.as_str()))
            .collect();
        wrong.push(format!(
            "{key} has missing, reordered or unexpected items: {} found, {} acknowledged; lost: {lost:?}",
            known.len(),
            list.acknowledged.len(),
        ));
    }
    let mut unknown = items;
    unknown.retain(|item| list.unknown.iter().any(|unknown| unknown == item));
    let times = unknown.len();
    unknown.sort_unstable();
    unknown.dedup();
    if unknown.len() != times {
        wrong.push(format!("{key} holds an unknown item twice"));
    }
    wrong
}

impl Writer {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Counts an acknowledgement, or backs off after an error.
    async fn record<T>(&self, result: &Result<T, Error>) {
        match result {
            Ok(_) => {
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            Err(_) => tokio::time::sleep(BACKOFF).await,
        }
    }

    /// Puts unique values to the writer's own keys, and reads some back immediately.
    async fn puts(mut self) -> Ledger {
        let mut no = 0_u64;
        let mut keys: Vec<String> = Vec::new();
        let mut made = 0;
        while self.is_running() {
            while keys.len() < KEYS_PER_WRITER {
                keys.push(format!("load/put/{}/{made:06}", self.id));
                made += 1;
            }
            no += 1;
            let at = usize::try_from(no).unwrap_or(0) % keys.len();
            let key = keys[at].clone();
            let value = format!("{}-{no}", self.id);
            let result = self.client.put(key.clone(), value.clone()).await;
            let register = self.ledger.registers.entry(key.clone()).or_default();
            match &result {
                Ok(_) => register.acknowledged = Some(value.clone()),
                Err(Error::Failed(_)) => {}
                Err(Error::Unknown(_)) => {
                    register.unknown = Some(value.clone());
                    keys.remove(at);
                }
            }
            self.record(&result).await;
            if result.is_ok()
                && no.is_multiple_of(8)
                && let Ok(read) = self.client.get(key.clone()).await
                && read
                    .as_ref()
                    .is_none_or(|read| read.value != value.as_bytes())
            {
                self.ledger.stale_reads.push(format!(
                    "{key}: {value} was acknowledged, then {read:?} was read"
                ));
            }
        }
        self.ledger
    }

    /// Increments a shared counter and the writer's own counter.
    async fn increments(mut self) -> Ledger {
        let keys = [
            "load/count/shared".to_owned(),
            format!("load/count/{}", self.id),
        ];
        while self.is_running() {
            for key in &keys {
                let result = self.client.increment(key.clone(), 1).await;
                let count = self.ledger.counters.entry(key.clone()).or_default();
                match &result {
                    Ok(counter) => count.acknowledged.push(counter.value),
                    Err(Error::Failed(_)) => {}
                    Err(Error::Unknown(_)) => count.unknown += 1,
                }
                self.record(&result).await;
            }
        }
        self.ledger
    }

    /// Transfers one unit at a time between two accounts.
    async fn batches(mut self) -> Ledger {
        let accounts = format!("load/move/{}", self.id);
        while self.is_running() {
            let batch = Batch::new()
                .increment(format!("{accounts}/from"), -1)
                .increment(format!("{accounts}/to"), 1);
            let result = self.client.batch(batch).await;
            let transfers = self.ledger.transfers.entry(accounts.clone()).or_default();
            match &result {
                Ok(_) => transfers.acknowledged += 1,
                Err(Error::Failed(_)) => {}
                Err(Error::Unknown(_)) => transfers.unknown += 1,
            }
            self.record(&result).await;
        }
        self.ledger
    }

    /// Appends unique items to the writer's own lists.
    async fn appends(mut self) -> Ledger {
        let mut no = 0;
        while self.is_running() {
            let key = format!("load/list/{}/{:06}", self.id, no / ITEMS_PER_LIST);
            let item = format!("{}.{no}", self.id);
            let result = self.client.append(key.clone(), format!("{item},")).await;
            let list = self.ledger.lists.entry(key).or_default();
            match &result {
                Ok(_) => list.acknowledged.push(item),
                Err(Error::Failed(_)) => {}
                Err(Error::Unknown(_)) => list.unknown.push(item),
            }
            self.record(&result).await;
            no += 1;
        }
        self.ledger
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger() -> (Ledger, BTreeMap<String, String>) {
        let mut ledger = Ledger::default();
        let register = Register {
            acknowledged: Some("1".into()),
            unknown: Some("2".into()),
        };
        ledger.registers.insert("r".into(), register);
        let count = Count {
            acknowledged: vec![1, 2, 4],
            unknown: 1,
        };
        ledger.counters.insert("c".into(), count);
        let list = List {
            acknowledged: vec!["a".into(), "b".into()],
            unknown: vec!["u".into()],
        };
        ledger.lists.insert("l".into(), list);
        let transfers = Transfers {
            acknowledged: 2,
            unknown: 1,
        };
        ledger.transfers.insert("m".into(), transfers);
        let good = [
            ("r", "1"),
            ("c", "4"),
            ("l", "a,u,b,"),
            ("m/from", "-2"),
            ("m/to", "2"),
        ];
        let good = good.map(|(key, value)| (key.to_owned(), value.to_owned()));
        (ledger, good.into())
    }

    #[test]
    fn acknowledged_and_unknown_outcomes_are_accepted() {
        let (ledger, mut found) = ledger();
        assert!(verdict(std::slice::from_ref(&ledger), &found).is_empty());
        found.insert("r".into(), "2".into());
        found.insert("c".into(), "3".into());
        found.insert("l".into(), "a,b,".into());
        assert!(verdict(&[ledger], &found).is_empty());
    }

    #[test]
    fn every_lost_or_duplicated_write_is_detected() {
        let (ledger, good) = ledger();
        let bad = [
            ("r", "0"),
            ("c", "2"),
            ("c", "5"),
            ("l", "a,"),
            ("l", "a,b,b,"),
            ("l", "b,a,"),
            ("l", "a,u,u,b,"),
            ("l", "a,x,b,"),
            ("m/from", "-3"),
            ("m/to", "1"),
        ];
        for (key, value) in bad {
            let mut found = good.clone();
            found.insert(key.into(), value.into());
            let wrong = verdict(std::slice::from_ref(&ledger), &found);
            assert_eq!(wrong.len(), 1, "{key} = {value}: {wrong:?}");
        }
        let mut found = good;
        found.clear();
        assert_eq!(verdict(&[ledger], &found).len(), 4);
    }
}
