//! Submits the deletions of victims to their head, ahead of the limits for clients.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::op::Outcome;

use super::{EvictionContext, Part};
use crate::eviction::candidate::{Candidate, deletion};
use crate::replica::{Input, Refusal, Request, Submission};
use crate::runtime::base::clock;
use crate::runtime::read::preread::preread_from_disk;
use crate::runtime::storage::read_pool::Lane;

/// The keys of one command. A record for each key would cost as much as the put that displaces it.
const COMMAND_KEYS_MAX: usize = 64;
/// The longest wait for the commit of deletions.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Deletes those `victims` that have not changed. Returns `None` if the shard accepts no deletion.
pub(super) async fn evict(
    ctx: &EvictionContext,
    part: &Part,
    mut victims: Vec<Candidate>,
) -> Option<()> {
    // One changed key fails its command, so the others get a second attempt, each by itself.
    for command_keys in [COMMAND_KEYS_MAX, 1] {
        {
            let replica = part.shard.replica.read();
            victims.retain(|victim| !victim.is_held(&replica));
        }
        if !victims.is_empty() {
            let groups = Vec::from_iter(victims.chunks(command_keys));
            victims = submit_deletions(ctx, part, &groups).await?;
        }
    }
    Some(())
}

/// Submits one command for each group. Returns the victims that were not deleted, or `None` if the
/// shard has accepted no command.
async fn submit_deletions(
    ctx: &EvictionContext,
    part: &Part,
    groups: &[&[Candidate]],
) -> Option<Vec<Candidate>> {
    let (reads, shard) = (Arc::clone(&ctx.reads), part.shard.id);
    let commands = Vec::from_iter(groups.iter().copied().map(deletion));
    let preread = move || {
        // The head sends back a command whose rows could not be read.
        let prior = |command: &_| preread_from_disk(&reads, shard, command).ok().flatten();
        Vec::from_iter(
            commands
                .into_iter()
                .map(|command| (prior(&command), command)),
        )
    };
    let pool = &ctx.reads.storage.read_pool;
    let commands = pool.run_background(Lane::Eviction, preread).await.ok()?;
    let deadline = clock::now().plus(TIMEOUT);
    let (mut submissions, mut replies) = (Vec::new(), Vec::new());
    for (prior, command) in commands {
        let pending = ctx.replies.register_unary(true);
        let request = Request {
            reply_to: pending.to,
            id: None,
            command,
            prior,
            deadline,
        };
        submissions.push(Submission {
            request,
            caller: None,
        });
        replies.push(pending);
    }
    // An operator may have removed the quota while the rows were read.
    if ctx.lifecycle.is_stopping() || !part.is_current(&ctx.reads.topology) {
        return None;
    }
    ctx.reads
        .inbox
        .send_input(shard, Input::Submissions(submissions));
    let (mut remaining, mut is_accepted) = (Vec::new(), false);
    for (mut pending, group) in replies.into_iter().zip(groups) {
        let reply = tokio::time::timeout(clock::until(deadline), &mut pending.reply).await;
        let result = reply.ok()?.ok()?.result;
        is_accepted |= matches!(result, Ok(_) | Err(Refusal::ReadAgain));
        match result {
            Ok(Outcome::Written { .. }) => {
                ctx.quotas.count_evicted(&part.prefix, group.len() as u64)
            }
            _ => remaining.extend_from_slice(group),
        }
    }
    is_accepted.then_some(remaining)
}
