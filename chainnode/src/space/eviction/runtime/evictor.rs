//! The task of one part: it samples rows and deletes victims while its shard has an excess.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_composite::Seal;
use catena_proto::config::key_after;
use catena_proto::ids::LogTime;
use catena_proto::op::{Command, Outcome};
use catena_proto::range::KeyRange;
use catena_proto::time::Mono;

use super::{CHECK_EVERY, EvictionContext, Part};
use crate::engine::{EngineError, View};
use crate::replica::{
    Input, KeyState, PageLimit, ReadPage, Refusal, Request, Submission, merge_through,
};
use crate::runtime::base::clock;
use crate::runtime::read::ReadPath;
use crate::runtime::read::preread::preread_from_disk;
use crate::runtime::storage::read_pool::Lane;
use crate::space::eviction::candidate::{
    Candidate, Victims, coldness, deletion, is_kept_by, ranks_by_use,
};
use crate::space::eviction::collections::{
    element_deletion, entire_bytes, skip_elements, with_elements,
};
use crate::space::eviction::sweep::{SECTIONS, Sweep};
use crate::space::quota::{COLDNESS_MIN, Finding};

/// The age of a sample from which its victims are checked for newer uses.
const RECHECK_AFTER: Duration = Duration::from_millis(100);
/// The age at which a sample is dropped, because newer keys may expire sooner than its victims.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
/// The laps in a row without a candidate after which nothing counts as evictable. During the first,
/// the keys may have been uncommitted, or held for a moment.
const EMPTY_LAPS_MAX: u32 = 2;
/// The pause after a sample while nothing is evictable: a multiple of its duration, and a minimum.
const REST_FACTOR: u32 = 20;
const REST_MIN: Duration = Duration::from_millis(500);
/// The longest wait for the uncommitted writes of a part that looks empty.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The keys of one command. A record for each key would cost as much as the put that displaces it.
const COMMAND_KEYS_MAX: usize = 64;
/// The longest wait for the commit of deletions.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The coldness of a part with dead rows, which exceeds that of any key. It gets the entire excess.
const COLDNESS_OF_DEAD_ROWS: f64 = 1e30;

/// The state of one part's eviction. None of it is needed by the next head.
pub(super) struct Evictor {
    ctx: Arc<EvictionContext>,
    part: Part,
    /// The lap under way, if any.
    sweep: Option<Sweep>,
    lap_has_candidates: bool,
    empty_laps: u32,
    victims: Victims,
    /// The median rank of the last victims.
    rank: Mono,
    /// The time at which the last sample was complete.
    sampled_at: Mono,
    /// The size of its rows that the policy keeps; `None` without a recent sample.
    kept_bytes: Option<u64>,
    /// The earliest time for the next sample.
    rests_until: Mono,
    /// True if the shard did not accept the last deletions.
    is_blocked: bool,
    /// True if the sweeper was freeing space in the part at the last check.
    has_dead_rows: bool,
}

impl Evictor {
    pub(super) fn new(ctx: Arc<EvictionContext>, part: Part) -> Self {
        Self {
            ctx,
            part,
            sweep: None,
            lap_has_candidates: false,
            empty_laps: 0,
            victims: Victims::new(clock::random()),
            rank: Mono::ZERO,
            sampled_at: Mono::ZERO,
            kept_bytes: None,
            rests_until: Mono::ZERO,
            is_blocked: false,
            has_dead_rows: false,
        }
    }

    pub(super) async fn run(mut self) {
        let mut commits = self.part.shard.moved.subscribe();
        while !self.ctx.lifecycle.is_stopping() && self.part.is_current(&self.ctx.reads.topology) {
            let has_worked = self.work().await;
            self.report_finding();
            if self.is_blocked {
                self.ctx.lifecycle.sleep(CHECK_EVERY).await;
            } else if !has_worked {
                // Both a commit and the timeout lead to another check.
                let _ =
                    tokio::time::timeout(clock::until_next(CHECK_EVERY), commits.changed()).await;
            }
        }
    }

