//! Clients that hold leases, renew them around their deadlines, and use them after their end.

use catena_client::Channel;
use catena_etcd::wire;
use tonic::Status;
use wire::lease_client::LeaseClient;

use super::client::{Client, LEASE_NOT_FOUND};
use crate::check::etcd::history::{LeaseAction, Outcome, Record};

/// The TTL of every lease in seconds, which is the shortest possible.
const TTL: i64 = 2;
/// Maximum pause before a renewal. Some come too late.
const RENEWAL_PAUSE_MS_MAX: u64 = 2_200;
const RENEWALS_MAX: u64 = 3;
/// Maximum pause between other calls. It is short, so that an early end shows.
const PAUSE_MS_MAX: u64 = 200;
/// Number of leases that are offered to the clients of transactions.
const RECENT_MAX: usize = 8;

/// The prefix of the key that each lease has for itself.
pub(super) const KEY_PREFIX: &str = "lease/";

pub(super) async fn run(mut client: Client, holder: u64) {
    let mut round = 0;
    while client.should_continue(PAUSE_MS_MAX).await {
        // The first leases are not renewed, so that a short run has every kind of end.
        let renewals = client.rng.below(round.min(RENEWALS_MAX) + 1);
        let ending = [
            None,
            Some(LeaseAction::Revoke),
            Some(LeaseAction::TimeToLive),
        ];
        hold(
            &mut client,
            renewals,
            ending[((holder + round) % 3) as usize],
        )
        .await;
        round += 1;
    }
}

/// Holds one lease, and repeats `ending` until it has ended. Without one, the lease is abandoned:
/// no call names it again, because such a call would make a listener end it.
async fn hold(client: &mut Client, renewals: u64, ending: Option<LeaseAction>) {
    let shared = std::sync::Arc::clone(&client.shared);
    let id = (shared.number << 32 | shared.next_serial()).cast_signed();
    if !matches!(act(client, id, LeaseAction::Grant).await, Outcome::Ok(_)) {
        return;
    }
    let key = shared.key(format_args!("{KEY_PREFIX}{id}"));
    client.op(shared.put(key.clone(), id)).await;
    if ending.is_some() {
        let mut recent = shared.recent_leases.lock();
        recent.push_front(id);
        recent.truncate(RECENT_MAX);
    }
    for _ in 0..renewals {
        if client.should_continue(RENEWAL_PAUSE_MS_MAX).await {
            act(client, id, LeaseAction::Renew).await;
        }
    }
    let Some(ending) = ending else { return };
    while !shared.ended_leases.lock().contains(&id) {
        if !client.should_continue(PAUSE_MS_MAX).await {
            return;
        }
        act(client, id, ending).await;
    }
    client.move_on();
    client.op(shared.read_all()).await;
    client.op(shared.put(key, id)).await;
    act(client, id, LeaseAction::Renew).await;
}

/// Performs and records a call.
async fn act(client: &mut Client, id: i64, action: LeaseAction) -> Outcome<i64> {
    let is_read = action == LeaseAction::TimeToLive;
    let call = (client.call(is_read, |channel| send(channel, id, action))).await;
    let outcome = call.outcome.clone();
    if let (LeaseAction::Revoke, Outcome::Ok(_)) | (_, Outcome::LeaseEnded) = (action, &outcome) {
        client.shared.ended_leases.lock().insert(id);
    }
    client.shared.record(&Record::Lease { id, action, call });
    outcome
}

/// Returns the TTL of the response. Every report of an ended lease becomes the same error.
async fn send(channel: Channel, id: i64, action: LeaseAction) -> Result<i64, Status> {
    let mut leases = LeaseClient::new(channel);
    let ttl = match action {
        LeaseAction::Grant => {
            let request = wire::LeaseGrantRequest { ttl: TTL, id };
            Some(leases.lease_grant(request).await?.into_inner().ttl)
        }
        LeaseAction::Renew => {
            let requests = tokio_stream::once(wire::LeaseKeepAliveRequest { id });
            let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
            let response = responses.message().await?;
            let response = response.ok_or_else(|| Status::unavailable("the stream has ended"))?;
            Some(response.ttl).filter(|ttl| *ttl > 0)
        }
        LeaseAction::Revoke => {
            leases.lease_revoke(wire::LeaseRevokeRequest { id }).await?;
            Some(0)
        }
        LeaseAction::TimeToLive => {
            let request = wire::LeaseTimeToLiveRequest { id, keys: false };
            let response = leases.lease_time_to_live(request).await?.into_inner();
            Some(response.ttl).filter(|ttl| *ttl >= 0)
        }
    };
    ttl.ok_or_else(|| Status::not_found(LEASE_NOT_FOUND))
}
