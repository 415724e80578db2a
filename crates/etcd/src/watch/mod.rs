//! The service `Watch`. A stream does its work only when the connection asks for the next response,
//! so a client that does not read costs nothing.

mod watchers;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::range::KeyRange;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use self::watchers::{Round, Watcher, Watchers};
use crate::budget::{Charge, Chunk};
use crate::call::Call;
use crate::config::Mutant;
use crate::error::{Error, Result};
use crate::index::{Event, Index, Record};
use crate::limits::{FRAME_BYTES, PROGRESS_INTERVAL, REQUEST_BYTES_MAX, WATCH_KEY_BYTES};
use crate::store::Store;
use crate::wire::event::EventType;
use crate::wire::watch_create_request::FilterType;
use crate::wire::watch_request::RequestUnion;
use crate::wire::{self, WatchCreateRequest, WatchRequest, WatchResponse, put_message, span};

/// The ID of a response for all watches, or for one that was not created.
const NO_WATCH: i64 = -1;
/// Requests that are handled together, with one read of the revision.
const REQUESTS_AT_ONCE: usize = 128;
/// Interval at which an idle stream checks its caller and the feed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The options in the request of a watch.
#[derive(Clone, Copy, Debug)]
struct Wants {
    puts: bool,
    deletes: bool,
    previous: bool,
    fragments: bool,
    progress: bool,
}

#[derive(Debug)]
struct Options {
    wants: Wants,
    /// True if no event was sent in this progress interval.
    is_quiet: bool,
    _permit: OwnedSemaphorePermit,
}

struct Stream {
    call: Call,
    requests: BoxStream<'static, Vec<Result<WatchRequest>>>,
    watchers: Watchers<Options>,
    round: Option<Round>,
    /// The revision that a requested progress report must reach.
    progress_from: Option<i64>,
    notified_at: Instant,
    grants_version: u64,
    applied: watch::Receiver<Option<i64>>,
    checks: Interval,
    /// The encoded responses that have not been returned yet.
    out: Vec<u8>,
}

/// Serves a stream. It continues after the client's last request.
pub(crate) fn watch(
    call: Call,
    requests: BoxStream<'static, Result<WatchRequest>>,
) -> BoxStream<'static, Result<Chunk>> {
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let requests = requests.ready_chunks(REQUESTS_AT_ONCE);
    let stream = Box::new(Stream {
        requests: requests.chain(futures::stream::pending()).boxed(),
        watchers: Watchers::new(),
        round: None,
        progress_from: None,
        notified_at: Instant::now(),
        grants_version: call.grants_version(),
        applied: call.store.subscribe(),
        checks,
        out: Vec::new(),
        call,
    });
    let next = |mut stream: Box<Stream>| async move {
        match stream.next().await {
            Ok(chunk) => Ok(Some((chunk, stream))),
            Err(error) => Err(error.resumable(stream.call.requires_leader)),
        }
    };
    futures::stream::try_unfold(stream, next).boxed()
}

impl Stream {
    async fn next(&mut self) -> Result<Chunk> {
        loop {
            let mut charge = self.call.charge();
            self.check()?;
            if self.round.is_none() {
                if let Some(Some(requests)) = self.requests.next().now_or_never() {
                    Box::pin(self.handle(requests)).await?;
                }
                self.begin_round()?;
            }
            let is_busy = self.round.is_some();
            if let Some(round) = self.round.take() {
                self.round = self.deliver(round, &mut charge).await?;
            }
            if self.round.is_none() {
                self.report_progress()?;
            }
            if !self.out.is_empty() {
                return Ok(charge.holding(std::mem::take(&mut self.out)));
            }
            drop(charge);
            if is_busy {
                tokio::task::coop::consume_budget().await;
                continue;
            }
            tokio::select! {
                biased;
                _ = self.applied.changed() => {}
                Some(requests) = self.requests.next() => Box::pin(self.handle(requests)).await?,
                _ = self.checks.tick() => {}
            }
        }
    }

    /// Ends the stream if the listener is not current, and the watches that have lost their grant.
    fn check(&mut self) -> Result<()> {
        if self.call.requires_leader && self.call.store.is_leaderless() {
            return Err(Error::NoLeader);
        }
        let version = self.call.grants_version();
        if std::mem::replace(&mut self.grants_version, version) == version {
            return Ok(());
        }
        self.call.check_user()?;
        let watchers = self.watchers.iter_mut();
        let denied = watchers.filter(|(_, watcher)| self.call.check_span(&watcher.span).is_err());
        for id in Vec::from_iter(denied.map(|(id, _)| id)) {
            self.cancel(id, reason(&Error::PermissionDenied));
        }
        Ok(())
    }

