//! The send queue for one peer, and the stream of frames that the transport drains from it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use catena_proto::conversion::chain::LinkOpen;
use catena_proto::conversion::frames::LinkFrame;
use catena_proto::limits;
use catena_proto::message::{Body, Message};
use catena_proto::record::Group;
use catena_proto::transaction::DEPENDENCY_BYTES_MAX;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::liveness::LinkHealth;
use crate::runtime::base::clock;
use crate::runtime::base::limits::{
    LINK_QUEUE_BYTES_MAX, LINK_QUEUE_MESSAGES_MAX, LINK_QUEUE_UNCONNECTED_MAX,
};

/// The bounded queue of messages for one peer.
#[derive(Debug, Default)]
pub(crate) struct LinkQueue(Mutex<Queue>, Notify);

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<(Message, usize)>,
    bytes: usize,
    /// The number of the current stream, or `None` while disconnected.
    stream: Option<u64>,
    last_stream: u64,
    /// True if messages were dropped since the links were last reset.
    lost: bool,
    ended: bool,
    /// True if a message was sent since the last heartbeat tick.
    busy: bool,
    /// True if an empty frame is due.
    heartbeat: bool,
    writer: Option<Waker>,
}

impl Queue {
    fn clear(&mut self) {
        self.messages.clear();
        self.bytes = 0;
        self.heartbeat = false;
    }

    fn is_half_full(&self) -> bool {
        self.bytes > LINK_QUEUE_BYTES_MAX / 2 || self.messages.len() > LINK_QUEUE_MESSAGES_MAX / 2
    }

    /// Takes the messages for the next frame: up to the target size, and at least one if any is
    /// queued.
    fn pack(&mut self) -> Vec<Message> {
        let (mut count, mut bytes) = (0, 0);
        for (_, weight) in &self.messages {
            if count > 0 && bytes + weight > limits::LINK_FRAME_BYTES_TARGET {
                break;
            }
            (count, bytes) = (count + 1, bytes + weight);
        }
        self.bytes -= bytes;
        self.busy |= count > 0;
        self.messages
            .drain(..count)
            .map(|(message, _)| message)
            .collect()
    }

    fn reset(&mut self) -> Option<Waker> {
        self.clear();
        self.stream = None;
        self.writer.take()
    }
}

impl LinkQueue {
    /// Queues messages. Returns false on overflow, which ends the stream and drops everything
    /// queued.
    pub(crate) fn push(&self, messages: Vec<Message>) -> bool {
        let mut queue = self.0.lock();
        for message in messages {
            // These messages have no window. Their senders repeat them, and an overflow would reset
            // every chain.
            let is_repeated = matches!(message.body, Body::Transaction(_) | Body::Suffix { .. });
            if is_repeated && queue.is_half_full() {
                continue;
            }
            let weight = weight(&message);
            queue.bytes += weight;
            queue.messages.push_back((message, weight));
        }
        let (connected, count) = (queue.stream.is_some(), queue.messages.len());
        let fits = if connected {
            queue.bytes <= LINK_QUEUE_BYTES_MAX && count <= LINK_QUEUE_MESSAGES_MAX
        } else {
            queue.bytes <= limits::LINK_FRAME_BYTES_MAX && count <= LINK_QUEUE_UNCONNECTED_MAX
        };
        let woken = if fits {
            queue.writer.take()
        } else {
            queue.lost = true;
            queue.reset()
        };
        drop(queue);
        if let Some(writer) = woken {
            writer.wake();
        }
        if !connected {
            self.1.notify_one();
        }
        // Without a stream, the next `connect` reports the loss.
        fits || !connected
    }

    /// Starts a new stream and returns its frames. The flag is true if messages were lost before
    /// this stream, in which case the replicas' links must be reset.
    pub(crate) fn connect(
        self: &Arc<Self>,
        open: LinkOpen,
        link: Arc<LinkHealth>,
    ) -> (Frames, bool) {
        let mut queue = self.0.lock();
        queue.last_stream += 1;
        queue.stream = Some(queue.last_stream);
        let frames = Frames {
            queue: Arc::clone(self),
            stream: queue.last_stream,
            opening: Some(open),
            link,
        };
        (frames, std::mem::take(&mut queue.lost))
    }

