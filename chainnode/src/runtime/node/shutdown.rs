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

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_proto::level::Level;
use tokio::sync::oneshot;

use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::config::settings::SettingsStore;
use crate::runtime::peer::duplicates::Duplicates;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::{DriverInbox, Work, WriteMode};
use crate::runtime::storage::Storage;

/// The longest that a stop waits for others to take over. A change of a chain takes some commits of the masters; whoever
/// has a thousand chains needs more, and the rest of them are found without their member. Clients wait for an answer for
/// two seconds, and would have to call a write unknown that was held back for longer.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often it is looked whether they have.
const POLL_EVERY: Duration = Duration::from_millis(2);

/// The state that a running node needs in order to fail, leave its chains and stop.
pub(crate) struct ShutdownContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) signals: Arc<ControlSignals>,
    pub(crate) settings: Arc<SettingsStore>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) duplicates: Arc<Duplicates>,
}

impl ShutdownContext {
    /// Records on disk that this exit is no crash, then releases the node's state. Blocks.
    pub(super) fn record_clean_exit(self) {
        self.settings.stop();
        // The data directory had to stay locked during that write.
        drop(self.storage);
    }
}

/// Hands over what this node does for its chains, within a bound; then it may stop.
pub(crate) async fn leave(ctx: &ShutdownContext) {
    let began = clock::now();
    let late = || clock::now().since(began) >= HANDOVER_TIMEOUT;
    set_write_mode(ctx, WriteMode::Hold).await;
    let is_connected = ctx.signals.master_connected.load(Ordering::Relaxed);
    // Masters of the first release do not hear that a node leaves.
    if is_connected && ctx.topology.config().level >= Level::RELEASE_0_2 && is_needed(ctx) {
        ctx.lifecycle.leaving.store(true, Ordering::SeqCst);
        ctx.signals.report_wanted.notify_one();
        while is_needed(ctx) && !late() && ctx.signals.master_connected.load(Ordering::Relaxed) {
            ctx.lifecycle.sleep(POLL_EVERY).await;
        }
        let took = clock::now().since(began);
        if is_needed(ctx) {
            tracing::warn!(
                ?took,
                "this node stops as a member of its chains: they wait for it, or do without it"
            );
        } else {
            tracing::info!(?took, "others have taken over");
            let lease = ctx.settings.current().get().lease_ms;
            ctx.lifecycle.sleep(Duration::from_millis(lease)).await;
        }
    }
    set_write_mode(ctx, WriteMode::Refuse).await;
}

/// Waits until the driver acts by it, and has answered what came before.
async fn set_write_mode(ctx: &ShutdownContext, mode: WriteMode) {
    let (done, drained) = oneshot::channel();
    ctx.inbox.push(Work::Leave(mode, done));
    // A chain that does not commit answers nothing: its clients are told by the end of their connections.
    let _ = tokio::time::timeout(HANDOVER_TIMEOUT / 4, drained).await;
}

/// Whether somebody could take this node's place in a chain, and has not done so yet.
fn is_needed(ctx: &ShutdownContext) -> bool {
    let me = ctx.identity.node;
    let shards = ctx.topology.shards.read();
    shards.values().any(|shard| {
        let replica = shard.replica.read();
        let chain = replica.chain();
        chain.is_some_and(|chain| chain.members.len() > 1 && chain.position(me).is_some())
    })
}