    fn cancel(&mut self, id: i64, cancel_reason: String) {
        if self.watchers.remove(id) {
            self.send(WatchResponse {
                watch_id: id,
                canceled: true,
                cancel_reason,
                ..self.response(self.call.store.newest())
            });
        }
    }

    async fn handle(&mut self, requests: Vec<Result<WatchRequest>>) -> Result<()> {
        let store = Arc::clone(&self.call.store);
        let mut current = None;
        for request in requests {
            match request?.request_union {
                Some(RequestUnion::CreateRequest(create)) => {
                    let revision = match current {
                        Some(revision) => revision,
                        None => {
                            store.refresh_state().await?;
                            *current.insert(store.current_revision().await?)
                        }
                    };
                    self.create(&create, revision)?;
                }
                Some(RequestUnion::CancelRequest(cancel)) => {
                    self.cancel(cancel.watch_id, String::new())
                }
                Some(RequestUnion::ProgressRequest(_)) => {
                    let revision = store.newest();
                    if store.namespace.has_mutant(Mutant::EarlyProgress) {
                        self.send(self.response(revision));
                    } else {
                        self.progress_from.get_or_insert(revision);
                    }
                }
                None => {}
            }
        }
        Ok(())
    }

    fn create(&mut self, request: &WatchCreateRequest, current: i64) -> Result<()> {
        let mut response = self.response(current);
        response.created = true;
        let added = self.watcher(request, current).and_then(|watcher| {
            let id = self.watchers.add(request.watch_id, watcher);
            id.ok_or_else(|| "mvcc: duplicate watch ID provided on the WatchStream".into())
        });
        match added {
            Ok(id) => response.watch_id = id,
            Err(reason) => {
                response.canceled = true;
                response.cancel_reason = reason;
            }
        }
        let id = (!response.canceled).then_some(response.watch_id);
        self.send(response);
        let store = Arc::clone(&self.call.store);
        let index = store.index()?;
        if let Some(id) = id
            && request.start_revision != 0
            && request.start_revision < index.compaction().watch_from
        {
            self.watchers.remove(id);
            self.send_compacted(id, &index);
        }
        Ok(())
    }

    /// Returns the watch of a request, or the reason for its refusal.
    fn watcher(
        &self,
        request: &WatchCreateRequest,
        current: i64,
    ) -> Result<Watcher<Options>, String> {
        // Copies, because the fields keep the connection's buffer alive.
        let key = Bytes::copy_from_slice(if request.key.is_empty() {
            &[0]
        } else {
            &request.key
        });
        let span: KeyRange = span(&key, &Bytes::copy_from_slice(&request.range_end));
        self.call
            .check_span(&span)
            .map_err(|error| reason(&error))?;
        if span.is_empty() {
            return Err("mvcc: watcher range is empty".into());
        }
        let weight = 1 + (key.len() + span.end.as_ref().map_or(0, Bytes::len)) / WATCH_KEY_BYTES;
        let watches = Arc::clone(&self.call.store.namespace.watches);
        let permit = watches.try_acquire_many_owned(weight as u32);
        let lacks = |filter: FilterType| !request.filters.contains(&filter.into());
        Ok(Watcher {
            span,
            cursor: match request.start_revision {
                0 => current,
                start => start.saturating_sub(1),
            },
            options: Options {
                wants: Wants {
                    puts: lacks(FilterType::Noput),
                    deletes: lacks(FilterType::Nodelete),
                    previous: request.prev_kv,
                    fragments: request.fragment,
                    progress: request.progress_notify,
                },
                is_quiet: true,
                _permit: permit.map_err(|_| reason(&Error::TooManyRequests))?,
            },
        })
    }

    fn begin_round(&mut self) -> Result<()> {
        self.applied.mark_unchanged();
        let store = Arc::clone(&self.call.store);
        let index = store.index()?;
        self.cancel_purged(&index);
        self.round = self.watchers.begin_round(&index);
        Ok(())
    }