    /// Ends the current stream and drops its queued messages.
    pub(crate) fn disconnect(&self) {
        let woken = self.0.lock().reset();
        if let Some(writer) = woken {
            writer.wake();
        }
    }

    /// Sends an empty frame if nothing was sent since the last call and nothing is queued.
    pub(crate) fn heartbeat(&self) {
        let mut queue = self.0.lock();
        if std::mem::take(&mut queue.busy) || !queue.messages.is_empty() {
            return;
        }
        queue.heartbeat = true;
        let woken = queue.writer.take();
        drop(queue);
        if let Some(writer) = woken {
            writer.wake();
        }
    }

    /// Closes the queue permanently, because the peer has moved or is gone.
    pub(crate) fn end(&self) {
        let mut queue = self.0.lock();
        queue.ended = true;
        let woken = queue.reset();
        drop(queue);
        if let Some(writer) = woken {
            writer.wake();
        }
        self.1.notify_one();
    }

    /// Resolves when there is a message to send or a loss to report, or the queue has ended.
    pub(crate) async fn wait_until_needed(&self) {
        loop {
            {
                let queue = self.0.lock();
                if queue.ended || queue.lost || !queue.messages.is_empty() {
                    return;
                }
            }
            // A notification since the check above has left a permit.
            self.1.notified().await;
        }
    }

    /// Returns true if [`LinkQueue::end`] was called.
    pub(crate) fn has_ended(&self) -> bool {
        self.0.lock().ended
    }
}

/// The frames of one stream.
#[derive(Debug)]
pub(crate) struct Frames {
    queue: Arc<LinkQueue>,
    stream: u64,
    opening: Option<LinkOpen>,
    /// The link whose RTT probes travel with these frames.
    link: Arc<LinkHealth>,
}

impl Stream for Frames {
    type Item = LinkFrame;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let mut frame = LinkFrame::default();
        if let Some(open) = this.opening.take() {
            frame.open = Some(open.into());
            return Poll::Ready(Some(frame));
        }
        let mut queue = this.queue.0.lock();
        if queue.stream != Some(this.stream) {
            return Poll::Ready(None);
        }
        if !std::mem::take(&mut queue.heartbeat) && queue.messages.is_empty() {
            queue.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let queued_bytes = queue.bytes;
        frame.messages = queue.pack();
        this.link.on_traffic(queued_bytes - queue.bytes);
        drop(queue);
        frame.pulse = this.link.rtt.on_send(clock::now());
        Poll::Ready(Some(frame))
    }
}