    /// Takes a sample if one is needed, and evicts. Returns false if there was nothing to do.
    async fn work(&mut self) -> bool {
        let now = clock::now();
        if now.since(self.sampled_at) > SAMPLE_AGE_MAX {
            self.victims.choose_from(Vec::new());
            self.kept_bytes = None;
        }
        let has_excess = self.part.excess_bytes() > 0;
        if !has_excess {
            (self.empty_laps, self.rests_until) = (0, Mono::ZERO);
            self.is_blocked = false;
        }
        let needs_sample = has_excess && self.victims.is_empty() && now >= self.rests_until;
        let is_divided = self.part.range != KeyRange::prefix(self.part.prefix.clone());
        if needs_sample {
            let is_first = self.kept_bytes.is_none();
            self.choose_victims().await;
            // The excess was set without this finding. It may belong to a colder shard, or make room
            // for a write that cannot fit.
            if is_first && !self.victims.is_empty() && (is_divided || self.kept_bytes > Some(0)) {
                self.report_finding();
                self.ctx.quotas.await_grants().await;
            }
        }
        let has_dead_rows = self.ctx.quotas.dead_rows.are_in(&self.part.range);
        let had_dead_rows = std::mem::replace(&mut self.has_dead_rows, has_dead_rows);
        if has_dead_rows {
            return false;
        }
        // The part was given the excess of the other shards too.
        if had_dead_rows && is_divided && has_excess {
            self.report_finding();
            self.ctx.quotas.await_grants().await;
            return true;
        }
        let mut victims = self.victims.take(self.part.excess_bytes(), clock::now());
        if victims.is_empty() {
            return needs_sample;
        }
        if ranks_by_use(self.part.policy) && now.since(self.sampled_at) > RECHECK_AFTER {
            self.update_ranks(&mut victims).await;
            victims.retain(|victim| victim.rank <= self.sampled_at);
        }
        let deleted = evict(&self.ctx, &self.part, victims).await;
        self.is_blocked = deleted.is_none();
        if self.is_blocked {
            self.rests_until = clock::now().plus(REST_MIN);
        }
        true
    }

    async fn choose_victims(&mut self) {
        let began = clock::now();
        let sample = take_sample(&self.ctx, &self.part, self.sweep.clone()).await;
        self.is_blocked = sample.is_none();
        let Some(Sample {
            mut candidates,
            kept_bytes,
            sweep,
        }) = sample
        else {
            return;
        };
        self.update_ranks(&mut candidates).await;
        (self.sampled_at, self.kept_bytes) = (clock::now(), Some(kept_bytes));
        if let Some(rank) = self.victims.choose_from(candidates) {
            (self.rank, self.lap_has_candidates, self.empty_laps) = (rank, true, 0);
        }
        self.sweep = Some(sweep).filter(|sweep| !sweep.is_finished());
        if self.sweep.is_none() && !std::mem::take(&mut self.lap_has_candidates) {
            self.on_empty_lap().await;
        }
        if self.is_exhausted() {
            let rest = self.sampled_at.since(began) * REST_FACTOR;
            self.rests_until = self.sampled_at.plus(rest.max(REST_MIN));
        }
    }

    async fn on_empty_lap(&mut self) {
        let Part { shard, range, .. } = &self.part;
        let deadline = clock::now().plus(COMMIT_TIMEOUT);
        match self
            .ctx
            .reads
            .wait_for_pending(shard, range, deadline)
            .await
        {
            Ok(_) => self.empty_laps = self.empty_laps.saturating_add(1),
            Err(_) => self.is_blocked = true,
        }
        self.rests_until = clock::now().plus(CHECK_EVERY);
    }

    const fn is_exhausted(&self) -> bool {
        self.empty_laps >= EMPTY_LAPS_MAX
    }

    async fn update_ranks(&self, candidates: &mut [Candidate]) {
        if ranks_by_use(self.part.policy) && !candidates.is_empty() {
            self.ctx
                .members
                .rank_by_use(&self.part.shard, candidates)
                .await;
        }
    }

    fn report_finding(&self) {
        let Part {
            shard,
            prefix,
            policy,
            ..
        } = &self.part;
        let coldness = if self.has_dead_rows {
            COLDNESS_OF_DEAD_ROWS
        } else if self.is_exhausted() {
            0.0
        } else if self.is_blocked {
            COLDNESS_MIN
        } else {
            let known_since = self.ctx.reads.topology.recency.known_since();
            coldness(*policy, self.rank.max(known_since), clock::now())
        };
        let kept_bytes = self.kept_bytes.unwrap_or(0);
        let finding = Finding {
            coldness,
            kept_bytes,
        };
        self.ctx.quotas.set_finding(shard.id, prefix, finding);
    }
}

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

/// The size of the samples of all parts together. It takes some tens of milliseconds to read.
pub(super) const SAMPLE_ROWS: usize = 16 << 10;
const SAMPLE_BYTES: usize = 32 << 20;
/// The number of parts from which their samples shrink no further.
const SHARING_PARTS_MAX: usize = 32;
/// The deleted keys after which a page ends. Where keys ascend with time, the oldest lie behind all
/// that were evicted since the last compaction.
const PAGE_TOMBSTONES_MAX: usize = 256 << 10;

/// The size of a page of an evicted collection, and of the pages that are deleted at once.
const ELEMENTS_PAGE: PageLimit = PageLimit {
    rows: 2048,
    bytes: 4 << 20,
};

/// The candidates among some rows, and the sweep after those rows.
pub(super) struct Sample {
    pub(super) candidates: Vec<Candidate>,
    /// The size of the rows that the policies keep.
    pub(super) kept_bytes: u64,
    pub(super) sweep: Sweep,
}

