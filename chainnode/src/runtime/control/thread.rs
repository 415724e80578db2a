//! The thread of the subscription and of the disk's watchdog. Neither may queue behind the work of
//! clients, or an overloaded node would seem dead.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use catena_daemon::essential;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use super::subscription::{Control, ControlContext};
use crate::runtime::base::clock;
use crate::runtime::peer::liveness::TICK_EVERY;

/// Starts the thread. It ends when the node stops, or when the current runtime is dropped.
pub(crate) async fn start(control: Control) -> io::Result<()> {
    let (running, ended) = oneshot::channel::<()>();
    let closed = control.ctx.lifecycle.closed();
    essential::spawn("control thread", async move {
        closed.await;
        drop(running);
    });
    let (started, start) = oneshot::channel();
    essential::spawn_thread("catena-control", move || {
        let runtime = match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(why) => return drop(started.send(Err(why))),
        };
        let _ = started.send(Ok(()));
        runtime.block_on(async {
            essential::spawn("disk watch", watch_disk(Arc::clone(&control.ctx)));
            essential::spawn("control", control.run());
            let _ = ended.await;
        });
        // A push may be waiting for a hung disk.
        runtime.shutdown_background();
    })?;
    start.await.map_err(io::Error::other)?
}

async fn watch_disk(ctx: Arc<ControlContext>) {
    loop {
        let now = clock::now();
        ctx.disk.check(now, || {
            let silence_ms = ctx.topology.config().settings.link_silence_ms;
            ctx.peers
                .are_all_unresponsive(now, Duration::from_millis(silence_ms))
        });
        tokio::time::sleep(clock::until_next(TICK_EVERY)).await;
    }
}
