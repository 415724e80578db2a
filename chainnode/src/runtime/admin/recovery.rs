//! The `Recovery` service, through which `catena chain recover` completes transactions (rule T14).
//!
//! A recovery can lose a decision that one shard has applied and another has not yet received. The
//! second would then ask the home, and abort. The first one's log still has the verdict.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::record::Group;
use catena_proto::transaction::{
    AttemptId, OPEN_RECORDS_MAX, TransactionBody, TransactionMessage, TransactionRecord, Verdict,
};
use catena_proto::wire;
use catena_security::Caller;
use catena_shares::Party;
use tonic::{Request, Response, Status};

use crate::replica::{TransactionInput, WatchEnd, records_between};
use crate::runtime::server::ServerContext;
use crate::runtime::state::misrouted::check_cluster_id;
use crate::runtime::state::topology::Shard;
use crate::runtime::state::work::Work;

/// The size of the keys in one list of prepares, in bytes. With [`OPEN_RECORDS_MAX`] entries beside
/// them, the response stays below gRPC's default limit.
const LISTED_KEY_BYTES_MAX: usize = 1 << 20;

/// The `Recovery` service.
pub(crate) struct RecoveryService(pub(crate) Arc<ServerContext>);

impl RecoveryService {
    fn shards(&self, cluster: &Bytes) -> Result<Vec<Arc<Shard>>, Status> {
        check_cluster_id(self.0.identity.cluster, cluster).map_err(|why| why.to_status())?;
        Ok(self.0.topology.shards.read().values().cloned().collect())
    }

    /// Returns the next committed records after `after`, up to `to`.
    async fn read(&self, shard: &Shard, after: Seq, to: Seq) -> Result<Vec<Group>, WatchEnd> {
        let cached = shard.replica.read().committed_records(after, to)?;
        if let Some(groups) = cached {
            return Ok(groups);
        }
        let stored = self
            .0
            .watches
            .read_from_log(Party::NODE, shard.id, after)
            .await?;
        Ok(records_between(&stored, after, to))
    }
}

/// Returns the commits that the resolves among `groups` name.
fn commits(groups: &[Group]) -> impl Iterator<Item = (AttemptId, Verdict)> {
    let views = groups.iter().flat_map(Group::views);
    let payloads = views.filter_map(|view| view.transaction());
    let closings = payloads.filter(|payload| payload.closes.is_some());
    closings.filter_map(|payload| {
        match TransactionRecord::decode(Bytes::copy_from_slice(payload.bytes)).ok()? {
            TransactionRecord::Resolve { attempt, verdict } => {
                verdict.branch().map(|_| (attempt, verdict))
            }
            _ => None,
        }
    })
}

#[tonic::async_trait]
impl wire::recovery_server::Recovery for RecoveryService {
    async fn list_prepares(
        &self,
        request: Request<wire::ListPreparesRequest>,
    ) -> Result<Response<wire::ListPreparesResponse>, Status> {
        let request = request.into_inner();
        let home = request.home.unwrap_or_default();
        let home = KeyRange {
            start: home.start_key,
            end: home.end_key,
        };
        let (mut response, mut key_bytes) = (wire::ListPreparesResponse::default(), 0);
        for shard in self.shards(&request.cluster_id)? {
            let replica = shard.replica.read();
            let prepares = replica.open_prepares();
            let prepares = Vec::from_iter(prepares.filter(|open| home.contains(&open.home)));
            if !replica.is_head() || response.prepares.len() + prepares.len() > OPEN_RECORDS_MAX {
                continue;
            }
            response.shard_ids.push(shard.id.get());
            for prepare in prepares {
                let key_count = replica.changed_keys(prepare).count() as u64;
                let keys = replica.changed_keys(prepare).take_while(|key| {
                    // Its tag and length count too.
                    key_bytes += key.len() + 4;
                    key_bytes <= LISTED_KEY_BYTES_MAX
                });
                let listed = wire::OpenPrepare {
                    shard_id: shard.id.get(),
                    attempt: Some(prepare.attempt.into()),
                    keys: keys.cloned().collect(),
                    key_count,
                    is_resolved: replica.has_logged_resolve(prepare),
                };
                response.prepares.extend((key_count > 0).then_some(listed));
            }
        }
        Ok(Response::new(response))
    }