    /// Sends a frame's worth of a round, and returns the round unless it is complete.
    async fn deliver(&mut self, mut round: Round, charge: &mut Charge) -> Result<Option<Round>> {
        charge.add(round.bytes).await?;
        let store = Arc::clone(&self.call.store);
        let window = {
            let index = store.index()?;
            self.cancel_purged(&index);
            round.window(&index)
        };
        while let Some((id, options, mut events)) = self.watchers.deliver(&mut round, &window) {
            let wants = options.wants;
            events.retain(|event| {
                if event.put.is_some() {
                    wants.puts
                } else {
                    wants.deletes
                }
            });
            if events.is_empty() {
                tokio::task::coop::consume_budget().await;
                continue;
            }
            options.is_quiet = false;
            match with_values(&store, &events, wants.previous).await {
                Ok(events) => self.send_events(id, events, round.end, wants.fragments),
                Err(Error::Purged) => {
                    store.refresh_state().await?;
                    self.watchers.remove(id);
                    self.send_compacted(id, &*store.index()?);
                }
                Err(error) => return Err(error),
            }
            if self.out.len() >= FRAME_BYTES / 2 {
                return Ok(Some(round));
            }
        }
        Ok(None)
    }

    fn send_events(&mut self, id: i64, events: Vec<wire::Event>, end: i64, may_fragment: bool) {
        let mut response = self.response(end);
        response.watch_id = id;
        let mut bytes = 0;
        for event in events {
            let event_bytes = if may_fragment {
                event.encoded_len() + 8
            } else {
                0
            };
            if bytes > 0 && bytes + event_bytes > REQUEST_BYTES_MAX {
                response.fragment = true;
                put_message(&response, &mut self.out);
                response.events.clear();
                bytes = 0;
            }
            bytes += event_bytes;
            response.events.push(event);
        }
        response.fragment = false;
        self.send(response);
    }

    /// Reports progress where it was requested or is due, between two rounds (K9).
    fn report_progress(&mut self) -> Result<()> {
        let store = &*self.call.store;
        if let Some(from) = self.progress_from {
            let common = self.watchers.common_revision(&*store.index()?);
            if let Some(revision) = common.filter(|revision| *revision >= from) {
                self.progress_from = None;
                put_message(&self.response(revision), &mut self.out);
            }
        }
        if self.notified_at.elapsed() < PROGRESS_INTERVAL || !store.is_fed() {
            return Ok(());
        }
        self.notified_at = Instant::now();
        let current = store.index()?.revision();
        for (id, watcher) in self.watchers.iter_mut() {
            let is_quiet = std::mem::replace(&mut watcher.options.is_quiet, true);
            if watcher.options.wants.progress && is_quiet && (1..=current).contains(&watcher.cursor)
            {
                let response = WatchResponse {
                    header: store.header(watcher.cursor),
                    watch_id: id,
                    ..WatchResponse::default()
                };
                put_message(&response, &mut self.out);
            }
        }
        Ok(())
    }

    fn cancel_purged(&mut self, index: &Index) {
        for id in self.watchers.remove_purged(index) {
            self.send_compacted(id, index);
        }
    }

    fn send_compacted(&mut self, id: i64, index: &Index) {
        self.send(WatchResponse {
            watch_id: id,
            canceled: true,
            // Clients take 0 for another cause.
            compact_revision: index.compaction().revision.max(1),
            ..self.response(index.revision())
        });
    }

    fn response(&self, revision: i64) -> WatchResponse {
        WatchResponse {
            header: self.call.store.header(revision),
            watch_id: NO_WATCH,
            ..WatchResponse::default()
        }
    }

    fn send(&mut self, response: WatchResponse) {
        put_message(&response, &mut self.out);
    }
}

/// Returns an error as etcd writes it into `cancel_reason`.
fn reason(error: &Error) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}

async fn with_values(
    store: &Store,
    events: &[&Event],
    wants_previous: bool,
) -> Result<Vec<wire::Event>> {
    let previous = |event: &Event| event.previous.filter(|_| wants_previous);
    let mut records = Vec::with_capacity(events.len());
    for event in events {
        let both = event.put.into_iter().chain(previous(event));
        records.extend(both.map(|record| (event.key.clone(), record)));
    }
    let mut values = store.shared_values(&records).await?.into_iter();
    let convert = |event: &&Event| {
        let key = Bytes::copy_from_slice(&event.key);
        let mut key_value =
            |record: Record| record.key_value(key.clone(), values.next().unwrap_or_default());
        let (kind, kv) = match event.put {
            Some(record) => (EventType::Put, key_value(record)),
            None => {
                let tombstone = wire::KeyValue {
                    key: key.clone(),
                    mod_revision: event.revision,
                    ..wire::KeyValue::default()
                };
                (EventType::Delete, tombstone)
            }
        };
        wire::Event {
            r#type: kind.into(),
            kv: Some(kv),
            prev_kv: previous(event).map(key_value),
        }
    };
    Ok(events.iter().map(convert).collect())
}
