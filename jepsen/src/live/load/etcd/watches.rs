//! Clients that watch. Like etcd's Go client, they resume each watch on another listener, after its
//! last event or progress mark.

use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_etcd::wire;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::metadata::MetadataValue;
use wire::watch_client::WatchClient;
use wire::watch_request::RequestUnion;

use super::client::Client;
use super::{LAST_KEY, convert, leases, transactions};
use crate::check::etcd::history::{Message, Outcome, REFERENCE, Record, Reply, Span};

/// Number of watches on a stream other than the reference's.
const WATCHES_PER_STREAM: usize = 3;
/// Maximum lifetime of most streams, and of those that should outlast the interval of
/// `progress_notify`.
const LIFETIMES_MS_MAX: [u64; 4] = [500, 1_000, 2_000, 12_000];
/// Maximum pause between two progress requests.
const PROGRESS_PAUSE_MS_MAX: u64 = 500;
/// Time without any response after which a client leaves a listener.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Maximum pause between two streams, in which a compaction may overtake their watches.
const ABSENCE_MS_MAX: u64 = 1_000;
/// The ID of a response for all watches of a stream.
const ALL_WATCHES: i64 = -1;

struct Watch {
    /// The ID in the history. On a stream, a watch has its position, from 1.
    id: u64,
    span: Span,
    /// The revision after which it resumes; `None` for "now", until it has been created.
    cursor: Option<i64>,
    /// True once the current stream has confirmed it.
    is_created: bool,
    is_compacted: bool,
}

/// Runs the reference. After a compaction has canceled it, it lists the keys again.
pub(super) async fn follow_all(mut client: Client) {
    let shared = std::sync::Arc::clone(&client.shared);
    loop {
        let Outcome::Ok(mut response) = client.op(shared.read_all()).await else {
            continue;
        };
        let Some(Reply::Range { kvs, .. }) = response.replies.pop() else {
            continue;
        };
        let revision = response.revision;
        shared.record(&Record::Listing { revision, kvs });
        if shared.first_revision.load(Ordering::Relaxed) == 0 {
            shared.first_revision.store(revision, Ordering::Relaxed);
        }
        let mut watches = [Watch::new(REFERENCE, shared.keys_with(""))];
        watches[0].start(&client, revision);
        while !watches[0].is_compacted {
            if is_complete(&client, &watches) {
                return;
            }
            use_one_stream(&mut client, &mut watches).await;
        }
    }
}

/// Runs several watches on one stream, and replaces them now and then.
pub(super) async fn follow_some(mut client: Client) {
    let mut watches: Vec<Watch> = Vec::new();
    client.should_continue(0).await;
    loop {
        while watches.len() < WATCHES_PER_STREAM {
            watches.push(draw_watch(&mut client));
        }
        use_one_stream(&mut client, &mut watches).await;
        if is_complete(&client, &watches) {
            return;
        }
        watches.retain(|watch| !watch.is_compacted && !client.rng.one_in(4));
        if client.rng.one_in(2) {
            client.should_continue(ABSENCE_MS_MAX).await;
        }
    }
}

fn draw_watch(client: &mut Client) -> Watch {
    let (shared, rng) = (&client.shared, &mut client.rng);
    let span = match rng.below(6) {
        0 => shared.keys_with(""),
        1 => shared.keys_with(leases::KEY_PREFIX),
        2 => Span::key(shared.key(LAST_KEY)),
        _ => transactions::draw_span(shared, 2, rng),
    };
    let mut watch = Watch::new(shared.next_serial(), span);
    if !rng.one_in(3) {
        let after = shared.old_revision(rng);
        watch.start(client, after);
    }
    watch
}

/// Returns true if the segment has ended, and the watches have all its events that they can get.
fn is_complete(client: &Client, watches: &[Watch]) -> bool {
    let last = client.shared.last_revision.load(Ordering::Relaxed);
    let is_done = |watch: &Watch| watch.is_compacted || watch.cursor >= Some(last);
    last != i64::MAX && watches.iter().all(is_done)
}

async fn use_one_stream(client: &mut Client, watches: &mut [Watch]) {
    match Box::pin(stream(client, watches)).await {
        Ok(()) => client.move_on(),
        Err(status) => {
            // Only for the record of an unexpected error.
            client.outcome_of::<()>(&status);
            client.fail_over().await;
        }
    }
    // Lets the other clients run even if every stream ends at once.
    sleep(Duration::from_millis(1)).await;
}

