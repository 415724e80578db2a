//! A light client that sends small requests of several kinds at a fixed rate.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Client, WatchRange};
use catena_proto::rng::Rng;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::Result;
use crate::args::Args;
use crate::stores::Store;

/// The time after which a request has failed.
const TIMEOUT: Duration = Duration::from_secs(5);
const SCAN_ROWS: u64 = 10;

#[derive(Clone)]
enum Kind {
    Put(Bytes),
    Get,
    Scan,
    /// The start of a watch.
    Watch(Client),
}

impl Kind {
    async fn run(self, mut store: impl Store, key: Bytes) -> Result<()> {
        match self {
            Self::Put(value) => store.put(key, value).await,
            Self::Get => store.get(key).await,
            Self::Scan => store.scan(key, SCAN_ROWS).await,
            Self::Watch(client) => Ok(client.watch(WatchRange::key(key)).await.map(drop)?),
        }
    }
}

/// Returns the median latency of each kind, in which a failed request counts with [`TIMEOUT`].
pub(crate) async fn measure(
    args: &Args,
    store: &impl Store,
    sdk: Option<&Client>,
) -> Result<Value> {
    let rate = args
        .rate
        .ok_or("a bystander sends at a fixed rate: pass --rate")?;
    let mut kinds = vec![("put", Kind::Put(args.values().of(0))), ("get", Kind::Get)];
    if let Some(client) = sdk {
        kinds.extend([("scan", Kind::Scan), ("watch", Kind::Watch(client.clone()))]);
    }
    let (keys, mut rng) = (args.keys(), Rng::new(args.seed.into()));
    let (began, mut requests) = (Instant::now(), JoinSet::new());
    let starts_ms = (0..).map(|number: u64| number * 1000 / rate);
    let starts_ms = starts_ms.take_while(|ms| *ms < args.warm_up_ms + args.duration_ms.get());
    for (start_ms, (name, kind)) in starts_ms.zip(kinds.into_iter().cycle()) {
        sleep_until(began + Duration::from_millis(start_ms)).await;
        let request = kind.run(store.clone(), keys.key(rng.below(keys.count())));
        requests.spawn(async move {
            let sent_at = Instant::now();
            let result = async { timeout(TIMEOUT, request).await? }.await;
            (start_ms, name, result.map(|()| sent_at.elapsed()))
        });
    }
    let (mut latencies, mut errors) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for (start_ms, name, result) in requests.join_all().await {
        // Failures count in the warm-up too: that is when a flood sets in.
        errors.extend(result.as_ref().err().map(|why| format!("{name}: {why}")));
        if start_ms >= args.warm_up_ms {
            latencies
                .entry(name)
                .or_default()
                .push(result.unwrap_or(TIMEOUT));
        }
    }
    let medians = BTreeMap::from_iter(latencies.into_iter().map(|(name, mut all)| {
        all.sort_unstable();
        (name, all[all.len() / 2].as_secs_f64() * 1e6)
    }));
    Ok(json!({ "p50_us": medians, "failed": errors.len(), "first_error": errors.first() }))
}
