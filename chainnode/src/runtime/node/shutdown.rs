//! A stop that was asked for: others take over before this node ends.
//!
//! 1. Writes that are in hand are finished and answered; new ones are held back.
//! 2. The node tells the masters that it leaves, and they take it out of its chains: a removal
//!    of a live member, which waits for no lease (DESIGN §3.5).
//! 3. What was held back is refused as soon as its chain has another head, with the way to it.
//!    A client sends it there at once, and has waited for the change and nothing else.
//! 4. Links and connections stay for one lease more: until then fellows may count on our word
//!    (R3), and whoever comes with an old route learns the new one.
//!
//! Without a master, or when nobody could take over, only the first step happens. What is held
//! back then ends as *not done*: nothing is unknown because a node was stopped.

use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::level::Level;
use tokio::sync::oneshot;

use crate::replica::{Refusal, Reply, Request};
use crate::runtime::base::clock;
use crate::runtime::base::limits::INBOX_BYTES_MAX;
use crate::runtime::read::preread::weight;
use crate::runtime::state::shared::{Shared, Work};

/// The longest that a stop waits for others to take over. A change of a chain takes some commits of the masters; whoever
/// has a thousand chains needs more, and the rest of them are found without their member. Clients wait for an answer for
/// two seconds, and would have to call a write unknown that was held back for longer.
const WITHIN: Duration = Duration::from_millis(1_500);
/// How often it is looked whether they have.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// What becomes of new writes for chains that this node heads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Writes {
    /// They are executed.
    #[default]
    Taken,
    /// They wait for another head.
    HeldBack,
    /// They are refused: there will be none in time.
    Refused,
}

/// Writes that wait for another head, and who waits for the driver to be done with the others.
#[derive(Debug, Default)]
pub(crate) struct Leaving {
    pub(crate) writes: Writes,
    held: Vec<(ShardId, Vec<Request>)>,
    bytes: usize,
    waiting: Vec<oneshot::Sender<()>>,
}

impl Leaving {
    /// Changes what becomes of writes; `done` is told when all that were taken before are answered.
    pub(crate) fn begin(&mut self, writes: Writes, done: oneshot::Sender<()>) {
        self.writes = writes;
        self.waiting.push(done);
    }

    /// Holds writes back; answers those that there is no room for.
    pub(crate) fn hold(
        &mut self,
        shard: ShardId,
        requests: Vec<Request>,
        replies: &mut Vec<Reply>,
    ) {
        let bytes: usize = requests.iter().map(weight).sum();
        if self.bytes.saturating_add(bytes) > INBOX_BYTES_MAX {
            return refuse(&requests, &Refusal::Overloaded { shard }, replies);
        }
        self.bytes += bytes;
        self.held.push((shard, requests));
    }

    /// Those that wait no longer: their chain has another head, which the replica names; or nobody waits any more, and
    /// they are answered.
    pub(crate) fn take_ready(
        &mut self,
        heads: impl Fn(ShardId) -> bool,
        replies: &mut Vec<Reply>,
    ) -> Vec<(ShardId, Vec<Request>)> {
        let (stay, mut ready): (Vec<_>, Vec<_>) = std::mem::take(&mut self.held)
            .into_iter()
            .partition(|(shard, _)| heads(*shard));
        self.held = stay;
        if self.writes == Writes::Refused {
            for (shard, requests) in self.held.drain(..) {
                let why = "its head is stopping";
                refuse(&requests, &Refusal::NotReady { shard, why }, replies);
            }
        }
        let held = self.held.iter().flat_map(|(_, requests)| requests);
        self.bytes = held.map(weight).sum();
        ready.retain(|(_, requests)| !requests.is_empty());
        ready
    }

    /// Tells whoever waits, once all answers have been handed out.
    pub(crate) fn settle(&mut self, has_pending_writes: impl FnOnce() -> bool) {
        if !self.waiting.is_empty() && !has_pending_writes() {
            for done in self.waiting.drain(..) {
                // Whoever gave up waiting needs no word.
                let _ = done.send(());
            }
        }
    }
}

