//! Keeps the records that only advance log time out of the store. No I/O.
//!
//! A head logs one every second while any key has a TTL. A writer remembers a run of them in its
//! checkpoint, and puts one skip in their place when it has something to upload.

use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits::VERSION_FLOOR_MAX;
use catena_proto::op::Outcome;
use catena_proto::record::{Group, GroupBuilder, ORIGIN_NONE, RecordView, SessionChange};

use crate::objects::Idle;

/// The largest difference between log time and the wall clock that may build up within one run. A
/// restore interpolates between the two, so this bounds the error of a restored TTL.
const DRIFT_MS_MAX: u64 = 1000;

/// Moves the first `groups` into `idle` for as long as they continue it. They were read at `read_ms`.
pub(super) fn absorb(idle: &mut Option<Idle>, groups: &mut Vec<Group>, read_ms: u64) {
    let absorbed = groups.iter().take_while(|group| {
        let extended = group.views().try_fold(*idle, |run, record| {
            extend(run, &record, read_ms)
                .filter(|_| !group.changes_range())
                .map(Some)
        });
        extended.map(|extended| *idle = extended).is_some()
    });
    let count = absorbed.count();
    groups.drain(..count);
}

fn extend(run: Option<Idle>, record: &RecordView<'_>, read_ms: u64) -> Option<Idle> {
    let header = &record.header;
    let is_tick = matches!(header.outcome, Outcome::Deleted { .. })
        && header.request.is_none()
        && header.session == SessionChange::None
        && record.transaction().is_none()
        && record.keys().next().is_none();
    let wall_ms = record.wall_ms().map_or(read_ms, |at| at.min(read_ms));
    let offset_ms = wall_ms.wrapping_sub(header.at.get()).cast_signed();
    let first_offset_ms = run.map_or(offset_ms, |run| run.offset_ms);
    // The time of a read is no evidence of the head's clock.
    let follows_clock =
        record.wall_ms().is_none() || first_offset_ms.abs_diff(offset_ms) <= DRIFT_MS_MAX;
    (is_tick && follows_clock && record.seq.get() <= VERSION_FLOOR_MAX).then_some(Idle {
        last: record.seq.get(),
        log_time: header.at.get(),
        wall_ms,
        offset_ms: first_offset_ms,
        has_timestamp: record.wall_ms().is_some(),
    })
}

/// Returns the skip that stands for the records of `idle` after `position`.
pub(super) fn skip(idle: Idle, position: Seq) -> Group {
    let mut builder = GroupBuilder::new(ORIGIN_NONE, position.next());
    builder.set_wall_ms(idle.has_timestamp.then_some(idle.wall_ms));
    builder.skip_to(Seq::new(idle.last), LogTime::new(idle.log_time))
}
