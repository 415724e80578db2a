//! Decides which process may use a peer's identity (rule C6).
//!
//! A copied data directory gives two processes the same node id and disk id. If a peer took
//! acknowledgements from one while the other held a read lease, reads would be stale. A lease needs
//! a message to each neighbor after the moment from which it counts, so it has ended once no frame
//! has arrived from the process for [`LEASE_MAX`].

use std::time::Duration;

use catena_proto::ids::{DiskId, Incarnation};
use catena_proto::limits::{self, LEASE_MAX};
use catena_proto::time::Mono;

/// Time that the holder of an identity gets to send a frame after another process has claimed that
/// identity, since the silence may be this node's own fault. It exceeds the longest reconnect
/// backoff of a link.
const CHALLENGE_GRACE: Duration = Duration::from_millis(500);

/// One process of a peer node, from its start to its exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) disk: DiskId,
    pub(crate) incarnation: Incarnation,
    /// The advertised gRPC address.
    pub(crate) addr: String,
}

/// The refusal of a stream: another process holds the identity, or may still hold its lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IdentityInUse {
    pub(crate) addr: String,
}

/// The process that holds one peer's identity, and its stream.
#[derive(Clone, Debug)]
pub(crate) struct IdentityHolder {
    process: Process,
    /// The time of the holder's last accepted frame.
    last_frame_at: Mono,
    /// The number of the newest stream. Frames of older streams are refused.
    stream: u64,
    is_open: bool,
    /// The time at which another process was first refused since `last_frame_at`.
    challenged: Option<Mono>,
}

impl IdentityHolder {
    /// Assumes that a process at the configured address was active until this node `started`.
    pub(crate) const fn assumed(disk: DiskId, addr: String, started: Mono) -> Self {
        Self {
            process: Process {
                disk,
                incarnation: Incarnation::ZERO,
                addr,
            },
            last_frame_at: started,
            stream: 0,
            is_open: false,
            challenged: None,
        }
    }

    /// Admits a stream of `process`, whose disk is the registered one, and returns its number.
    pub(crate) fn open(&mut self, now: Mono, process: Process) -> Result<u64, IdentityInUse> {
        if !self.admits(now, &process) {
            self.challenged.get_or_insert(now);
            return Err(IdentityInUse {
                addr: self.process.addr.clone(),
            });
        }
        *self = Self {
            process,
            last_frame_at: now,
            stream: self.stream + 1,
            is_open: true,
            challenged: None,
        };
        Ok(self.stream)
    }

    fn admits(&self, now: Mono, process: &Process) -> bool {
        let held = &self.process;
        // Another disk is another member (C4), which R3 covers.
        if process == held || process.disk != held.disk {
            return true;
        }
        let is_lease_over = now.since(self.last_frame_at) >= limits::stretched(LEASE_MAX);
        if process.addr == held.addr && process.incarnation > held.incarnation {
            // A restart: two processes cannot listen on one address.
            return !self.is_open || is_lease_over;
        }
        let is_grace_over = |since| now.since(since) >= CHALLENGE_GRACE;
        is_lease_over && self.challenged.is_some_and(is_grace_over)
    }

    /// Records a frame on `stream`. Returns false if the frame must be dropped.
    pub(crate) fn on_frame(&mut self, now: Mono, stream: u64) -> bool {
        if stream == self.stream {
            (self.last_frame_at, self.challenged) = (self.last_frame_at.max(now), None);
        }
        stream == self.stream
    }