fn refuse(requests: &[Request], refusal: &Refusal, replies: &mut Vec<Reply>) {
    let refused = |request: &Request| Reply::refused(request.reply_to, refusal.clone());
    replies.extend(requests.iter().map(refused));
}

/// Hands over what this node does for its chains, within a bound; then it may stop.
pub(crate) async fn leave(shared: &Shared) {
    let began = clock::now();
    let late = || clock::now().since(began) >= WITHIN;
    turn_writes(shared, Writes::HeldBack).await;
    let heard = shared.master_connected.load(Ordering::Relaxed);
    // Masters of the first release do not hear that a node leaves.
    if heard && shared.config().level >= Level::RELEASE_0_2 && is_needed(shared) {
        shared.leaving.store(true, Ordering::SeqCst);
        shared.changed.notify_one();
        while is_needed(shared) && !late() && shared.master_connected.load(Ordering::Relaxed) {
            shared.pause(LOOK_EVERY).await;
        }
        let took = clock::now().since(began);
        if is_needed(shared) {
            tracing::warn!(
                ?took,
                "this node stops as a member of its chains: they wait for it, or do without it"
            );
        } else {
            tracing::info!(?took, "others have taken over");
            let lease = shared.settings.get().lease_ms;
            shared.pause(Duration::from_millis(lease)).await;
        }
    }
    turn_writes(shared, Writes::Refused).await;
}

/// Waits until the driver acts by it, and has answered what came before.
async fn turn_writes(shared: &Shared, writes: Writes) {
    let (done, answered) = oneshot::channel();
    shared.inbox.push(Work::Leave(writes, done));
    // A chain that does not commit answers nothing: its clients are told by the end of their connections.
    let _ = tokio::time::timeout(WITHIN / 4, answered).await;
}

/// Whether somebody could take this node's place in a chain, and has not done so yet.
fn is_needed(shared: &Shared) -> bool {
    let me = shared.me.node;
    let shards = shared.shards.read();
    shards.values().any(|shard| {
        let replica = shard.replica.read();
        let chain = replica.chain();
        chain.is_some_and(|chain| chain.members.len() > 1 && chain.position(me).is_some())
    })
}

/// Whether `node` takes the writes of a chain.
pub(crate) fn heads(chain: Option<&ChainConfig>, node: NodeId) -> bool {
    let head = chain.and_then(ChainConfig::head);
    head.is_some_and(|head| head.node == node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::ReplyTo;
    use catena_proto::op::Command;
    use catena_proto::time::Mono;

    const ONE: ShardId = ShardId::new(1);
    const TWO: ShardId = ShardId::new(2);

    fn request(no: u64) -> Vec<Request> {
        vec![Request {
            reply_to: ReplyTo {
                connection: 1,
                request: no,
            },
            id: None,
            command: Command::OpenSession,
            prior: None,
            deadline: Mono::from_millis(1),
        }]
    }

    #[test]
    fn writes_wait_for_another_head_and_are_refused_when_none_comes() {
        let mut leaving = Leaving::default();
        let mut replies = Vec::new();
        let (done, mut answered) = oneshot::channel();
        leaving.begin(Writes::HeldBack, done);
        leaving.hold(ONE, request(1), &mut replies);
        leaving.hold(TWO, request(2), &mut replies);
        assert!(leaving.take_ready(|_| true, &mut replies).is_empty());
        leaving.settle(|| true);
        assert!(answered.try_recv().is_err(), "an answer is still owed");
        leaving.settle(|| false);
        assert_eq!(answered.try_recv(), Ok(()));

        // Shard 2 has another head: its replica says so.
        let ready = leaving.take_ready(|shard| shard == ONE, &mut replies);
        assert_eq!(ready.first().map(|(shard, _)| *shard), Some(TWO));
        assert_eq!((ready.len(), replies.len()), (1, 0));

        leaving.begin(Writes::Refused, oneshot::channel().0);
        assert!(leaving.take_ready(|_| true, &mut replies).is_empty());
        let [reply] = &replies[..] else {
            panic!("one is refused: {replies:?}");
        };
        assert!(matches!(reply.result, Err(Refusal::NotReady { .. })));
        assert_eq!(leaving.bytes, 0);
    }
}
