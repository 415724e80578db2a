//! The memory of requests and responses. A call reserves what it needs before it reads a value.
//!
//! A client that stops reading could keep its share for ever, and a connection offers no way to take
//! bytes back. So a large response stays here, and leaves one frame at a time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::error::{Error, Result};
use crate::limits::{
    FRAME_BYTES, RESPONSE_BYTES_MAX, STALL_MAX, STREAM_WINDOW_BYTES, WAIT_TIMEOUT,
};

/// An amount of memory that all calls share.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes_max: usize,
    free: Arc<Semaphore>,
    /// The bytes that connections may buffer for requests that wait for `free`.
    unread: Semaphore,
    unsent: Mutex<Unsent>,
}

/// The large responses that are being sent, each with the time of its last frame.
#[derive(Debug, Default)]
struct Unsent {
    chunks: BTreeMap<u64, (Chunk, Instant)>,
    last_id: u64,
}

/// One call's share of a budget, which is returned on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<Budget>,
    bytes: usize,
    /// True if the bytes will be converted to JSON.
    is_json: bool,
    /// True if it waits for memory without a time limit.
    is_patient: bool,
    permit: Option<OwnedSemaphorePermit>,
}

/// A part of a response, with the charge for it.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) bytes: Bytes,
    pub(crate) charge: Charge,
}

/// A chunk that is being sent.
#[derive(Debug)]
pub(crate) struct Sending {
    budget: Arc<Budget>,
    id: u64,
}

/// The error of a response that was dropped because its client did not read it.
#[derive(Debug, thiserror::Error)]
#[error("the client has not read its response, whose memory was needed")]
pub(crate) struct Evicted;

/// Returns the memory for the JSON of a response. Base64 adds a third, and the names of the fields
/// fit into what each key is charged beside its bytes.
pub(crate) const fn json_bytes(bytes: usize) -> usize {
    bytes + bytes / 2
}

impl Budget {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            free: Arc::new(Semaphore::new(bytes_max)),
            unread: Semaphore::new(bytes_max),
            unsent: Mutex::default(),
        })
    }

    pub(crate) fn charge(self: &Arc<Self>) -> Charge {
        Charge {
            budget: Arc::clone(self),
            bytes: 0,
            is_json: false,
            is_patient: false,
            permit: None,
        }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.bytes_max - self.free.available_permits()
    }

    async fn acquire(&self, bytes: usize, is_patient: bool) -> Result<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes).map_err(|_| Error::TooManyRequests)?;
        // One future for all rounds, which keeps its place in the queue.
        let mut acquiring = pin!(Arc::clone(&self.free).acquire_many_owned(bytes));
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while is_patient || Instant::now() < deadline {
            if let Ok(Ok(permit)) = timeout(STALL_MAX / 8, &mut acquiring).await {
                return Ok(permit);
            }
            let chunks = &mut self.unsent.lock().chunks;
            chunks.retain(|_, (_, read_at)| read_at.elapsed() < STALL_MAX);
        }
        Err(Error::TooManyRequests)
    }
}

impl Charge {
    /// Reserves more memory, and waits for it if needed. The first frame is free.
    pub(crate) async fn add(&mut self, bytes: usize) -> Result<()> {
        let total = self.bytes.saturating_add(bytes);
        if total > RESPONSE_BYTES_MAX {
            return Err(Error::ResponseTooLarge(RESPONSE_BYTES_MAX));
        }
        let needed = if self.is_json {
            json_bytes(total)
        } else {
            total
        };
        let held = self
            .permit
            .as_ref()
            .map_or(0, OwnedSemaphorePermit::num_permits);
        if needed > FRAME_BYTES && needed > held {
            let more = Box::pin(self.budget.acquire(needed - held, self.is_patient)).await?;
            match &mut self.permit {
                Some(permit) => permit.merge(more),
                None => self.permit = Some(more),
            }
        }
        self.bytes = total;
        Ok(())
    }

