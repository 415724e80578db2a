//! The one task of a process that collects the cluster's state, while a browser asks for it.

use std::sync::Arc;
use std::time::Duration;

use catena_client::admin::ClusterView;
use catena_daemon::clock;
use serde_json::{Value, json};

use crate::cache::Cache;
use crate::leader::LeaderDetails;
use crate::poll::Poller;
use crate::traffic::Traffic;
use crate::{ConsoleConfig, document, schedule};

/// The time without a request after which the console closes its connections and frees its state.
const IDLE_AFTER: Duration = Duration::from_secs(60);

/// Collects on demand, one collection at a time and with a pause after each. Never returns.
pub(crate) async fn run(config: ConsoleConfig, cache: Arc<Cache>) {
    // Kept while idle: when the masters are gone, their last events are still of use.
    let mut details = LeaderDetails::default();
    loop {
        cache.demanded().await;
        let (mut poller, mut traffic) = (Poller::new(config.clone()), Traffic::default());
        loop {
            let collected = collect(&mut poller, &mut details, &mut traffic).await;
            let failed = |why| (json!({ "error": why }), schedule::INTERVAL_MIN);
            let (mut document, pause) = collected.unwrap_or_else(failed);
            document["served_by"] = config.me.to_string().into();
            document["collected_at_ms"] = clock::wall_ms().into();
            document["interval_ms"] = json!(pause.as_millis());
            // Encoding and freeing a large document takes too long for a worker.
            if let Ok(json) = off_worker(move || document.to_string()).await {
                cache.publish(json.into());
            }
            tokio::time::sleep(pause).await;
            if !cache.is_demanded_within(IDLE_AFTER).await {
                break;
            }
        }
        cache.clear();
    }
}

/// Returns the document of one collection, and the pause that must follow it.
async fn collect(
    poller: &mut Poller,
    details: &mut LeaderDetails,
    traffic: &mut Traffic,
) -> Result<(Value, Duration), String> {
    let responses = poller.poll().await;
    let (view, status, work) = off_worker(move || {
        let began = clock::now();
        let view = ClusterView::from_responses(responses).map_err(|why| why.to_string())?;
        let status = view.status();
        Ok::<_, String>((view, status, clock::now().since(began)))
    })
    .await??;
    traffic.record(clock::wall_ms(), &view);
    details.refresh(poller, &view, &status).await;
    let processes = status.nodes.len() + status.masters.len();
    let pause = schedule::interval(processes, status.chains.len(), work);
    let (details, traffic) = (details.clone(), traffic.clone());
    let document = off_worker(move || document::build(&view, &status, &details, &traffic));
    Ok((document.await?, pause))
}

async fn off_worker<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|why| format!("cannot summarize the cluster's state: {why}"))
}
