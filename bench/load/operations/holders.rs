//! Clients that keep a native lock or an etcd lease by renewing it.

use std::time::Duration;

use catena_client::Client;
use catena_etcd::wire::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::Result;
use crate::args::Args;
use crate::stores::etcd::Etcd;

/// A third of the TTL of Kubernetes' leases, so that a short run spans several renewals.
const TTL: Duration = Duration::from_secs(5);
/// The pause after a failed renewal, as in etcd's client.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs a holder for the warm-up and the measurement. The result has the cause of a loss.
pub(crate) async fn hold(args: &Args, holder: impl Future<Output = Result<!>>) -> Value {
    let length = Duration::from_millis(args.warm_up_ms + args.duration_ms.get());
    let ended = timeout(length, holder).await.ok();
    json!({ "lost": ended.map(|Err(why)| why.to_string()) })
}

pub(crate) async fn lock(client: &Client) -> Result<!> {
    let lock = timeout(TTL, client.lock("held/bench/lock").ttl(TTL).acquire()).await??;
    Err(lock.lost().await.code().into())
}

pub(crate) async fn lease(mut etcd: Etcd) -> Result<!> {
    let mut renewed_at = Instant::now();
    let request = LeaseGrantRequest {
        ttl: TTL.as_secs().try_into()?,
        id: 0,
    };
    let grant = etcd
        .channel()
        .call("/etcdserverpb.Lease/LeaseGrant", &request);
    let LeaseGrantResponse { id, .. } = timeout(TTL, grant).await??;
    loop {
        sleep_until(renewed_at + TTL / 3).await;
        let sent_at = Instant::now();
        match timeout_at(renewed_at + TTL, renew(&mut etcd, id)).await {
            Ok(Ok(response)) if response.ttl > 0 => renewed_at = sent_at,
            Ok(Err(_)) if sent_at < renewed_at + TTL => sleep(RETRY_DELAY).await,
            _ => return Err("expired".into()),
        }
    }
}

async fn renew(etcd: &mut Etcd, id: i64) -> Result<LeaseKeepAliveResponse> {
    let path = "/etcdserverpb.Lease/LeaseKeepAlive";
    let request = LeaseKeepAliveRequest { id };
    let mut responses = etcd.channel().start(path, &request, false).await?;
    responses.next().await
}
