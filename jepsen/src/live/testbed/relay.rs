//! Packets that come late.
//!
//! Not every kernel has `netem`. So packets that shall be late are marked by the table, and their route leads into a
//! TUN interface, at whose other end we are: we hold them and write them back, and the kernel takes them on their way.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: holds packets until their time has come"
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

/// The relay's interface.
pub(super) const INTERFACE: &str = "late";
/// The mark of packets that go through it.
pub(super) const MARK: u32 = 77;
/// Largest packet: the interface's MTU, which is that of the hosts' cables.
const PACKET_BYTES_MAX: usize = 1500;
/// Most packets that are held; more are lost, as in a queue of the network. 100 MB.
const PACKETS_MAX: usize = 64 << 10;

/// Sender and receiver of a packet.
type Ends = (Ipv4Addr, Ipv4Addr);

/// A task that holds packets.
#[derive(Debug)]
pub(super) struct Relay {
    delays: Arc<Mutex<BTreeMap<Ends, Delay>>>,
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
            .map_err(TestbedError::system("making a TUN interface"))?;
        hosts::route_to_relay().await?;
        let delays = Arc::<Mutex<BTreeMap<Ends, Delay>>>::default();
        let task = tokio::spawn(carry(tun, delays.clone()));
        Ok(Self { delays, task })
    }

    /// How late packets are from now on. Those that are held already keep their time.
    pub(super) fn set(&self, delays: BTreeMap<Ends, Delay>) {
        *self.delays.lock() = delays;
    }
}

async fn carry(tun: Tun, delays: Arc<Mutex<BTreeMap<Ends, Delay>>>) {
    let mut held = Held::default();
    let mut packet = [0; PACKET_BYTES_MAX];
    loop {
        let due = held.due();
        let wait = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            read = tun.recv(&mut packet) => {
                // The interface is gone when the lab is.
                let Ok(length) = read else { return };
                let packet = &packet[..length];
                let Some(ends) = ends(packet) else { continue };
                let delay = delays.lock().get(&ends).copied();
                held.hold(Instant::now(), ends, delay, packet);
            }
            () = wait => {}
        }
        while let Some(packet) = held.take(Instant::now()) {
            // A packet that the kernel does not take is a packet lost.
            let _ = tun.send(&packet).await;
        }
    }
}

/// Sender and receiver, from an IPv4 header.
fn ends(packet: &[u8]) -> Option<Ends> {
    let address = |at: usize| {
        let bytes: [u8; 4] = packet.get(at..at + 4)?.try_into().ok()?;
        Some(Ipv4Addr::from(bytes))
    };
    (packet.first()? >> 4 == 4).then_some(())?;
    Some((address(12)?, address(16)?))
}

/// Packets, each with the time at which it goes on.
#[derive(Debug)]
struct Held {
    heap: BinaryHeap<Reverse<(Instant, u64, Vec<u8>)>>,
    /// When the last packet of each link goes on: none overtakes it.
    last: BTreeMap<Ends, Instant>,
    count: u64,
    rng: Rng,
}

impl Default for Held {
    fn default() -> Self {
        Self {
            heap: BinaryHeap::new(),
            last: BTreeMap::new(),
            count: 0,
            rng: Rng::new(0),
        }
    }
}

impl Held {
    /// Takes a packet. Without a delay, which ended meanwhile, it goes on behind those before it.
    fn hold(&mut self, now: Instant, ends: Ends, delay: Option<Delay>, packet: &[u8]) {
        if self.heap.len() >= PACKETS_MAX {
            return;
        }
        let late = delay.map_or(Duration::ZERO, |delay| {
            let jitter = u64::try_from(delay.jitter.as_micros()).unwrap_or(u64::MAX);
            delay.by + Duration::from_micros(self.rng.below(jitter.saturating_add(1)))
        });
        let last = self.last.entry(ends).or_insert(now);
        *last = (*last).max(now + late);
        self.count += 1;
        self.heap
            .push(Reverse((*last, self.count, packet.to_vec())));
    }

    fn due(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse((due, ..))| *due)
    }

    fn take(&mut self, now: Instant) -> Option<Vec<u8>> {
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
    fn packets_of_one_link_stay_in_order_and_are_late_by_what_was_asked() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let delay = Some(Delay {
            by: ms(50),
            jitter: ms(30),
        });
        let one = (Ipv4Addr::new(1, 0, 0, 1), Ipv4Addr::new(1, 0, 0, 2));
        let back = (one.1, one.0);
        let mut held = Held::default();
        for n in 0..100 {
            held.hold(start + ms(n.into()), one, delay, &[n]);
        }
        held.hold(start, back, None, &[200]);
        assert_eq!(held.take(start), Some(vec![200]));
        assert_eq!(held.take(start + ms(49)), None);
        let mut seen = Vec::new();
        while let Some(due) = held.due() {
            let packet = held.take(due).expect("it is due");
            let sent = start + ms(packet[0].into());
            assert!(due >= sent + ms(50), "{packet:?}");
            seen.extend(packet);
        }
        assert_eq!(seen, (0..100).collect::<Vec<u8>>());
    }

    #[test]
    fn only_ipv4_has_ends() {
        let mut packet = [0; 20];
        assert_eq!(ends(&packet), None);
        packet[0] = 0x45;
        packet[12..20].copy_from_slice(&[1, 2, 3, 4, 5, 6, 7, 8]);
        let expected = (Ipv4Addr::new(1, 2, 3, 4), Ipv4Addr::new(5, 6, 7, 8));
        assert_eq!(ends(&packet), Some(expected));
        assert_eq!(ends(&packet[..19]), None);
        assert_eq!(ends(&[]), None);
    }
}
