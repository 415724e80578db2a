//! The node's budget for the memory of large responses that clients have not read yet.
//!
//! A charge travels with the bytes that it pays for, and ends when HTTP/2 drops them. While the
//! budget is used up, large gets are refused, scans and large watch messages wait, and pipes read no
//! further ahead than one frame. Small responses are exempt, so they never wait for a slow reader.
//! The limits on calls bound them.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::limits::PIPE_RESPONSES_BYTES_MAX;
use http_body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Response, Status};

/// The size up to which a response is exempt.
const EXEMPT_BYTES: usize = 32 << 10;
/// The smallest budget. It holds several of the largest responses.
const BYTES_MIN: usize = 64 << 20;
/// The longest wait for room while no response is read. Clients give up on a silent stream after
/// four seconds.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// The retry delay of a refusal. Clients that read at all take a large response within it.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The memory of unread responses.
#[derive(Debug)]
pub(crate) struct ResponseBudget {
    bytes_max: usize,
    used: AtomicUsize,
    freed: Notify,
    /// Gives room to waiting responses in the order of their arrival.
    turn: tokio::sync::Mutex<()>,
    /// The values that several responses share, by address and length.
    shared: Mutex<BTreeMap<(usize, usize), Weak<SharedValue>>>,
}

/// A part of the budget, which is returned on drop.
#[derive(Debug, Default)]
pub(super) struct Charge(Option<(Arc<ResponseBudget>, usize)>);

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some((budget, bytes)) = &self.0 {
            budget.used.fetch_sub(*bytes, Ordering::SeqCst);
            budget.freed.notify_waiters();
        }
    }
}

/// Bytes that keep `T` alive.
struct Holding<T>(Bytes, T);

impl<T> AsRef<[u8]> for Holding<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

fn hold(bytes: &mut Bytes, held: impl Send + 'static) {
    *bytes = Bytes::from_owner(Holding(std::mem::take(bytes), held));
}

impl Charge {
    /// Makes the charge last as long as `bytes`.
    pub(super) fn attach(self, bytes: &mut Bytes) {
        if self.0.is_some() {
            hold(bytes, self);
        }
    }
}

/// The charge for one value in any number of responses.
#[derive(Debug)]
struct SharedValue {
    address: (usize, usize),
    charge: Charge,
}

impl Drop for SharedValue {
    fn drop(&mut self) {
        if let Some((budget, _)) = &self.charge.0 {
            let mut shared = budget.shared.lock();
            if shared
                .get(&self.address)
                .is_some_and(|known| known.strong_count() == 0)
            {
                shared.remove(&self.address);
            }
        }
    }
}

impl ResponseBudget {
    /// Creates the budget of a node whose caches have `cache_bytes`.
    pub(crate) fn for_caches(cache_bytes: u64) -> Arc<Self> {
        let share = usize::try_from(cache_bytes / 4).unwrap_or(usize::MAX / 2);
        Arc::new(Self {
            bytes_max: share.max(BYTES_MIN),
            used: AtomicUsize::new(0),
            freed: Notify::new(),
            turn: tokio::sync::Mutex::default(),
            shared: Mutex::default(),
        })
    }

    fn has_room(&self) -> bool {
        self.used.load(Ordering::SeqCst) < self.bytes_max
    }

    /// Returns the bytes of responses that a pipe may queue. The last one may exceed them.
    pub(super) fn pipe_bytes_max(&self) -> usize {
        if self.has_room() {
            PIPE_RESPONSES_BYTES_MAX
        } else {
            EXEMPT_BYTES
        }
    }

    fn refusal(&self) -> Refusal {
        let why = format!(
            "responses that clients have not read hold this node's limit of {} MiB: retry later, \
             or use another node",
            self.bytes_max >> 20
        );
        Refusal::new(Reason::Overloaded, why).retry_after(RETRY_AFTER)
    }

