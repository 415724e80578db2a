//! The number of log syncs for which a merge pauses its shards.

use catena_proto::ids::{Generation, ShardId};

use crate::control::restore_fence::RestoreFence;
use crate::replica::Replica;
use crate::sim::{World, execute};

const LEFT: ShardId = ShardId::new(1);
const RIGHT: ShardId = ShardId::new(2);

/// Two shards on the same nodes, whose disks are much slower than the network and the engines.
struct SlowDisks {
    world: World,
    nodes: Vec<u64>,
}

impl SlowDisks {
    fn new(members: u64) -> Self {
        let (world, nodes) = (World::default(), Vec::from_iter(1..=members));
        let all = Vec::from_iter(nodes.iter().map(u64::to_string)).join(",");
        let mut disks = Self { world, nodes };
        disks.play(&format!(
            "shards m; nodes {all}; chain {all}; s2 chain {all}; run 100"
        ));
        disks
    }

    /// Plays `script`, and then everything that needs no sync.
    fn play(&mut self, script: &str) {
        for line in script.split("; ") {
            execute(&mut self.world, line).expect("a valid command");
        }
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            for from in &self.nodes {
                execute(&mut self.world, &format!("apply {from} lazy")).expect("a valid command");
                for to in &self.nodes {
                    is_busy |= self.world.deliver(*from, *to);
                }
            }
        }
        assert_eq!(self.world.oracle.violation(), None);
    }

    /// Completes one sync on every node.
    fn sync(&mut self) {
        let commands = self.nodes.iter().map(|node| format!("persist {node}"));
        self.play(&Vec::from_iter(commands).join("; "));
    }

    /// Returns the syncs until `is_done` holds for the head of `shard`, while the left shard has load.
    fn syncs_until(&mut self, shard: ShardId, is_done: impl Fn(&Replica) -> bool) -> Option<u32> {
        (1..20).find(|_| {
            self.play("at 1 put a 1");
            self.sync();
            is_done(self.world.replicas(1)[&shard])
        })
    }
}

#[test]
fn a_merge_pauses_a_chain_of_any_length_for_four_syncs() {
    for members in 1..=5 {
        let mut disks = SlowDisks::new(members);
        disks.play("at 1 put x 1; s2 merge");
        let serves = |head: &Replica| head.last_merge().is_some() && head.write_refusal().is_none();
        assert_eq!(
            disks.syncs_until(LEFT, serves),
            Some(4),
            "{members} members"
        );
    }
}

#[test]
fn a_transaction_delays_the_seal_by_three_syncs_wherever_its_home_is() {
    for changes in ["put b 1 + put x 1", "put x 1 + put b 1"] {
        let mut disks = SlowDisks::new(3);
        disks.play(&format!("at 1 transaction {changes}"));
        disks.play("s2 merge");
        let syncs = disks.syncs_until(RIGHT, |head| head.seal().is_some());
        assert_eq!(syncs, Some(3), "{changes}");
    }
}

#[test]
fn the_restore_fence_admits_a_merged_config_only_once_its_sender_has_persisted_it() {
    let mut disks = SlowDisks::new(3);
    let mut fence = RestoreFence::default();
    fence.engage(disks.world.clock(3), Generation::new(50));
    disks.world.testimonies.insert(3, fence);
    disks.play("s2 merge");
    for expected in [[true, false], [true, true]] {
        disks.sync();
        let has_config = [2, 3].map(|node| disks.world.replicas(node)[&LEFT].is_taking_over());
        assert_eq!(has_config, expected);
    }
}
