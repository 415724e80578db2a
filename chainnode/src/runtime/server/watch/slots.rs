//! The slots of a node's watches, one for each shard that a watch follows.
//!
//! A watch never ends by itself, so a client that has come first would keep all slots and any
//! headroom. A client with fewer slots therefore displaces the newest watch of the one with most.

use std::sync::Arc;

use catena_shares::Party;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The slots of all watches.
#[derive(Debug)]
pub(super) struct WatchSlots {
    capacity: usize,
    /// In order of their parties, and then of their arrival. Each has at least one slot.
    holders: Mutex<Vec<Holder>>,
}

#[derive(Clone, Debug)]
struct Holder {
    party: Party,
    count: usize,
    displaced: Arc<Notify>,
}

/// The slots of one watch, which are returned on drop.
pub(super) struct Slots {
    all: Arc<WatchSlots>,
    party: Party,
    displaced: Arc<Notify>,
}

fn total<'a>(holders: impl IntoIterator<Item = &'a Holder>) -> usize {
    holders.into_iter().map(|holder| holder.count).sum()
}

/// Returns the watch that must make room for `party`, whose new slots are among `holders`. Its user
/// or connection keeps at least as many as `party` has, so it cannot take the slots back.
fn select_loser(holders: &[Holder], party: Party) -> Option<&Holder> {
    let users = || holders.chunk_by(|left, right| left.party.user == right.party.user);
    let own_user = users().find(|user| user[0].party.user == party.user)?;
    let top_user = users().max_by_key(|user| total(*user))?;
    let newest = top_connection(top_user)?.last()?;
    if total(top_user) - newest.count >= total(own_user) {
        return Some(newest);
    }
    let own = total(own_user.iter().filter(|holder| holder.party == party));
    let (newest, kept) = top_connection(own_user)?.split_last()?;
    (total(kept) >= own).then_some(newest)
}

fn top_connection(user: &[Holder]) -> Option<&[Holder]> {
    let connections = user.chunk_by(|left, right| left.party == right.party);
    connections.max_by_key(|connection| total(*connection))
}

fn remove(holders: &mut Vec<Holder>, watch: &Arc<Notify>) {
    holders.retain(|holder| !Arc::ptr_eq(&holder.displaced, watch));
}

impl WatchSlots {
    pub(super) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            holders: Mutex::default(),
        })
    }

    pub(super) fn used(&self) -> usize {
        total(&*self.holders.lock())
    }

    /// Returns `count` slots, unless the node is full and `party` has its share.
    pub(super) fn take(self: &Arc<Self>, party: Party, count: usize) -> Option<Slots> {
        let slots = Slots {
            all: Arc::clone(self),
            party,
            displaced: Arc::default(),
        };
        slots.resize(count).then_some(slots)
    }
}

impl Slots {
    /// Changes the number of slots. Returns false, and leaves the watch none, if there is no room.
    pub(super) fn resize(&self, count: usize) -> bool {
        let insert = |holders: &mut Vec<Holder>, new: Holder| {
            let at = holders.partition_point(|holder| holder.party <= new.party);
            holders.insert(at, new);
        };
        let (party, displaced) = (self.party, Arc::clone(&self.displaced));
        let (mut holders, mut losers) = (self.all.holders.lock(), Vec::new());
        remove(&mut holders, &displaced);
        insert(
            &mut holders,
            Holder {
                party,
                count: count.max(1),
                displaced,
            },
        );
        while total(&*holders) > self.all.capacity {
            let Some(loser) = select_loser(&holders, party).cloned() else {
                remove(&mut holders, &self.displaced);
                for spared in losers.into_iter().rev() {
                    insert(&mut holders, spared);
                }
                return false;
            };
            remove(&mut holders, &loser.displaced);
            losers.push(loser);
        }
        for loser in losers {
            loser.displaced.notify_one();
        }
        true
    }

    /// Waits until another client has taken the slots.
    pub(super) async fn displaced(&self) {
        self.displaced.notified().await;
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        remove(&mut self.all.holders.lock(), &self.displaced);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn take_all(slots: &Arc<WatchSlots>, user: u64, connection: u64) -> Vec<Slots> {
        (0..100)
            .map_while(|_| slots.take(Party { user, connection }, 1))
            .collect()
    }

    fn displaced(watches: &[Slots]) -> Vec<usize> {
        let is_displaced = |at: &usize| watches[*at].displaced().now_or_never().is_some();
        (0..watches.len()).filter(is_displaced).collect()
    }

    #[test]
    fn slots_are_shared_among_users_and_then_among_their_connections() {
        let slots = WatchSlots::new(8);
        let first = take_all(&slots, 1, 1);
        let second = take_all(&slots, 1, 2);
        assert_eq!(displaced(&first), [4, 5, 6, 7]);
        let other_user = take_all(&slots, 2, 3);
        assert_eq!([first.len(), second.len(), other_user.len()], [8, 4, 4]);
        assert_eq!([displaced(&first), displaced(&second)], [[2, 3]; 2]);
        assert!(take_all(&slots, 1, 1).is_empty());
        drop((first, second));
        assert_eq!(slots.used(), 4);
    }

    #[test]
    fn a_refused_watch_displaces_nobody_and_a_connections_only_watch_stays() {
        let slots = WatchSlots::new(8);
        let many = take_all(&slots, 1, 1);
        assert!(slots.take(Party::anonymous(2), 5).is_none());
        assert_eq!((displaced(&many), slots.used()), (vec![], 8));
        drop(many);
        let _wide = slots.take(Party::anonymous(1), 8).expect("all slots");
        assert!(slots.take(Party::anonymous(2), 1).is_none());
    }
}
