//! Finds the records of a wipe that a crash has interrupted.
//!
//! The log is reset while the engine's rows are being set aside. After a crash in between, the
//! engine is back at its last flush, and no replica replays the later records. The log's segments
//! still have them, so the repeated wipe can set them aside.

use catena_proto::ids::{Seq, ShardId};
use catena_proto::record::Group;
use catena_wal::Disk;

use crate::history::Run;
use crate::node_log::NodeLog;
use crate::replica::{Meta, Recovered};

/// The most that is read. It exceeds the unflushed and the uncommitted records of a replica.
const BYTES_MAX: usize = 256 << 20;

/// Returns the records that follow the engine's position, unless the replica will replay them.
pub(crate) fn unreplayed_records(
    log: &NodeLog<impl Disk>,
    shard: ShardId,
    replica: &Recovered,
) -> Vec<Group> {
    let state = &replica.state;
    let is_deleted = replica.meta.as_ref().is_some_and(Meta::is_deleted);
    // The wipe has happened, or a merge has taken over the rows.
    if state.scan.is_some()
        || (is_deleted && state.applied == Seq::ZERO)
        || replica.meta.as_ref().is_some_and(Meta::is_retired)
    {
        return Vec::new();
    }
    let continues_state = |run: &Run| match state.applied_origin {
        Some(origin) if state.applied > Seq::ZERO => run.origin_at(state.applied) == Some(origin),
        _ => run.after == state.applied,
    };
    let is_current = |run: &Run| (run.after, run.last) == (replica.log_start, replica.log_end);
    // The current run, or else the one that was discarded last.
    let runs = log.runs(shard).into_iter();
    let found = runs.filter(continues_state).max_by_key(is_current);
    let Some(run) = found.filter(|run| is_deleted || !is_current(run)) else {
        return Vec::new();
    };
    let (mut records, mut after, mut bytes) = (Vec::new(), state.applied, 0);
    while bytes < BYTES_MAX
        && let Some(read) = run.read_after(after)
        && let Ok(Some((groups, _))) = log.read_run(shard, read)
        && let Some(newest) = groups.last().filter(|newest| newest.last > after)
        && groups.iter().all(|group| group.check().is_ok())
    {
        after = newest.last;
        bytes += groups.iter().map(Group::weight).sum::<usize>();
        records.extend(groups);
    }
    records
}