/// Continues `sweep`, or starts a lap. Returns `None` if the rows cannot be read now.
///
/// Reading a sample of committed rows needs no lease, waits for no lock, and does not count as a
/// use of its keys.
pub(super) async fn take_sample(
    ctx: &EvictionContext,
    part: &Part,
    sweep: Option<Sweep>,
) -> Option<Sample> {
    let parts = ctx
        .part_count
        .load(Ordering::Relaxed)
        .clamp(1, SHARING_PARTS_MAX);
    let size = PageLimit {
        rows: SAMPLE_ROWS / parts,
        bytes: SAMPLE_BYTES / parts,
    };
    let (reads, part) = (Arc::clone(&ctx.reads), part.clone());
    let job = move || read_sample(&reads, &part, sweep, size);
    let pool = &ctx.reads.storage.read_pool;
    pool.run_background(Lane::Eviction, job).await.ok()?
}

fn read_sample(
    reads: &ReadPath,
    part: &Part,
    sweep: Option<Sweep>,
    size: PageLimit,
) -> Option<Sample> {
    let engine = &reads.storage.engine;
    let mut sweep = sweep.unwrap_or_else(|| {
        let profile = engine.estimate_size(&part.range);
        Sweep::new(&part.range, profile.quantiles(SECTIONS - 1))
    });
    let (view, mut snapshots) = reads
        .snapshot(&[(&part.shard, &part.range)], false)
        .ok()??;
    let (snapshot, now, mut candidates) = (snapshots.pop()?, clock::now(), Vec::new());
    let seal = Seal::new(reads.topology.config().cluster.to_bytes());
    let nested = Vec::from_iter(&part.nested);
    let mut kept_bytes = 0_u64;
    sweep.sample(size, |range, limit| {
        let page = merged_page(
            &*view,
            &snapshot.overlay,
            snapshot.view.log_time,
            range,
            limit,
        );
        // Until a corrupt row is repaired, the other sections supply the victims.
        let mut page = page
            .map_err(|why| reads.on_engine_error(&why))
            .unwrap_or_default();
        skip_elements(seal, range, &mut page);
        for (key, row) in &page.rows {
            match Candidate::of(key, row, part.policy, now) {
                Some(candidate) if !is_kept_by(&nested, key, row) => {
                    candidates.push(with_elements(seal, candidate, row));
                }
                _ => kept_bytes = kept_bytes.saturating_add(entire_bytes(seal, key, row)),
            }
        }
        page
    });
    let replica = part.shard.replica.read();
    candidates.retain(|candidate| !candidate.is_held(&replica));
    Some(Sample {
        candidates,
        kept_bytes,
        sweep,
    })
}

/// Returns some keys of `ranges`, and the ranges that remain, or `None` if they cannot be read now.
pub(super) async fn take_keys(
    ctx: &EvictionContext,
    part: &Part,
    mut ranges: Vec<KeyRange>,
) -> Option<(Vec<Bytes>, Vec<KeyRange>)> {
    let (reads, part) = (Arc::clone(&ctx.reads), part.clone());
    let job = move || {
        let (view, mut snapshots) = reads
            .snapshot(&[(&part.shard, &part.range)], false)
            .ok()??;
        let (snapshot, mut keys) = (snapshots.pop()?, Vec::new());
        while keys.len() < ELEMENTS_PAGE.rows
            && let Some(mut range) = ranges.pop()
        {
            let (overlay, log_time) = (&snapshot.overlay, snapshot.view.log_time);
            let page = merged_page(&*view, overlay, log_time, &range, ELEMENTS_PAGE).ok()?;
            keys.extend(page.rows.iter().map(|(key, _)| Bytes::copy_from_slice(key)));
            if let Some(last) = page.resume {
                range.start = key_after(&last);
                ranges.push(range);
                break;
            }
        }
        Some((keys, ranges))
    };
    let pool = &ctx.reads.storage.read_pool;
    pool.run_background(Lane::Eviction, job).await.ok()?
}

/// Returns the first page of `range`, with the changes of an overlay that covers it.
fn merged_page(
    engine: &dyn View,
    overlay: &[(Bytes, KeyState)],
    log_time: LogTime,
    range: &KeyRange,
    limit: PageLimit,
) -> Result<ReadPage, EngineError> {
    let page = engine.page_step(range, limit, false, PAGE_TOMBSTONES_MAX)?;
    let first = overlay.partition_point(|(key, _)| *key < range.start);
    let changes = overlay[first..].iter().take_while(|(key, _)| {
        range.contains(key) && page.resume.as_ref().is_none_or(|last| key <= last)
    });
    let changes = changes.cloned().collect();
    let rows = page
        .rows
        .into_iter()
        .map(|(key, row)| (key, row.into_row(log_time)));
    // An append without its base is a corrupt row too, which the apply thread reports.
    Ok(merge_through(rows.collect(), page.resume, changes, limit, false).unwrap_or_default())
}
