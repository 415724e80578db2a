//! Delays packets in user space.
//!
//! Not every kernel has `netem`. Instead, the nftables table marks the packets to delay, and they
//! are routed into a TUN interface. The harness reads them there, holds them, and writes them back
//! for the kernel to deliver.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: holds packets until they are due"
)]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::rng::Rng;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_tun::Tun;

use super::{Delay, TestbedError, hosts};

/// The name of the relay's TUN interface.
pub(super) const INTERFACE: &str = "late";
/// The firewall mark of packets to delay.
pub(super) const MARK: u32 = 77;
/// Maximum packet size: the MTU of this interface and of the hosts' veth pairs.
const PACKET_BYTES_MAX: usize = 1500;
/// Maximum number of queued packets, about 100 MB. Further ones are dropped, as by a router.
const PACKETS_MAX: usize = 64 << 10;

/// The source and destination of a packet.
type Flow = (Ipv4Addr, Ipv4Addr);

/// The task that delays packets.
#[derive(Debug)]
pub(super) struct Relay {
    delays: Arc<Mutex<BTreeMap<Flow, Delay>>>,
    task: JoinHandle<()>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Relay {
    pub(super) async fn start() -> Result<Self, TestbedError> {
        let built = Tun::builder().name(INTERFACE).up().build();
        let tun = built
            .map_err(std::io::Error::other)
            .and_then(|mut queues| queues.pop().ok_or_else(|| std::io::ErrorKind::Other.into()))
            .map_err(TestbedError::system("creating a TUN interface"))?;
        hosts::route_to_relay().await?;
        let delays = Arc::<Mutex<BTreeMap<Flow, Delay>>>::default();
        let task = tokio::spawn(run_relay(tun, delays.clone()));
        Ok(Self { delays, task })
    }

    /// Sets the delays for new packets. Queued packets keep their due times.
    pub(super) fn set(&self, delays: BTreeMap<Flow, Delay>) {
        *self.delays.lock() = delays;
    }
}

async fn run_relay(tun: Tun, delays: Arc<Mutex<BTreeMap<Flow, Delay>>>) {
    let mut queue = DelayQueue::default();
    let mut packet = [0; PACKET_BYTES_MAX];
    loop {
        let due = queue.due();
        let wait = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            read = tun.recv(&mut packet) => {
                // The interface disappears with the testbed.
                let Ok(length) = read else { return };
                let packet = &packet[..length];
                let Some(flow) = flow(packet) else { continue };
                let delay = delays.lock().get(&flow).copied();
                queue.push(Instant::now(), flow, delay, packet);
            }
            () = wait => {}
        }
        while let Some(packet) = queue.pop_due(Instant::now()) {
            // A failed send counts as packet loss.
            let _ = tun.send(&packet).await;
        }
    }
}

/// Parses the source and destination from an IPv4 header.
fn flow(packet: &[u8]) -> Option<Flow> {
    let address = |at: usize| {
        let bytes: [u8; 4] = packet.get(at..at + 4)?.try_into().ok()?;
        Some(Ipv4Addr::from(bytes))
    };
    (packet.first()? >> 4 == 4).then_some(())?;
    Some((address(12)?, address(16)?))
}

/// Packets ordered by due time.
#[derive(Debug)]
struct DelayQueue {
    heap: BinaryHeap<Reverse<(Instant, u64, Vec<u8>)>>,
    /// The due time of each link's last packet. Later packets never overtake it.
    last: BTreeMap<Flow, Instant>,
    count: u64,
    rng: Rng,
}

impl Default for DelayQueue {
    fn default() -> Self {
        Self {
            heap: BinaryHeap::new(),
            last: BTreeMap::new(),
            count: 0,
            rng: Rng::new(0),
        }
    }
}

impl DelayQueue {
    /// Queues a packet. If its delay has ended meanwhile, it still follows the link's earlier
    /// packets.
    fn push(&mut self, now: Instant, flow: Flow, delay: Option<Delay>, packet: &[u8]) {
        if self.heap.len() >= PACKETS_MAX {
            return;
        }
        let late = delay.map_or(Duration::ZERO, |delay| {
            let jitter = u64::try_from(delay.jitter.as_micros()).unwrap_or(u64::MAX);
            delay.by + Duration::from_micros(self.rng.below(jitter.saturating_add(1)))
        });
        let last = self.last.entry(flow).or_insert(now);
        *last = (*last).max(now + late);
        self.count += 1;
        self.heap
            .push(Reverse((*last, self.count, packet.to_vec())));
    }

    fn due(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse((due, ..))| *due)
    }

    fn pop_due(&mut self, now: Instant) -> Option<Vec<u8>> {
        if self.due()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse((_, _, packet))| packet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_of_one_link_are_delayed_and_stay_in_order() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let delay = Some(Delay {
            by: ms(50),
            jitter: ms(30),
        });
        let one = (Ipv4Addr::new(1, 0, 0, 1), Ipv4Addr::new(1, 0, 0, 2));
        let back = (one.1, one.0);
        let mut queue = DelayQueue::default();
        for n in 0..100 {
            queue.push(start + ms(n.into()), one, delay, &[n]);
        }
        queue.push(start, back, None, &[200]);
        assert_eq!(queue.pop_due(start), Some(vec![200]));
        assert_eq!(queue.pop_due(start + ms(49)), None);
        let mut seen = Vec::new();
        while let Some(due) = queue.due() {
            let packet = queue.pop_due(due).expect("it is due");
            let sent = start + ms(packet[0].into());
            assert!(due >= sent + ms(50), "{packet:?}");
            seen.extend(packet);
        }
        assert_eq!(seen, (0..100).collect::<Vec<u8>>());
    }

    #[test]
    fn only_ipv4_packets_have_a_flow() {
        let mut packet = [0; 20];
        assert_eq!(flow(&packet), None);
        packet[0] = 0x45;
        packet[12..20].copy_from_slice(&[1, 2, 3, 4, 5, 6, 7, 8]);
        let expected = (Ipv4Addr::new(1, 2, 3, 4), Ipv4Addr::new(5, 6, 7, 8));
        assert_eq!(flow(&packet), Some(expected));
        assert_eq!(flow(&packet[..19]), None);
        assert_eq!(flow(&[]), None);
    }
}
