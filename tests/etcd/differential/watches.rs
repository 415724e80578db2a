//! The same watches on one stream to each server.
//!
//! Events may be grouped differently, so they are compared per watch. One more watch, of all of
//! etcd's events, shows how many each must get: a progress report of etcd 3.4 may overtake events.

use std::collections::BTreeMap;

use catena_etcd::wire::event::EventType;
use catena_etcd::wire::watch_request::RequestUnion;
use catena_etcd::wire::{
    Event, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchResponse,
};

use super::generate::covers;
use super::revisions::Revisions;
use crate::etcd::port::{Port, Watches, revision, revision_of};
use crate::etcd::requests::watch;

/// All events of etcd.
pub(super) struct History {
    stream: Watches,
    events: Vec<Event>,
}

impl History {
    pub(super) async fn of(etcd: &Port) -> Self {
        Self {
            stream: etcd.watch(watch("*", 0)).await,
            events: Vec::new(),
        }
    }

    pub(super) async fn reach(&mut self, current: i64) {
        if self.events.last().map_or(1, revision_of) < current {
            self.events.extend(self.stream.events_until(current).await);
        }
    }
}

/// A stream, with the events of each watch.
struct Side {
    stream: Watches,
    events: BTreeMap<i64, Vec<Event>>,
}

impl Side {
    async fn open(port: &Port) -> Self {
        Self {
            stream: port.watch(watch("unused", 0)).await,
            events: BTreeMap::new(),
        }
    }

    /// Reads a response, and returns it unless it has events.
    async fn read(&mut self) -> Option<WatchResponse> {
        let response = self.stream.next().await;
        if response.events.is_empty() {
            return Some(response);
        }
        let events = self.events.entry(response.watch_id).or_default();
        events.extend(response.events);
        None
    }

    async fn notice(&mut self) -> WatchResponse {
        loop {
            if let Some(notice) = self.read().await {
                return notice;
            }
        }
    }
}

struct Open {
    request: WatchCreateRequest,
    /// The compacted revision when it was created.
    compacted: i64,
}

impl Open {
    fn wants(&self, event: &Event) -> bool {
        let (request, kv) = (&self.request, event.kv.as_ref().expect("a key"));
        let start: &[u8] = if request.key.is_empty() {
            b"\0"
        } else {
            &request.key
        };
        kv.mod_revision >= request.start_revision
            && covers(start, &request.range_end, &kv.key)
            && !request.filters.contains(&event.r#type)
    }

    /// A bug of etcd 3.4: a compaction removes the deletions at its revision.
    fn is_lost(&self, event: &Event) -> bool {
        revision_of(event) == self.compacted && event.r#type() == EventType::Delete
    }
}

pub(super) struct Streams {
    etcd: Side,
    catena: Side,
    open: BTreeMap<i64, Open>,
}

impl Streams {
    pub(super) async fn open(etcd: &Port, catena: &Port) -> Self {
        Self {
            etcd: Side::open(etcd).await,
            catena: Side::open(catena).await,
            open: BTreeMap::new(),
        }
    }

    /// Compares the next responses without events, and returns etcd's.
    async fn notice(&mut self, revisions: &Revisions) -> WatchResponse {
        let (mut etcd, mut catena) = (self.etcd.notice().await, self.catena.notice().await);
        let (expected, found) = (revision(etcd.header.take()), revision(catena.header.take()));
        // etcd 3.4 leaves the revision out when it ends a compacted watch.
        if etcd.created {
            assert_eq!(revisions.to_etcd(found), expected);
        }
        catena.compact_revision = revisions.to_etcd(catena.compact_revision);
        assert_eq!(catena, etcd);
        etcd
    }

    pub(super) async fn create(
        &mut self,
        mut request: WatchCreateRequest,
        revisions: &Revisions,
        compacted: i64,
    ) {
        let start = request.start_revision;
        let translated = WatchCreateRequest {
            // A client that resumes starts in the gap after the last revision that it has seen.
            start_revision: if start > 0 && request.fragment {
                revisions.to_catena(start - 1) + 1
            } else {
                revisions.to_catena(start)
            },
            ..request.clone()
        };
        (self.etcd.stream).send(RequestUnion::CreateRequest(request.clone()));
        (self.catena.stream).send(RequestUnion::CreateRequest(translated));
        let created = self.notice(revisions).await;
        if created.canceled {
            return;
        }
        if start == 0 {
            request.start_revision = revisions.current() + 1;
        }
        if request.start_revision < compacted {
            assert_eq!(self.notice(revisions).await.compact_revision, compacted);
            // etcd keeps the ID of a compacted watch until the client cancels it.
            let watch_id = created.watch_id;
            (self.etcd.stream).send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            self.etcd.notice().await;
            return;
        }
        let open = Open { request, compacted };
        self.open.insert(created.watch_id, open);
    }

    /// Cancels a watch, if there is one. Call [`Self::compare`] first.
    pub(super) async fn cancel(&mut self, revisions: &Revisions) {
        let Some((watch_id, _)) = self.open.pop_first() else {
            return;
        };
        for side in [&mut self.etcd, &mut self.catena] {
            (side.stream).send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            side.events.remove(&watch_id);
        }
        assert!(self.notice(revisions).await.canceled);
    }

    /// Waits for all events up to the current revision, and compares them.
    pub(super) async fn compare(&mut self, history: &History, revisions: &Revisions) {
        let current = revisions.to_catena(revisions.current());
        let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
        let mut reported = 0;
        while reported < current {
            self.catena.stream.send(request.clone());
            let progress = self.catena.notice().await;
            assert_eq!((progress.watch_id, progress.canceled), (-1, false));
            reported = revision(progress.header);
        }
        for (id, open) in &self.open {
            let wanted = history.events.iter().filter(|event| open.wants(event));
            let kept = wanted.clone().filter(|event| !open.is_lost(event)).count();
            let expected = loop {
                let mut events = self.etcd.events.get(id).cloned().unwrap_or_default();
                events.retain(|event| !open.is_lost(event));
                if events.len() >= kept {
                    break events;
                }
                assert_eq!(self.etcd.read().await, None);
            };
            let mut events = self.catena.events.get(id).cloned().unwrap_or_default();
            assert_eq!(events.len(), wanted.count(), "{:?}", open.request);
            for event in &mut events {
                revisions.kvs_to_etcd(event.kv.iter_mut().chain(&mut event.prev_kv));
                // "Events at that revision keep their `prev_kv`."
                if revision_of(event) == open.compacted {
                    event.prev_kv = None;
                }
            }
            events.retain(|event| !open.is_lost(event));
            assert_eq!(events, expected, "{:?}", open.request);
        }
        let mut watched = self.catena.events.keys();
        assert!(watched.all(|id| self.open.contains_key(id)));
    }
}
