#![allow(clippy::disallowed_methods, reason = "requests need a deadline")]

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::{CallId, CallResponse};
use catena_proto::conversion::frames::{CallBodyRef, Calls, Route, put_response};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{ClusterId, Epoch, ShardId};
use catena_proto::op::Outcome;
use futures::FutureExt;
use tokio::time::Instant;

use super::*;
use crate::connector::Dialer;
use crate::pipe::{Call, Request};
use crate::plan::retry::AttemptError;
use crate::{Connector, Options};

#[derive(Default)]
struct State {
    received: Vec<CallId>,
    is_slow: bool,
    is_disk_busy: bool,
    is_revoked: bool,
    waker: Option<Waker>,
}

struct FakeNode(Arc<Mutex<State>>);

impl LocalPipe for FakeNode {
    fn is_disk_busy(&self) -> bool {
        self.0.lock().is_disk_busy
    }

    fn poll_response(
        &mut self,
        requests: &mut dyn FnMut(&mut Context<'_>) -> Poll<Option<Bytes>>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame, Refusal>>> {
        let mut state = self.0.lock();
        state.waker = Some(context.waker().clone());
        if state.is_revoked {
            return Poll::Ready(Some(Err(Refusal::new(Reason::Unauthenticated, "revoked"))));
        }
        while let Poll::Ready(Some(frame)) = requests(context) {
            let (_, calls) = Calls::of(&frame).expect("a valid frame");
            state
                .received
                .extend(calls.map(|call| call.expect("a valid call").0));
        }
        if state.is_slow || state.received.is_empty() {
            return Poll::Pending;
        }
        let (mut frame, response) = (Frame::default(), Outcome::SessionClosed);
        let response = CallResponse::Outcome(response);
        for id in state.received.drain(..) {
            put_response(&mut frame, id, &response);
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn get_directly(
        &mut self,
        _: Route,
        keys: &[&Bytes],
        on_response: &mut dyn FnMut(usize, CallResponse),
        _: &mut Context<'_>,
    ) -> Result<(), Refusal> {
        if std::mem::take(&mut self.0.lock().is_revoked) {
            return Err(Refusal::new(Reason::Unauthenticated, "revoked"));
        }
        for index in 0..keys.len() {
            on_response(index, CallResponse::Outcome(Outcome::SessionClosed));
        }
        Ok(())
    }
}

fn setup() -> (Arc<Pipe>, Dial, Arc<Mutex<State>>) {
    let dial = Dial {
        dialer: Dialer::new(&Connector::default(), "node:1").expect("an address"),
        cluster: ClusterId::new(1),
        changed: Arc::default(),
        seed: 0,
        is_local: true,
    };
    let pipe = Arc::new(Pipe::new(&Options::default(), Arc::default()));
    (pipe, dial, Arc::default())
}

fn send(pipe: &Pipe, count: usize) -> Vec<Call<'_>> {
    static KEY: Bytes = Bytes::from_static(b"key");
    let (shard, epoch) = (ShardId::new(1), Epoch::new(1));
    let deadline = Instant::now() + Duration::from_secs(60);
    let request = Request {
        route: Route { shard, epoch },
        body: CallBodyRef::Get(&KEY, None),
        weight: 1,
        late_at: deadline,
        deadline,
    };
    let calls = pipe.send_all(std::iter::repeat_n(request, count));
    calls.into_iter().flatten().collect()
}

#[tokio::test]
async fn a_caller_gets_ready_responses_by_itself_and_later_ones_from_the_task() {
    let (pipe, dial, state) = setup();
    let (task_pipe, node) = (Arc::clone(&pipe), Box::new(FakeNode(Arc::clone(&state))));
    let task = tokio::spawn(async move { run(&task_pipe, &dial, node).await });
    assert!(send(&pipe, 1).remove(0).await.is_ok());

    let ready = send(&pipe, 3).into_iter().map(FutureExt::now_or_never);
    assert_eq!(ready.flatten().flatten().count(), 3);
    assert_eq!(pipe.local_backlog(), 0);

    state.lock().is_slow = true;
    let mut slow = send(&pipe, 2);
    assert_eq!(pipe.local_backlog(), 0);
    state.lock().is_disk_busy = true;
    slow.extend(send(&pipe, 1));
    assert_eq!((pipe.local_backlog(), state.lock().received.len()), (3, 3));
    state.lock().is_slow = false;
    state.lock().waker.take().expect("registered").wake();
    for call in slow {
        assert!(call.await.is_ok());
    }
    assert_eq!(pipe.local_backlog(), 0);

    task.abort();
    assert!(task.await.is_err());
    assert_eq!(Arc::strong_count(&state), 1, "the node's end is closed");
}

#[tokio::test]
async fn an_end_that_a_caller_finds_reaches_the_task_and_tells_sent_from_unsent() {
    let (pipe, dial, state) = setup();
    let mut task = pin!(run(&pipe, &dial, Box::new(FakeNode(Arc::clone(&state)))));
    assert!(task.as_mut().now_or_never().is_none());
    state.lock().is_slow = true;
    let sent = send(&pipe, 1).remove(0);
    state.lock().is_revoked = true;
    let unsent = send(&pipe, 1).remove(0);
    // The handler is not polled again after its end.
    state.lock().is_revoked = false;
    let end = task.now_or_never();
    let is_revoked = |reason: &str| reason.contains("revoked");
    assert!(
        matches!(&end, Some(ConnectionEnd::Disconnected(reason)) if is_revoked(reason)),
        "{end:?}"
    );
    pipe.disconnect(&"lost".into(), &"not sent".into());
    assert!(matches!(sent.await, Err(AttemptError::Lost(_))));
    assert!(matches!(unsent.await, Err(AttemptError::NotSent(_))));
}

#[tokio::test]
async fn an_end_that_a_direct_get_finds_closes_the_pipe() {
    let (pipe, dial, state) = setup();
    let mut task = pin!(run(&pipe, &dial, Box::new(FakeNode(Arc::clone(&state)))));
    assert!(task.as_mut().now_or_never().is_none());
    let served = || {
        let (shard, epoch, mut count) = (ShardId::new(1), Epoch::new(1), 0);
        let key = Bytes::from_static(b"key");
        pipe.get_directly(Route { shard, epoch }, &[&key; 2], &mut |_, _| count += 1);
        count
    };
    assert_eq!((served(), pipe.submitted()), (2, 2));
    // The node reports this once.
    state.lock().is_revoked = true;
    assert_eq!([served(), served()], [0, 0]);
    assert!(task.now_or_never().is_some());
}
