//! The harm that some settings do on purpose, so that a roll-out has something to find. Only with the feature `testing`:
//! in every other build [`slowness`] is a constant, and the code that asks for it folds away.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::time::Mono;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tonic::Streaming;

use crate::runtime::base::clock;
use crate::runtime::state::shared::Shared;

/// How much longer a request is to take.
#[cfg(feature = "testing")]
fn slowness(shared: &Shared) -> Option<Duration> {
    let harm = shared.settings.get().faults;
    let age = || shared.settings.age(clock::now());
    let begun = harm.slow_ms > 0 && age() >= Duration::from_millis(harm.slow_after_ms);
    begun.then(|| Duration::from_millis(harm.slow_ms))
}

#[cfg(not(feature = "testing"))]
const fn slowness(_: &Shared) -> Option<Duration> {
    None
}

/// Takes longer over a request.
pub(crate) async fn slow_down(shared: &Shared) {
    if let Some(span) = slowness(shared) {
        shared.pause(span).await;
    }
}

/// Ends the process as a crash would, when it is time.
#[cfg(feature = "testing")]
pub(crate) fn crash_if_due(shared: &Shared) {
    let crash_ms = shared.settings.get().faults.crash_ms;
    if crash_ms > 0 && shared.settings.age(clock::now()) >= Duration::from_millis(crash_ms) {
        tracing::error!("TESTING: this node crashes because a setting says so");
        catena_daemon::stderr::flush();
        // The system ends this process; there is nothing to do about it if it does not.
        let _ =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
}

/// A frame of a pipe that is taken longer over.
#[derive(Default)]
pub(crate) struct HeldUp(Option<(Mono, Bytes, BoxFuture<'static, ()>)>);

impl HeldUp {
    /// The next frame and when it came; `None` after the last one.
    pub(crate) fn poll_next(
        &mut self,
        shared: &Shared,
        inbound: &mut Streaming<Bytes>,
        context: &mut Context<'_>,
    ) -> Poll<Option<(Mono, Bytes)>> {
        if self.0.is_none() {
            let Some(Ok(frame)) = ready!(inbound.poll_next_unpin(context)) else {
                return Poll::Ready(None);
            };
            let now = clock::now();
            let Some(span) = slowness(shared) else {
                return Poll::Ready(Some((now, frame)));
            };
            self.0 = Some((now, frame, tokio::time::sleep(span).boxed()));
        }
        if let Some((_, _, over)) = &mut self.0 {
            ready!(over.poll_unpin(context));
        }
        Poll::Ready(self.0.take().map(|(arrived, frame, _)| (arrived, frame)))
    }
}

/// `POST /debug/testing/harm-row?key=K` flips a bit of a row, and with `&value=V` it is whole and another one.
#[cfg(feature = "testing")]
pub(crate) fn row_by_query(shared: &Shared, query: &str) -> Result<(), String> {
    use crate::engine::{RepairOutcome, RowRepair, StoredRow, row_digest};

    const TRIES: usize = 100;

    let value = |name: &str| {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let mut named = pairs.filter(|(key, _)| *key == name);
        named.next().map(|(_, value)| value.to_owned())
    };
    let key = value("key").ok_or("name a ?key=")?;
    let why = |error: crate::engine::EngineError| error.to_string();
    let absent = || format!("{key} is not in the state");
    let Some(other) = value("value") else {
        let harmed = shared.engine.harm(key.as_bytes()).map_err(why)?;
        return if harmed { Ok(()) } else { Err(absent()) };
    };
    let row = Bytes::from(key.clone());
    // The search for damage may look at another key at the same moment.
    for _ in 0..TRIES {
        shared.engine.look_at(&row);
        let held = shared.engine.get(&row).map_err(why)?;
        let held = held.ok_or_else(absent)?;
        let chain = shared.chain_of(&row).ok_or_else(absent)?;
        let mend = RowRepair {
            key: row.clone(),
            found: Some(row_digest(&held)),
            row: Some(StoredRow {
                value: other.clone().into(),
                ..held
            }),
            as_of: catena_proto::ids::Seq::ZERO,
            wipes: shared.engine.wipes(),
        };
        if shared.engine.mend(chain.shard, &mend).map_err(why)? == RepairOutcome::Done {
            return Ok(());
        }
    }
    Err(format!("{key} is written all the time"))
}
