//! The exchange of the access table with the leader, which accompanies a subscription.

use std::time::Duration;

use catena_proto::backoff::Backoff;
use catena_proto::errors::Refusal;
use catena_security::exchange::Side;
use tonic::Code;
use tonic::transport::Channel;

use super::masters::jitter;
use crate::runtime::access::{AccessStore, sync};
use crate::runtime::base::reasons::LoggedReasons;

/// The initial and the final value of the longest delay before the stream is reopened.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Keeps one exchange open on the subscription's connection, if that uses TLS. Never resolves, so
/// that no failure here can end the subscription.
pub(super) async fn run(store: &AccessStore, channel: Channel) -> ! {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut logged = LoggedReasons::default();
    while store.security.dials_tls() {
        let mut retry_after = Duration::ZERO;
        if let Err(status) = sync::exchange(store, Side::NodeToLeader, channel.clone()).await {
            let why = status.message();
            if status.code() == Code::Unimplemented {
                // An upgrade of the master starts a new subscription.
                tracing::info!(why, "the leader does not serve an access table");
                break;
            }
            if logged.is_new(why) {
                tracing::info!(
                    why,
                    "cannot exchange the access table with the leader; retrying"
                );
            }
            retry_after = Refusal::from_status(&status)
                .retry_after
                .unwrap_or_default();
        }
        let delay = backoff.next_delay();
        tokio::time::sleep(retry_after + jitter(delay / 2, delay)).await;
    }
    std::future::pending().await
}
