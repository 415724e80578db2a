//! The migration from the state of catena 0.4 and earlier, which has no ledger: its facts exist
//! only as the texts of events. Nothing else may take a fact from a cause or a subject.

use catena_proto::ids::{NodeId, ShardId};

use super::{Fact, Ledger};
use crate::state::{Change, Controller, Event, Origin};

/// The cause of the creation of a cluster that gets automatic merges once it reaches level 5. Such
/// a cluster starts at level 4, where only a cause is stored alike by the masters of catena 0.4.
const CREATED_WITH_MERGES: &str =
    "the masters were started with --bootstrap, for automatic splits and merges";

/// Returns the cause of the command that creates a cluster.
pub(crate) fn creation_cause(creation: &Change) -> &'static str {
    match creation {
        Change::CreateWithFloor { creation, .. }
        | Change::CreateGrowing(creation)
        | Change::CreateGrouped(creation) => creation_cause(creation),
        Change::CreateWithScaling(_) => CREATED_WITH_MERGES,
        _ => "the masters were started with --bootstrap",
    }
}

/// Returns true if the first of `events` has the cause [`CREATED_WITH_MERGES`].
pub(in crate::state) fn was_created_with_merges<'a>(
    mut events: impl Iterator<Item = &'a Event>,
) -> bool {
    events
        .next()
        .is_some_and(|event| event.cause == CREATED_WITH_MERGES)
}

/// Returns the shards that the scaling controller has split off, each with the reason.
pub(in crate::state) fn automatic_splits<'a>(
    events: impl Iterator<Item = &'a Event>,
) -> Vec<(ShardId, Origin)> {
    let splits = events.filter(|event| event.action == "split" && event.by == Controller::Scaling);
    // A cause has the form `shard 1 is hot (…) (shard 2 takes the keys from …)`.
    let parsed = splits.filter_map(|event| {
        let (reason, rest) = event.cause.split_once(" (shard ")?;
        let child = ShardId::new(rest.split(' ').next()?.parse().ok()?);
        let is_hot = reason.contains(" is hot ");
        Some((child, if is_hot { Origin::Load } else { Origin::Size }))
    });
    parsed.collect()
}

/// Returns the ledger that the commands behind `events` would have written.
pub(super) fn from_events<'a>(events: impl Iterator<Item = &'a Event>) -> Ledger {
    let mut ledger = Ledger::default();
    for event in events {
        if let Some(fact) = fact_of(event) {
            ledger.record(&event.by, event.at, fact);
        }
    }
    ledger
}

fn fact_of(event: &Event) -> Option<Fact> {
    // A subject has the form `shard 1 node 3`, or one half of it.
    let number = |name: &str| {
        let mut words = event.subject.split(' ').skip_while(|word| *word != name);
        words.nth(1)?.parse().ok()
    };
    let shard = || number("shard").map(ShardId::new);
    let node = || number("node").map(NodeId::new);
    Some(match event.action.as_str() {
        "register" => Fact::Registered,
        "remove-member" => Fact::Removed(shard()?, node()?),
        "append-member" => Fact::Appended(shard()?, node()?),
        "drop-learner" => Fact::LearnerDropped(shard()?),
        "undrain" => Fact::Undrained(node()?),
        "forget" => Fact::Forgotten(node()?),
        "reissue" => Fact::Reissued(shard()?),
        "move-member" => Fact::MoveRequested(shard()?),
        "split" => Fact::Split,
        _ => return None,
    })
}