    /// Reserves the memory of a request that has not been read. Its first bytes meanwhile take up
    /// its connection's window, so only as many requests may wait as leave that open.
    pub(crate) async fn add_unread(&mut self, bytes: usize) -> Result<()> {
        if bytes <= FRAME_BYTES {
            return self.add(bytes).await;
        }
        let budget = Arc::clone(&self.budget);
        let buffered = u32::try_from(bytes)
            .map_or(STREAM_WINDOW_BYTES, |bytes| bytes.min(STREAM_WINDOW_BYTES));
        let waiting = budget.unread.try_acquire_many(buffered);
        let _waiting = waiting.map_err(|_| Error::TooManyRequests)?;
        self.add(bytes).await
    }

    /// Makes room for the text of a response that will be converted.
    pub(crate) const fn for_json(mut self) -> Self {
        self.is_json = true;
        self
    }

    /// Removes the time limit, for a response that has begun. It must reserve all its memory in one
    /// step, or two such charges could wait for each other.
    pub(crate) const fn patient(mut self) -> Self {
        self.is_patient = true;
        self
    }

    pub(crate) fn holding(self, bytes: impl Into<Bytes>) -> Chunk {
        Chunk {
            bytes: bytes.into(),
            charge: self,
        }
    }
}

impl Chunk {
    /// Leaves the chunk with its budget, from which [`Sending`] takes it frame by frame.
    pub(crate) fn send(mut self) -> Sending {
        // The memory for building it is free again, however slowly it is read.
        if let Some(permit) = &mut self.charge.permit {
            drop(permit.split(permit.num_permits().saturating_sub(self.bytes.len())));
        }
        let budget = Arc::clone(&self.charge.budget);
        let id = {
            let mut unsent = budget.unsent.lock();
            unsent.last_id += 1;
            let id = unsent.last_id;
            unsent.chunks.insert(id, (self, Instant::now()));
            id
        };
        Sending { budget, id }
    }
}

impl Sending {
    /// Returns a copy of the next frame, or `None` at the end.
    pub(crate) fn next_frame(&self) -> Result<Option<Bytes>, Evicted> {
        let frame = {
            let mut unsent = self.budget.unsent.lock();
            let (chunk, read_at) = unsent.chunks.get_mut(&self.id).ok_or(Evicted)?;
            *read_at = Instant::now();
            let frame = chunk.bytes.slice(..chunk.bytes.len().min(FRAME_BYTES));
            chunk.bytes.advance(frame.len());
            frame
        };
        Ok((!frame.is_empty()).then(|| Bytes::copy_from_slice(&frame)))
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        let _chunk = self.budget.unsent.lock().chunks.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    async fn sending(budget: &Arc<Budget>) -> Sending {
        let mut charge = budget.charge();
        charge.add(MIB).await.expect("room");
        charge.holding(vec![7; MIB]).send()
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_response_makes_room_and_one_that_is_read_stays() {
        let budget = Budget::new(2 * MIB);
        let stalled = sending(&budget).await;
        let slow = sending(&budget).await;
        let reading = async {
            let mut bytes = 0;
            while let Some(frame) = slow.next_frame().expect("kept") {
                bytes += frame.len();
                tokio::time::sleep(STALL_MAX / 2).await;
            }
            bytes
        };
        let (bytes, _third) = tokio::join!(reading, sending(&budget));
        assert_eq!(bytes, MIB);
        assert!(stalled.next_frame().is_err());
        drop(slow);
        assert_eq!(budget.used_bytes(), MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn a_patient_charge_outlasts_any_number_of_stalled_responses() {
        let budget = Budget::new(2 * MIB);
        let stall = async |_| {
            let mut charge = budget.charge().patient();
            charge.add(2 * MIB).await.expect("room");
            charge.holding(vec![7; MIB]).send()
        };
        let _stalled = futures::future::join_all((0..10).map(stall)).await;
        assert_eq!(budget.used_bytes(), MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn small_calls_pass_a_full_budget_and_large_ones_are_refused() {
        let budget = Budget::new(MIB);
        let mut all = budget.charge();
        all.add(MIB).await.expect("room");
        let mut charge = budget.charge();
        assert_eq!(charge.add(FRAME_BYTES).await, Ok(()));
        assert_eq!(charge.add(1).await, Err(Error::TooManyRequests));
        let too_large = Error::ResponseTooLarge(RESPONSE_BYTES_MAX);
        assert_eq!(charge.add(RESPONSE_BYTES_MAX).await, Err(too_large));
    }
}