/// Returns the approximate bytes that a message occupies in queues and frames.
pub(crate) fn weight(message: &Message) -> usize {
    const FIXED: usize = 96;
    FIXED
        + match &message.body {
            Body::Forward(forward) => forward.groups.iter().map(Group::weight).sum(),
            Body::Suffix { groups, .. } => groups.iter().map(Group::weight).sum(),
            Body::StatePage(page) => {
                let rows = page.rows.iter().map(|r| r.key.len() + r.value.len() + 32);
                let slots = page.sessions.iter().map(|s| 64 + 64 * s.slots.len());
                let open = page
                    .transactions
                    .iter()
                    .map(|record| 16 + record.bytes.len());
                let dependencies = DEPENDENCY_BYTES_MAX * page.dependencies.len();
                let packed = page
                    .packed
                    .iter()
                    .map(|p| p.block.len() + p.first_key.len() + p.last_key.len());
                let damaged = page.damaged.iter().map(|range| {
                    16 + range.start.len() + range.end.as_deref().map_or(0, <[u8]>::len)
                });
                let parts = rows.chain(packed).chain(damaged).chain(slots).chain(open);
                parts.sum::<usize>() + dependencies
            }
            Body::Transaction(message) => message.body.weight(),
            Body::Hello(hello) => 32 * hello.origins.len(),
            Body::Fork { evidence, .. } => evidence.len(),
            _ => 0,
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use catena_proto::ids::{ClusterId, DiskId, Epoch, Incarnation, NodeId, ShardId};
    use futures::{FutureExt, StreamExt};

    fn open() -> LinkOpen {
        LinkOpen {
            cluster: ClusterId::new(1),
            node: NodeId::new(1),
            disk: DiskId::new(1),
            incarnation: Incarnation::new(1),
            to: NodeId::new(2),
            speaks: catena_proto::level::ProtocolRange::of_this_build("test"),
            addr: String::new(),
            http: String::new(),
        }
    }

    fn message(evidence: usize) -> Message {
        let link = catena_proto::ids::LinkId {
            incarnation: Incarnation::new(1),
            no: 1,
        };
        Message {
            shard: ShardId::new(1),
            epoch: Epoch::new(1),
            body: Body::Fork {
                link,
                at: catena_proto::ids::Seq::ZERO,
                evidence: "x".repeat(evidence),
            },
        }
    }

    fn next(frames: &mut Frames) -> Option<Option<usize>> {
        let frame = frames.next().now_or_never()?;
        Some(frame.map(|f| f.messages.len()))
    }

    #[test]
    fn transactions_leave_half_of_the_queue_to_replication() {
        use catena_proto::transaction::{TransactionBody, TransactionMessage};
        let queue = Arc::new(LinkQueue::default());
        let _frames = queue.connect(open(), Arc::default());
        let body = Body::Transaction(Box::new(TransactionMessage {
            sender: ShardId::new(2),
            body: TransactionBody::Locate(vec![0; 1 << 20].into()),
        }));
        let flood = vec![Message { body, ..message(0) }; 2 * (LINK_QUEUE_BYTES_MAX >> 20)];
        assert!(queue.push(flood));
        assert!(queue.push(vec![message(LINK_QUEUE_BYTES_MAX / 4)]));
    }

    #[test]
    fn queued_messages_share_frames_up_to_the_target_size() {
        let queue = Arc::new(LinkQueue::default());
        assert!(queue.push(vec![message(1), message(2)]));
        let (mut frames, lost) = queue.connect(open(), Arc::default());
        assert!(!lost, "messages queued before the stream are sent");
        assert_eq!(
            next(&mut frames),
            Some(Some(0)),
            "the opening frame has no messages"
        );
        assert_eq!(next(&mut frames), Some(Some(2)));
        assert_eq!(next(&mut frames), None);
        let large = limits::LINK_FRAME_BYTES_TARGET - 200;
        assert!(queue.push(vec![message(large), message(large), message(3 * large)]));
        for _ in 0..3 {
            assert_eq!(next(&mut frames), Some(Some(1)));
        }
    }

    #[test]
    fn full_queue_resets_the_stream_and_reports_the_loss() {
        let queue = Arc::new(LinkQueue::default());
        let (mut frames, _) = queue.connect(open(), Arc::default());
        assert_eq!(next(&mut frames), Some(Some(0)));
        assert!(!queue.push(vec![message(LINK_QUEUE_BYTES_MAX)]));
        assert_eq!(next(&mut frames), Some(None), "the stream ends");
        assert!(queue.push(vec![message(1)]));
        let (mut frames, lost) = queue.connect(open(), Arc::default());
        assert!(lost);
        assert_eq!(
            (next(&mut frames), next(&mut frames)),
            (Some(Some(0)), Some(Some(1)))
        );
    }

    #[test]
    fn overflow_without_a_stream_is_reported_on_connect() {
        let queue = Arc::new(LinkQueue::default());
        for _ in 0..=LINK_QUEUE_UNCONNECTED_MAX {
            assert!(queue.push(vec![message(1)]));
        }
        assert!(queue.connect(open(), Arc::default()).1);
    }
}
