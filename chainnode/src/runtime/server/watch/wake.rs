//! The wait of a shard's watches for its next commit.
//!
//! If a commit woke a thousand tasks at once, its own response would wait behind them. So only the
//! first watch in a line waits for the commit, and each wakes the next when it leaves.

use std::future::poll_fn;
use std::task::Poll;

use tokio::sync::{Mutex, watch};

/// Waits until `moved` has a value that it has not seen. All its waiters must use the same `line`.
pub(super) async fn changed_in_line<T>(line: &Mutex<()>, moved: &mut watch::Receiver<T>) {
    // Checked after joining the line, because a watch ahead may have seen a newer value already.
    let has_missed = poll_fn(|_| match moved.has_changed() {
        Ok(false) => Poll::Pending,
        _ => Poll::Ready(()),
    });
    let _first = tokio::select! {
        biased;
        first = line.lock() => first,
        () = has_missed => return,
    };
    // The caller polls its replica in either case.
    let _ = moved.changed().await;
}

#[cfg(test)]
mod tests {
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn every_watch_wakes_and_one_that_has_missed_a_commit_does_not_wait() {
        let (line, (commits, mut behind)) = (Mutex::default(), watch::channel(0));
        commits.send_replace(1);
        let wait = |_| async { changed_in_line(&line, &mut commits.subscribe()).await };
        let mut waiting: FuturesUnordered<_> = (0..10).map(wait).collect();
        assert!(futures::poll!(waiting.next()).is_pending());
        assert!(changed_in_line(&line, &mut behind).now_or_never().is_some());
        commits.send_replace(2);
        assert_eq!(waiting.count().await, 10);
    }
}
