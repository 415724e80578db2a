//! Submits the deletions of victims to their head, ahead of the limits for clients.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::KeyRange;
use catena_proto::op::{Command, Outcome};

use super::sample::take_keys;
use super::{EvictionContext, Part};
use crate::eviction::candidate::{Candidate, deletion};
use crate::eviction::collections::element_deletion;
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
    let commands = groups.iter().copied().map(deletion).collect();
    let (mut remaining, mut elements) = (Vec::new(), Vec::new());
    for (group, is_deleted) in groups.iter().zip(submit(ctx, part, commands).await?) {
        if is_deleted {
            ctx.quotas.count_evicted(&part.prefix, group.len() as u64);
            for victim in *group {
                // A node without a listener for Redis clients has no receiver.
                drop(ctx.quotas.evictions.send(victim.key.clone()));
            }
            let own_rows = |victim: &Candidate| {
                KeyRange::prefix(victim.elements.clone()?).overlap(&part.range)
            };
            elements.extend(group.iter().filter_map(own_rows));
        } else {
            remaining.extend_from_slice(group);
        }
    }
    // The sweeper would delete these rows too, but more keys would be evicted for them meanwhile.
    while !elements.is_empty() {
        let (keys, rest) = take_keys(ctx, part, elements).await?;
        if !keys.is_empty() {
            let commands = keys
                .chunks(COMMAND_KEYS_MAX)
                .map(element_deletion)
                .collect();
            submit(ctx, part, commands).await?;
        }
        elements = rest;
    }
    Some(remaining)
}

/// Returns true for each command that was executed, or `None` if the shard has accepted none.
async fn submit(ctx: &EvictionContext, part: &Part, commands: Vec<Command>) -> Option<Vec<bool>> {
    let (reads, shard) = (Arc::clone(&ctx.reads), part.shard.id);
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
    let (mut are_written, mut is_accepted) = (Vec::new(), false);
    for mut pending in replies {
        let reply = tokio::time::timeout(clock::until(deadline), &mut pending.reply).await;
        let result = reply.ok()?.ok()?.result;
        is_accepted |= matches!(result, Ok(_) | Err(Refusal::ReadAgain));
        are_written.push(matches!(result, Ok(Outcome::Written { .. })));
    }
    is_accepted.then_some(are_written)
}