    /// Charges a response that cannot be refused or read again.
    pub(super) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        if bytes <= EXEMPT_BYTES {
            return Charge(None);
        }
        self.take(bytes)
    }

    fn take(self: &Arc<Self>, bytes: usize) -> Charge {
        self.used.fetch_add(bytes, Ordering::SeqCst);
        Charge(Some((Arc::clone(self), bytes)))
    }

    /// Charges a response, unless the budget is used up.
    pub(super) fn try_charge(self: &Arc<Self>, bytes: usize) -> Result<Charge, Refusal> {
        if bytes > EXEMPT_BYTES && !self.has_room() {
            return Err(self.refusal());
        }
        Ok(self.charge(bytes))
    }

    /// Charges a response as soon as there is room.
    pub(super) async fn wait_and_charge(self: &Arc<Self>, bytes: usize) -> Result<Charge, Refusal> {
        if bytes > EXEMPT_BYTES {
            self.wait_for_room().await?;
        }
        Ok(self.charge(bytes))
    }

    /// Charges a value that other responses may share, once for all of them.
    pub(super) async fn share(self: &Arc<Self>, value: &mut Bytes) -> Result<(), Refusal> {
        let address = (value.as_ptr().addr(), value.len());
        let is_charged = self.shared.lock().contains_key(&address);
        if !is_charged && value.len() > EXEMPT_BYTES {
            self.wait_for_room().await?;
        }
        let mut shared = self.shared.lock();
        let known = shared.get(&address).and_then(Weak::upgrade);
        let charged = known.unwrap_or_else(|| {
            let charge = self.take(value.len());
            Arc::new(SharedValue { address, charge })
        });
        shared.insert(address, Arc::downgrade(&charged));
        drop(shared);
        hold(value, charged);
        Ok(())
    }

    /// Waits until the budget is not used up, for as long as clients read other responses.
    pub(super) async fn wait_for_room(&self) -> Result<(), Refusal> {
        let room = async {
            let _turn = self.turn.lock().await;
            loop {
                let freed = self.freed.notified();
                if self.has_room() {
                    return;
                }
                freed.await;
            }
        };
        let stuck = async { while timeout(WAIT_MAX, self.freed.notified()).await.is_ok() {} };
        tokio::select! {
            biased;
            () = room => Ok(()),
            () = stuck => Err(self.refusal()),
        }
    }

    /// Admits a write that returns rows. Their size is unknown until it has been executed, so these
    /// writes may use as much again as the budget.
    pub(super) fn admit_write(&self) -> Result<(), Refusal> {
        if self.used.load(Ordering::SeqCst) / 2 >= self.bytes_max {
            return Err(self.refusal());
        }
        Ok(())
    }

    /// Returns the response to a read, or a refusal if it is large and the budget is used up.
    pub(super) fn respond<T: Message>(self: &Arc<Self>, message: T) -> Result<Response<T>, Status> {
        let charge = self.try_charge(message.encoded_len());
        Ok(charged(
            Response::new(message),
            charge.map_err(|why| why.to_status())?,
        ))
    }
}

/// Adds a charge to a unary response, for [`charge_body`].
pub(super) fn charged<T>(mut response: Response<T>, charge: Charge) -> Response<T> {
    if charge.0.is_some() {
        response.extensions_mut().insert(Arc::new(charge));
    }
    response
}

/// Makes the charge of a unary response last until its data has been sent.
pub(super) fn charge_body(mut response: http::Response<Body>) -> http::Response<Body> {
    match response.extensions_mut().remove::<Arc<Charge>>() {
        Some(charge) => response.map(|body| Body::new(ChargedBody { body, charge })),
        None => response,
    }
}

struct ChargedBody {
    body: Body,
    charge: Arc<Charge>,
}

impl http_body::Body for ChargedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body)
            .poll_frame(context)
            .map_ok(|frame| {
                frame.map_data(|mut data| {
                    hold(&mut data, Arc::clone(&self.charge));
                    data
                })
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_responses_wait_while_unread_ones_hold_the_budget_and_small_ones_do_not() {
        let (budget, mut unread) = (ResponseBudget::for_caches(0), Bytes::from("unread"));
        budget.charge(BYTES_MIN).attach(&mut unread);
        assert!(budget.try_charge(EXEMPT_BYTES).is_ok() && budget.admit_write().is_ok());
        let refusal = budget.wait_and_charge(EXEMPT_BYTES + 1).await;
        assert_eq!(refusal.expect_err("no room").reason, Reason::Overloaded);
        let written = budget.charge(BYTES_MIN);
        assert!(budget.admit_write().is_err());
        let read = async { drop((written, unread)) };
        assert!(tokio::join!(biased; budget.wait_for_room(), read).0.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_waits_for_as_long_as_others_are_read() {
        let budget = ResponseBudget::for_caches(0);
        let unread: Vec<_> = (0..4).map(|_| budget.charge(BYTES_MIN)).collect();
        let read = async {
            for charge in unread {
                tokio::time::sleep(WAIT_MAX / 2).await;
                drop(charge);
            }
        };
        assert!(tokio::join!(biased; budget.wait_for_room(), read).0.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_shared_value_is_charged_once_until_its_last_response_is_sent() {
        let budget = ResponseBudget::for_caches(0);
        let mut values = vec![Bytes::from(vec![0; BYTES_MIN]); 3];
        for value in &mut values {
            budget.share(value).await.expect("charged once");
        }
        while values.pop().is_some() {
            assert_eq!(budget.has_room(), values.is_empty());
        }
        assert!(budget.shared.lock().is_empty());
    }
}
