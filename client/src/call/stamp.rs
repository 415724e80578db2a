//! Stamps, which stand for the version of a missing key. See `docs/internals/contention.md`.

use bytes::Bytes;
use catena_proto::errors::Reason;
use catena_proto::turn::GrantRequest;

use crate::call::validate::check_key;
use crate::plan::retry::{AttemptError, Kind};
use crate::{Batch, Client, Error, Expect, Seq, turn};

/// Returns a version for a condition of a batch. The condition holds only if `key` has been missing
/// since this call. Returns `None` if the head is older than 0.5, and has no stamps.
///
/// # Errors
/// Always [`Error::Failed`].
pub async fn stamp(client: &Client, key: &Bytes) -> Result<Option<Seq>, Error> {
    check_key(key)?;
    let shared = client.shared();
    let mut op = shared.begin(Kind::Repeatable).at_head();
    loop {
        let chain = shared.topology.chain_for(key);
        let node = chain.as_deref().and_then(|chain| shared.writer(chain, &op));
        let (Some(chain), Some(node)) = (&chain, node) else {
            shared
                .handle_missing_route(&mut op, key, chain.as_deref())
                .await?;
            continue;
        };
        let request = GrantRequest::Stamp {
            key: key.clone(),
            no_wait: false,
        };
        let until = op.patient_deadline(op.now());
        let failure = match turn::send(shared, chain, node, request, until).await {
            Ok(granted) => {
                chain.writes.on_served();
                return Ok(Some(Seq::new(granted.turn.token.id)));
            }
            // The key is valid, so the node does not know the operation.
            Err(AttemptError::Refused(why)) if why.reason == Reason::Invalid => {
                // It has refused before it checked the route, and may no longer be the head. A
                // batch without changes finds the one that is.
                let probe = Batch::new().within_one_shard();
                let probe = client.batch(probe.expect(key.clone(), Expect::Absent));
                probe
                    .await
                    .map_err(|error| Error::Failed(error.cause().clone()))?;
                if shared
                    .topology
                    .chain_for(key)
                    .is_some_and(|now| now.is_head(node.id()))
                {
                    return Ok(None);
                }
                AttemptError::NotSent("the chain has another head".into())
            }
            Err(failure) => failure,
        };
        shared
            .handle_failure(&mut op, failure, key, chain, node.id())
            .await?;
    }
}
