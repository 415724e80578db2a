//! The window in front of a simulated log, in steps of a millisecond.

use std::collections::VecDeque;

use bytes::Bytes;
use catena_proto::op::{Command, WriteOp};
use catena_shares::FairBudget;

use super::*;
use crate::replica::{ReplyTo, Request};

const SHARD: ShardId = ShardId::new(1);
/// A shard that never commits.
const STUCK: ShardId = ShardId::new(2);
const COST_PER_MS: usize = 100_000;
const PENDING_BYTES: usize = 64 << 20;
const RUN_MS: u64 = 6000;
const LARGE: usize = 1_000_000;

/// A client that keeps `writers` writes in flight.
struct Client {
    shard: ShardId,
    demand: Demand,
    value: Bytes,
    writers: usize,
    sent_ms: Vec<u64>,
    latencies_ms: Vec<u64>,
    refusals: usize,
}

fn client(shard: ShardId, demand: Demand, writers: usize, bytes: usize) -> Client {
    let value = Bytes::from(vec![0; bytes]);
    Client {
        shard,
        demand,
        value,
        writers,
        sent_ms: Vec::new(),
        latencies_ms: Vec::new(),
        refusals: 0,
    }
}

impl Client {
    fn next_write(&mut self, connection: u64, now_ms: u64) -> Option<Submission> {
        let is_due = self.demand != Demand::Light || now_ms.is_multiple_of(20);
        if !is_due || self.sent_ms.len() >= self.latencies_ms.len() + self.writers {
            return None;
        }
        let (request, value) = (self.sent_ms.len() as u64, self.value.clone());
        self.sent_ms.push(now_ms);
        Some(Submission::from(Request {
            reply_to: ReplyTo {
                connection,
                request,
            },
            id: None,
            command: Command::Write {
                key: "k".into(),
                op: WriteOp::Put { value },
            },
            prior: None,
            deadline: Mono::from_millis(now_ms + RUN_MS * if self.shard == STUCK { 1 } else { 2 }),
        }))
    }

    /// Returns the part of the log's bandwidth that the client has had, in percent.
    fn percent(&self) -> usize {
        100 * self.latencies_ms.len() * (self.value.len() + REQUEST_COST)
            / (COST_PER_MS * RUN_MS as usize)
    }

    fn median_ms(mut self) -> u64 {
        self.latencies_ms.sort_unstable();
        self.latencies_ms[self.latencies_ms.len() / 2]
    }
}

/// Runs clients against a log whose writes commit `delay_ms` after they have been written.
fn run<const N: usize>(delay_ms: u64, mut clients: [Client; N]) -> [Client; N] {
    let (mut window, budget) = (WriteWindow::default(), FairBudget::new(0));
    window.set_limits(PENDING_BYTES, 256 << 20);
    let is_contended = clients.iter().any(|client| client.demand == Demand::Heavy);
    let mut backlogs = BTreeMap::<ShardId, Backlog>::new();
    let (mut log, mut written) = (VecDeque::<(u64, Submission)>::new(), 0);
    for now_ms in 0..RUN_MS {
        let (now, mut batch, mut replies) = (Mono::from_millis(now_ms), Vec::new(), Vec::new());
        while let Some((_, write)) = log.pop_front_if(|(at_ms, _)| *at_ms <= now_ms) {
            let (backlog, to) = (backlogs.entry(SHARD).or_default(), write.request.reply_to);
            (backlog.commit, backlog.bytes) =
                (backlog.commit.next(), backlog.bytes - write.bytes());
            let client = &mut clients[to.connection as usize];
            assert_eq!(to.request as usize, client.latencies_ms.len(), "in order");
            client
                .latencies_ms
                .push(now_ms - client.sent_ms[to.request as usize]);
        }
        for (connection, client) in (0..).zip(&mut clients) {
            while let Some(write) = client.next_write(connection, now_ms) {
                let writes = Writes {
                    share: budget.charge(Party::anonymous(connection), write.bytes()),
                    requests: vec![(client.shard, write)],
                    demand: Some(client.demand),
                };
                batch.extend(window.admit(now, writes));
            }
        }
        let judged = |backlog: &Backlog| Backlog {
            is_crowded: backlog.bytes > PENDING_BYTES / 2,
            ..*backlog
        };
        window.observe(
            now,
            || is_contended,
            |shard| backlogs.get(&shard).map(judged),
        );
        batch.extend(window.release(now, &mut replies));
        for reply in replies {
            clients[reply.to.connection as usize].refusals += 1;
        }
        let mut logged = BTreeMap::new();
        for (shard, write) in batch {
            let backlog = backlogs.entry(shard).or_default();
            (backlog.last, backlog.bytes) = (backlog.last.next(), backlog.bytes + write.bytes());
            assert!(
                backlog.bytes <= PENDING_BYTES,
                "the replica would refuse everybody"
            );
            logged.insert(shard, judged(backlog));
            if shard != STUCK {
                written = written.max(now_ms as usize * COST_PER_MS) + write.bytes() + REQUEST_COST;
                log.push_back(((written / COST_PER_MS) as u64 + delay_ms, write));
            }
        }
        window.on_batch(now, logged);
    }
    clients
}