    async fn find_commits(
        &self,
        request: Request<wire::FindCommitsRequest>,
    ) -> Result<Response<wire::Commits>, Status> {
        let request = request.into_inner();
        let mut wanted: HashSet<wire::AttemptId> = request.attempts.into_iter().collect();
        let (mut verdicts, mut is_incomplete) = (Vec::new(), false);
        for shard in self.shards(&request.cluster_id)? {
            let (mut after, to, uncommitted) = {
                let replica = shard.replica.read();
                (
                    replica.retained_after(),
                    replica.commit(),
                    replica.uncommitted_records(),
                )
            };
            // Only the home logs a resolve before the decision has committed.
            let proofs = commits(&uncommitted).filter(|(id, verdict)| {
                matches!(verdict, Verdict::Committed { decision, .. } if decision.shard != shard.id)
                    && wanted.remove(&(*id).into())
            });
            verdicts.extend(proofs.map(wire::AttemptVerdict::from));
            while after < to && !wanted.is_empty() {
                let groups = match self.read(&shard, after, to).await {
                    Ok(groups) => groups,
                    Err(WatchEnd::Compacted { oldest }) if oldest > after => {
                        after = oldest;
                        continue;
                    }
                    Err(why) => {
                        tracing::warn!(shard = %shard.id, %why, "cannot search the log for commits");
                        is_incomplete = true;
                        break;
                    }
                };
                let found = commits(&groups).filter(|(id, _)| wanted.remove(&(*id).into()));
                verdicts.extend(found.map(wire::AttemptVerdict::from));
                after = groups.last().map_or(to, |group| group.last);
                tokio::task::yield_now().await;
            }
        }
        Ok(Response::new(wire::Commits {
            cluster_id: request.cluster_id,
            verdicts,
            is_incomplete,
        }))
    }

    async fn deliver_commits(
        &self,
        request: Request<wire::Commits>,
    ) -> Result<Response<wire::DeliverCommitsResponse>, Status> {
        let actor = Caller::of(&request).identity().map(ToString::to_string);
        let request = request.into_inner();
        let mut verdicts = BTreeMap::new();
        for found in request.verdicts {
            let Ok((attempt, verdict @ Verdict::Committed { .. })) = found.try_into() else {
                return Err(Status::invalid_argument(
                    "a verdict lacks its attempt or decision",
                ));
            };
            verdicts.insert(attempt, verdict);
        }
        for shard in self.shards(&request.cluster_id)? {
            let open: Vec<AttemptId> = {
                let replica = shard.replica.read();
                let prepares = replica.open_prepares().filter(|_| replica.is_head());
                prepares.map(|prepare| prepare.attempt).collect()
            };
            for (attempt, verdict) in open.iter().filter_map(|id| verdicts.get_key_value(id)) {
                let (attempt, verdict) = (*attempt, *verdict);
                let actor = actor.as_deref().unwrap_or("anonymous");
                tracing::warn!(
                    actor, shard = %shard.id, %attempt,
                    "committing a transaction that another shard has applied, for a recovery"
                );
                // The acknowledgment returns to this shard, which has no such decision and drops it.
                let message = TransactionMessage {
                    sender: shard.id,
                    body: TransactionBody::Resolve { attempt, verdict },
                };
                let from = self.0.identity.node;
                let input = Box::new(TransactionInput::Message { from, message });
                self.0.inbox.push(Work::Transaction(shard.id, input));
            }
        }
        Ok(Response::new(wire::DeliverCommitsResponse {}))
    }
}