/// Resumes the watches on a new stream, and records its responses for a random time.
async fn stream(client: &mut Client, watches: &mut [Watch]) -> Result<(), Status> {
    let (requests, receiver) = mpsc::channel(WATCHES_PER_STREAM + 1);
    // A progress request is dropped if the connection has not taken the earlier ones.
    let send = |request| {
        let request_union = Some(request);
        let _ = requests.try_send(wire::WatchRequest { request_union });
    };
    for (watch_id, watch) in (1..).zip(watches.iter_mut()) {
        watch.is_created = false;
        send(RequestUnion::CreateRequest(watch.request(watch_id)));
    }
    let request_progress = || send(RequestUnion::ProgressRequest(wire::WatchProgressRequest {}));
    // The watches are furthest behind now.
    request_progress();
    let mut request = tonic::Request::new(ReceiverStream::new(receiver));
    if client.rng.one_in(2) {
        (request.metadata_mut()).insert("hasleader", MetadataValue::from_static("true"));
    }
    let silent = || Status::unavailable("no response");
    let mut service = WatchClient::new(client.channel()?);
    let opened = timeout(SILENCE_MAX, service.watch(request)).await;
    let mut responses = opened.map_err(|_| silent())??.into_inner();

    let lifetime_ms_max = LIFETIMES_MS_MAX[client.rng.index(LIFETIMES_MS_MAX.len())];
    let (mut received_at, mut progress_at) = (Instant::now(), Instant::now());
    let until = received_at + Duration::from_millis(client.rng.below(lifetime_ms_max));
    while Instant::now() < until
        && !is_complete(client, watches)
        && !watches.iter().all(|watch| watch.is_compacted)
    {
        if Instant::now() >= progress_at {
            request_progress();
            let pause = Duration::from_millis(client.rng.below(PROGRESS_PAUSE_MS_MAX));
            progress_at = Instant::now() + pause;
        }
        match timeout_at(progress_at, responses.message()).await {
            Ok(response) => {
                received_at = Instant::now();
                let response = response?.ok_or_else(silent)?;
                for (watch_id, watch) in (1..).zip(watches.iter_mut()) {
                    let is_for_all = response.watch_id == ALL_WATCHES && watch.is_created;
                    if response.watch_id == watch_id || is_for_all {
                        watch.receive(client, &response);
                    }
                }
                if response.canceled && response.compact_revision == 0 {
                    client.record_unexpected(&format!("{response:?}"));
                    return Err(silent());
                }
            }
            Err(_) if received_at.elapsed() >= SILENCE_MAX => return Err(silent()),
            Err(_) => {}
        }
    }
    Ok(())
}

impl Watch {
    const fn new(id: u64, span: Span) -> Self {
        Self {
            id,
            span,
            cursor: None,
            is_created: false,
            is_compacted: false,
        }
    }

    fn start(&mut self, client: &Client, after: i64) {
        let span = self.span.clone();
        self.advance(client, after, Message::Start { span, after });
    }

    fn request(&self, watch_id: i64) -> wire::WatchCreateRequest {
        let (key, range_end) = convert::span(&self.span);
        wire::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.cursor.map_or(0, |cursor| cursor + 1),
            progress_notify: true,
            prev_kv: true,
            watch_id,
            ..Default::default()
        }
    }

    fn receive(&mut self, client: &Client, response: &wire::WatchResponse) {
        let revision = convert::revision(response.header);
        if response.compact_revision != 0 {
            let (compactions, revision) = (&client.shared.compactions, response.compact_revision);
            let (_, compacted_max) = compactions.bounds(0);
            let message = Message::Compacted {
                revision,
                compacted_max,
            };
            self.record(client, message);
            (self.is_compacted, self.is_created) = (true, false);
            if self.id == REFERENCE {
                compactions.note_imposed(revision);
            }
        } else if response.canceled {
            self.is_created = false;
        } else if response.created {
            self.is_created = true;
            if self.cursor.is_none() {
                self.start(client, revision);
            }
        } else {
            let events = Vec::from_iter(response.events.iter().cloned().map(convert::event));
            match events.last().map(|last| last.revision) {
                Some(last) => self.advance(client, last, Message::Events(events)),
                None => self.advance(client, revision, Message::Progress(revision)),
            }
        }
    }

    fn advance(&mut self, client: &Client, cursor: i64, message: Message) {
        self.record(client, message);
        self.cursor = Some(cursor);
        if self.id == REFERENCE {
            let shared = &client.shared;
            shared.compactions.hold(shared.number, cursor);
        }
    }

    fn record(&self, client: &Client, message: Message) {
        client.shared.record(&Record::Watch {
            watch: self.id,
            node: client.node(),
            time_ns: client.shared.segment.recorder.now_ns(),
            message,
        });
    }
}