#[test]
fn a_lone_client_fills_the_log_at_any_distance() {
    for delay_ms in [1, 30, 200] {
        let [lone] = run(delay_ms, [client(SHARD, Demand::Ordinary, 256, LARGE)]);
        assert!(lone.percent() >= 93, "{}% at {delay_ms} ms", lone.percent());
    }
}

#[test]
fn a_light_client_keeps_its_latency_and_a_flood_a_part_of_the_log() {
    for (delay_ms, writers, bytes) in [(1, 128, LARGE), (10, 128, LARGE), (2, 4096, 4000)] {
        let flood = client(SHARD, Demand::Heavy, writers, bytes);
        let [light, flood] = run(delay_ms, [client(SHARD, Demand::Light, 1, 10), flood]);
        let (median_ms, percent) = (light.median_ms(), flood.percent());
        assert!(
            median_ms <= 5 * delay_ms && percent >= 30,
            "{median_ms} ms and {percent}% at {delay_ms} ms"
        );
    }
}

#[test]
fn heavy_clients_get_equal_parts_whatever_they_have_in_flight() {
    let heavy = |writers, bytes| client(SHARD, Demand::Heavy, writers, bytes);
    let [many, few] = run(1, [heavy(1000, 50_000), heavy(100, 10_000)]);
    assert!(few.percent() > 30 && many.percent().abs_diff(few.percent()) <= 2);
}

#[test]
fn a_stuck_shard_leaves_the_window_to_others_and_refuses_what_waits_for_it() {
    for demand in [Demand::Ordinary, Demand::Heavy] {
        let other = || client(SHARD, demand, 256, 50_000);
        let [alone] = run(1, [other()]);
        let [stuck, beside] = run(1, [client(STUCK, demand, 256, LARGE), other()]);
        assert!(
            beside.percent() + 10 >= alone.percent(),
            "{}%",
            beside.percent()
        );
        assert!(
            stuck.refusals >= 256 - PENDING_BYTES / 2 / LARGE,
            "{}",
            stuck.refusals
        );
    }
}

#[test]
fn a_heavy_client_with_a_low_rate_is_not_delayed_on_a_slow_disk() {
    let [heavy] = run(600, [client(SHARD, Demand::Heavy, 400, 100)]);
    assert!(heavy.median_ms() < 650);
}

#[test]
fn a_waiting_write_leaves_at_its_own_time_at_the_limit_or_at_a_stop() {
    let (mut window, budget) = (WriteWindow::default(), FairBudget::new(0));
    let backlog = Backlog {
        is_crowded: true,
        ..Backlog::default()
    };
    window.on_batch(Mono::ZERO, [(SHARD, backlog)]);
    let (mut heavy, mut replies) = (client(SHARD, Demand::Heavy, 4, 1), Vec::new());
    for (now_ms, deadline_ms, refused) in [
        (0, 600_000, 0),
        (0, 1000, 0),
        (1000, 600_000, 1),
        (5000, 600_000, 2),
    ] {
        let (now, mut write) = (
            Mono::from_millis(now_ms),
            heavy.next_write(0, now_ms).unwrap(),
        );
        write.request.deadline = Mono::from_millis(deadline_ms);
        let writes = Writes {
            share: budget.charge(Party::default(), write.bytes()),
            requests: vec![(SHARD, write)],
            demand: Some(Demand::Heavy),
        };
        assert!(window.release(now, &mut replies).is_empty());
        assert!(window.admit(now, writes).is_empty());
        assert_eq!(replies.len(), refused);
    }
    let taken = window.take_waiting().into_iter();
    assert!(
        taken
            .map(|(_, write)| write.request.reply_to.request)
            .eq([2, 3])
    );
    assert!(window.is_empty() && budget.used() == 0);
}
