//! The migration from the state of catena 0.4 and earlier, which has no ledger: its facts exist only
//! as the texts of events. Nothing else may parse an event.

use catena_proto::ids::{NodeId, ShardId};

use super::{Fact, Ledger};
use crate::state::Event;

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
