//! A user's limits on requests and bytes per second. They are counted here, because no node sees
//! the users of a listener (K14).

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::time::{sleep, timeout};

use super::methods::Method;
use crate::access::Caller;
use crate::budget::Chunk;
use crate::call::Reply;
use crate::error::{Error, Result};
use crate::limits::{FRAME_BYTES, WAIT_TIMEOUT};

/// The limits that apply to one call.
#[derive(Clone)]
pub(super) struct Rates {
    /// `None` if the cluster has no users.
    caller: Option<Arc<dyn Caller>>,
    /// True if the call keeps or releases a lock, or frees space. It counts, but never waits.
    is_exempt: bool,
}

impl Rates {
    pub(super) fn new(caller: Option<Arc<dyn Caller>>, method: Method) -> Self {
        use Method::{Compact, LeaseKeepAlive, LeaseRevoke, Resign, Unlock};

        let is_exempt = matches!(
            method,
            LeaseKeepAlive | LeaseRevoke | Unlock | Resign | Compact
        );
        Self { caller, is_exempt }
    }

    /// Waits until the user is within its limits, and counts a request of this size.
    pub(super) async fn admit(&self, bytes: usize) -> Result<()> {
        if self
            .caller
            .as_ref()
            .is_some_and(|caller| caller.rate_delay().is_some())
        {
            let waited = Box::pin(timeout(WAIT_TIMEOUT, self.wait())).await;
            waited.map_err(|_| Error::TooManyRequests)?;
        }
        self.charge(1, bytes);
        Ok(())
    }

    /// Counts each request of a stream, and delays it for as long as the limits require.
    pub(super) fn requests<M: prost::Message + 'static>(
        &self,
        requests: BoxStream<'static, Result<M>>,
    ) -> BoxStream<'static, Result<M>> {
        if self.caller.is_none() {
            return requests;
        }
        let rates = self.clone();
        let admit = move |request: M| {
            let rates = rates.clone();
            async move {
                rates.wait().await;
                rates.charge(1, request.encoded_len());
                Ok(request)
            }
        };
        requests.and_then(admit).boxed()
    }

    /// Counts the bytes of a response.
    pub(super) fn reply(&self, reply: Reply) -> Reply {
        match reply {
            Reply::One(chunk) => {
                self.charge(0, chunk.bytes.len());
                Reply::One(chunk)
            }
            Reply::Stream(chunks) => Reply::Stream(self.responses(chunks)),
        }
    }

    /// Counts the bytes of a stream. It waits only after a frame's worth of them, so that a limit on
    /// requests rarely delays small events.
    pub(super) fn responses(
        &self,
        chunks: BoxStream<'static, Result<Chunk>>,
    ) -> BoxStream<'static, Result<Chunk>> {
        if self.caller.is_none() {
            return chunks;
        }
        let start = (self.clone(), chunks, 0);
        let counted = futures::stream::unfold(start, |(rates, mut chunks, mut sent)| async move {
            if sent >= FRAME_BYTES {
                rates.wait().await;
                sent = 0;
            }
            let chunk = chunks.next().await?;
            let bytes = chunk.as_ref().map_or(0, |chunk| chunk.bytes.len());
            rates.charge(0, bytes);
            Some((chunk, (rates, chunks, sent + bytes)))
        });
        counted.fuse().boxed()
    }

    async fn wait(&self) {
        while !self.is_exempt
            && let Some(caller) = &self.caller
            && let Some(delay) = caller.rate_delay()
        {
            sleep(delay).await;
        }
    }

    fn charge(&self, requests: u64, bytes: usize) {
        if let Some(caller) = &self.caller {
            caller.charge_rates(requests, bytes as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use catena_proto::access::Identity;
    use catena_proto::errors::Refusal;
    use catena_proto::range::KeyRange;
    use tokio::time::Instant;

    use super::*;
    use crate::access::Need;

    /// A user who is above a limit until this time.
    struct LimitedUntil(Instant);

    impl Caller for LimitedUntil {
        fn check(&self, _: Need<'_>) -> Result<(), Refusal> {
            Ok(())
        }

        fn reads_all(&self, _: &KeyRange) -> bool {
            true
        }

        fn grants_version(&self) -> u64 {
            0
        }

        fn user(&self) -> Option<&Identity> {
            None
        }

        fn charge_rates(&self, _: u64, _: u64) {}

        fn rate_delay(&self) -> Option<Duration> {
            (Instant::now() < self.0).then_some(WAIT_TIMEOUT)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_pauses_for_the_limit_unless_it_keeps_a_lease() {
        for (method, pauses) in [(Method::Watch, true), (Method::LeaseKeepAlive, false)] {
            let until = Instant::now() + 10 * WAIT_TIMEOUT;
            let rates = Rates::new(Some(Arc::new(LimitedUntil(until))), method);
            let mut requests = rates.requests(futures::stream::iter([Ok(())]).boxed());
            assert!(matches!(requests.next().await, Some(Ok(()))));
            assert_eq!(Instant::now() >= until, pauses);
        }
    }
}
