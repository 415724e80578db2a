//! The cost of reading one shard among many.

use catena_proto::ids::{Seq, ShardId};
use catena_proto::rng::Rng;
use catena_wal::{Log, LogOptions, Runs, SimDisk};

use crate::fixtures::{group, origin, put};

const OPTIONS: LogOptions = LogOptions {
    log_id: 7,
    segment_bytes: 4 << 20,
    retained_bytes: u64::MAX,
};

/// Returns a log of 6 MiB in which groups of random shards and of `len` bytes are interleaved, and
/// the lengths of each shard's groups.
fn interleaved(shards: usize, len: impl Fn(&mut Rng) -> usize) -> (Log<SimDisk>, Vec<Vec<usize>>) {
    let (mut log, _) = Log::open(SimDisk::default(), OPTIONS).expect("the log opens");
    let (mut rng, mut lens, mut total) = (Rng::new(1), vec![Vec::new(); shards], 0);
    while total < 6 << 20 {
        let (at, len) = (rng.index(shards), len(&mut rng));
        lens[at].push(len);
        total += len;
        let (shard, seq) = (ShardId::new(at as u64 + 1), lens[at].len() as u64);
        put(&mut log, &[group(shard, seq, seq, 1, len)]);
    }
    (log, lens)
}

/// Reads a shard from its newest record to its oldest, as a copy of history does.
fn read_backward(log: &Log<SimDisk>, shard: ShardId, mut last: Seq) -> Vec<usize> {
    let mut lens = Vec::new();
    while last > Seq::ZERO {
        let found = log.read_run(shard, origin(1), Seq::new(1)..=last, true);
        let (groups, _) = found.expect("readable").expect("retained");
        last = groups[0].first.prev();
        lens.splice(..0, groups.iter().map(|group| group.records.len()));
    }
    lens
}

/// Reads a shard from its oldest record on, as a watch or a follower does.
fn read_forward(log: &Log<SimDisk>, shard: ShardId, last: Seq) -> Vec<usize> {
    let (mut lens, mut after) = (Vec::new(), Seq::ZERO);
    while after < last {
        let groups = log.read(shard, after, 1 << 20).expect("readable");
        after = groups.last().expect("retained").last;
        lens.extend(groups.iter().map(|group| group.records.len()));
    }
    lens
}

/// Checks that every shard reads back in both directions, also after a restart. Returns the most
/// bytes that one pass over all shards has read from the disk.
fn bytes_to_read_all(mut log: Log<SimDisk>, lens: &[Vec<usize>]) -> u64 {
    let mut most = 0;
    for _ in 0..2 {
        for read in [read_backward, read_forward] {
            log.disk().bytes_read.set(0);
            for (id, lens) in (1..).zip(lens) {
                let last = Seq::new(lens.len() as u64);
                assert_eq!(read(&log, ShardId::new(id), last), *lens, "shard {id}");
            }
            most = most.max(log.disk().bytes_read.get());
        }
        (log, _) = Log::open(log.into_disk(), OPTIONS).expect("the log opens");
    }
    most
}

#[test]
fn reading_each_of_many_shards_reads_the_log_a_few_times_at_most() {
    for (shards, times) in [(1, 2), (8, 3), (64, 2), (500, 2)] {
        let (log, lens) = interleaved(shards, |_| 1_000);
        let bytes = bytes_to_read_all(log, &lens);
        assert!(bytes < times * (7 << 20), "{shards} shards: {bytes} bytes");
    }
}

#[test]
fn groups_of_any_size_are_found_at_any_distance() {
    for shards in [2, 5, 40] {
        let (log, lens) = interleaved(shards, |rng| (1 << rng.index(20)) + rng.index(9));
        bytes_to_read_all(log, &lens);
    }
}