    /// Records the end of `stream`. Returns true if it was the newest one.
    pub(crate) const fn close(&mut self, stream: u64) -> bool {
        self.is_open &= stream != self.stream;
        stream == self.stream
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: DiskId = DiskId::new(1);

    fn process(incarnation: u64, addr: &str) -> Process {
        Process {
            disk: DISK,
            incarnation: Incarnation::new(incarnation),
            addr: addr.to_owned(),
        }
    }

    fn at(millis: u64) -> Mono {
        Mono::from_millis(millis)
    }

    fn holder() -> IdentityHolder {
        IdentityHolder::assumed(DISK, "a".to_owned(), at(0))
    }

    #[test]
    fn a_restart_and_a_new_disk_are_admitted_at_once() {
        let mut holder = holder();
        assert_eq!(holder.open(at(0), process(50, "a")), Ok(1));
        assert_eq!(holder.open(at(0), process(50, "a")), Ok(2));
        assert!(!holder.close(1));
        assert!(holder.open(at(0), process(51, "a")).is_err());
        assert!(holder.close(2));
        assert!(holder.open(at(0), process(49, "a")).is_err());
        assert_eq!(holder.open(at(0), process(51, "a")), Ok(3));
        let replaced = Process {
            disk: DiskId::new(2),
            ..process(7, "b")
        };
        assert_eq!(holder.open(at(0), replaced), Ok(4));
    }

    #[test]
    fn a_paused_node_keeps_a_holder_whose_frames_were_queued() {
        let mut holder = holder();
        let stream = holder.open(at(0), process(1, "a")).expect("admitted");
        let refused = holder.open(at(9_000), process(2, "b"));
        assert_eq!(refused.expect_err("refused").addr, "a");
        assert!(holder.on_frame(at(9_001), stream));
        assert!(holder.open(at(9_600), process(2, "b")).is_err());
    }

    /// A holder, and the stream and last accepted frame of three processes at different addresses.
    #[derive(Clone)]
    struct World {
        holder: IdentityHolder,
        now: Mono,
        streams: [Option<u64>; 3],
        last_frame_at: [Option<Mono>; 3],
    }

    impl World {
        fn open(&mut self, index: usize) -> bool {
            let process = [process(5, "a"), process(9, "b"), process(2, "c")][index].clone();
            let admitted = self.holder.open(self.now, process).ok();
            if admitted.is_some() {
                self.streams[index] = admitted;
                self.accept(index);
            }
            admitted.is_some()
        }

        fn accept(&mut self, index: usize) {
            for (other, last_frame_at) in self.last_frame_at.iter().enumerate() {
                let is_over =
                    |last_frame_at| self.now.since(last_frame_at) >= limits::stretched(LEASE_MAX);
                assert!(
                    other == index || last_frame_at.is_none_or(is_over),
                    "C6: process {index} is accepted within a lease of process {other}"
                );
            }
            self.last_frame_at[index] = Some(self.now);
        }

        fn explore(&self, depth: usize) {
            for index in 0..3 {
                let mut alone = self.clone();
                alone.open(index);
                alone.now = alone.now.plus(limits::stretched(LEASE_MAX));
                assert!(alone.open(index), "the survivor {index} is locked out");
            }
            let Some(depth) = depth.checked_sub(1) else {
                return;
            };
            let then = |step: &dyn Fn(&mut Self)| {
                let mut next = self.clone();
                step(&mut next);
                next.explore(depth);
            };
            for span in [CHALLENGE_GRACE, LEASE_MAX] {
                then(&|world| world.now = world.now.plus(span));
            }
            for index in 0..3 {
                then(&|world| _ = world.open(index));
                let Some(stream) = self.streams[index] else {
                    continue;
                };
                then(&|world| {
                    if world.holder.on_frame(world.now, stream) {
                        world.accept(index);
                    }
                });
                then(&|world| {
                    world.holder.close(stream);
                    world.streams[index] = None;
                });
            }
        }
    }

    #[test]
    fn two_processes_are_never_accepted_within_a_lease_and_a_survivor_is_admitted() {
        let world = World {
            holder: holder(),
            now: at(0),
            streams: [None; 3],
            // Before this node started, it accepted frames from the configured address.
            last_frame_at: [Some(at(0)), None, None],
        };
        world.explore(7);
    }
}
