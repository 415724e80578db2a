//! From a client to a node.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::fields::{Fields, number_bytes, number_key, open_part, part_key, put_number};
use super::{FrameItem, ParseError, unreadable};
use crate::call::{Call, CallBody, CallId, StaleBound};
use crate::codec::{Frame, check_parts};
use crate::ids::{Epoch, ShardId};
use crate::limits::{
    KEY_BYTES_MAX, PIPE_FRAME_BYTES_MAX, PIPE_FRAME_REQUESTS_MAX, REQUEST_PARTS_MAX,
    VALUE_BYTES_MAX,
};
use crate::op::{Command, RequestId, WriteOp};
use crate::wire;

// `PipeRequest`
const REQUESTS: u8 = part_key(2);
const SENT_MS: u8 = number_key(3);
// `Request`
const ID: u8 = number_key(1);
const SHARD: u8 = number_key(2);
const EPOCH: u8 = number_key(3);
const TIMEOUT_MS: u8 = number_key(4);
const SESSION: u8 = part_key(5);
const KEY: u8 = part_key(6);
const GET: u8 = part_key(7);
const PUT: u8 = part_key(8);
// `SessionRef`
const SESSION_FIELDS: [u8; 3] = [number_key(1), number_key(2), number_key(3)];

/// No less than what a call takes beside its body, in a queue or in a frame.
const OVERHEAD_BYTES: usize = 64;

/// What a call asks for, as a [`CallBody`] that its caller keeps for another try.
#[derive(Clone, Copy, Debug)]
pub enum CallBodyRef<'a> {
    /// A key's row; linearizably, unless there is a bound.
    Get(&'a Bytes, Option<&'a StaleBound>),
    /// Something for the head, under a session's request or at most once.
    Command(&'a Command, Option<&'a RequestId>),
}

/// The chain that a client means.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// Its shard.
    pub shard: ShardId,
    /// Its epoch, as the client knows it.
    pub epoch: Epoch,
}

/// Calls that wait for a frame, encoded as far as they are known: a time-out is what is left when the frame leaves.
#[derive(Debug, Default)]
pub struct CallQueue {
    calls: VecDeque<Queued>,
    /// Their bodies, one behind the other, from `start` on.
    bodies: Vec<u8>,
    start: usize,
    bytes: usize,
}

#[derive(Debug)]
struct Queued {
    id: CallId,
    route: Route,
    body_bytes: usize,
    /// A large value, which ends the body and is not copied here.
    value: Option<Bytes>,
}

impl Queued {
    fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    fn weight(&self) -> usize {
        OVERHEAD_BYTES + self.body_bytes + self.value_bytes()
    }

    fn put(self, frame: &mut Frame, timeout_ms: u32, body: &[u8]) {
        let numbers = [
            (ID, self.id.get()),
            (SHARD, self.route.shard.get()),
            (EPOCH, self.route.epoch.get()),
            (TIMEOUT_MS, timeout_ms.into()),
        ];
        let head: usize = numbers.iter().map(|(_, n)| number_bytes(*n)).sum();
        let out = frame.plain();
        open_part(out, REQUESTS, head + body.len() + self.value_bytes());
        for (key, number) in numbers {
            put_number(out, key, number);
        }
        out.extend_from_slice(body);
        if let Some(value) = &self.value {
            frame.put_value(value);
        }
    }
}

impl CallQueue {
    /// How many wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.calls.len()
    }

    /// None waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// What they take in frames, at most.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the newest call. It has to fit a frame.
    pub fn push(&mut self, id: CallId, route: Route, ask: CallBodyRef<'_>) {
        let before = self.bodies.len();
        let value = put_body(&mut self.bodies, ask);
        let queued = Queued {
            id,
            route,
            body_bytes: self.bodies.len() - before,
            value,
        };
        self.bytes += queued.weight();
        self.calls.push_back(queued);
    }

    /// The oldest calls as one frame that is made `sent` after the pipe's opening. Those for which `timeout_ms` has no
    /// time are dropped; `None` if that leaves none at all.
    pub fn pack(
        &mut self,
        sent: Duration,
        mut timeout_ms: impl FnMut(CallId) -> Option<u32>,
    ) -> Option<Frame> {
        const _: () = assert!(PIPE_FRAME_BYTES_MAX / OVERHEAD_BYTES <= PIPE_FRAME_REQUESTS_MAX);
        let plain = self.bodies.len() - self.start + OVERHEAD_BYTES * self.len();
        let mut frame = Frame::with_capacity(plain.min(PIPE_FRAME_BYTES_MAX));
        let mut bytes = 0;
        let fits =
            |bytes, call: &Queued| bytes == 0 || bytes + call.weight() <= PIPE_FRAME_BYTES_MAX;
        while let Some(call) = self.calls.pop_front_if(|call| fits(bytes, call)) {
            let body = &self.bodies[self.start..][..call.body_bytes];
            self.start += body.len();
            self.bytes -= call.weight();
            if let Some(timeout_ms) = timeout_ms(call.id) {
                bytes += call.weight();
                call.put(&mut frame, timeout_ms, body);
            }
        }
        if self.start >= self.bodies.len() / 2 {
            self.bodies.drain(..std::mem::take(&mut self.start));
            self.bodies.shrink_to(PIPE_FRAME_BYTES_MAX);
        }
        (bytes > 0).then(|| {
            let sent_ms = u64::try_from(sent.as_millis()).unwrap_or(u64::MAX);
            put_number(frame.plain(), SENT_MS, sent_ms);
            frame
        })
    }
}

/// Writes a request from its session on, but for a large value at its end, which is returned.
fn put_body(out: &mut Vec<u8>, ask: CallBodyRef<'_>) -> Option<Bytes> {
    match ask {
        CallBodyRef::Get(key, None) => {
            open_part(out, KEY, key.len());
            out.extend_from_slice(key);
            open_part(out, GET, 0);
        }
        CallBodyRef::Command(
            Command::Write {
                key,
                op: WriteOp::Put { value },
            },
            request,
        ) => {
            if let Some(RequestId { session, slot, no }) = request {
                let numbers = [session.get(), slot.get().into(), no.get()];
                open_part(out, SESSION, numbers.map(number_bytes).iter().sum());
                for (key, number) in SESSION_FIELDS.into_iter().zip(numbers) {
                    put_number(out, key, number);
                }
            }
            open_part(out, KEY, key.len());
            out.extend_from_slice(key);
            open_part(out, PUT, value.len());
            if value.len() > Frame::COPIED_BYTES_MAX {
                return Some(value.clone());
            }
            out.extend_from_slice(value);
        }
        _ => put_any_body(out, ask),
    }
    None
}

fn put_any_body(out: &mut Vec<u8>, ask: CallBodyRef<'_>) {
    let body = match ask {
        CallBodyRef::Get(key, stale) => CallBody::Get {
            key: key.clone(),
            stale: stale.copied(),
        },
        CallBodyRef::Command(command, request) => CallBody::Command {
            request: request.copied(),
            command: command.clone(),
        },
    };
    // Zeros are not written.
    let call = Call {
        id: CallId::new(0),
        shard: ShardId::ZERO,
        epoch: None,
        timeout: None,
        body,
    };
    wire::Request::from(call).encode_raw(out);
}

/// The calls of a frame that came. Their keys and values share its memory.
#[derive(Debug)]
pub struct Calls<'a> {
    frame: &'a Bytes,
    requests: std::vec::IntoIter<&'a [u8]>,
}

impl<'a> Calls<'a> {
    /// What a frame says beside its calls, and these.
    ///
    /// # Errors
    /// It is no `PipeRequest`, or has too many calls or parts; none of them was looked at.
    pub fn of(frame: &'a Bytes) -> Result<(wire::PipeRequest, Self), ParseError> {
        // A part takes two bytes at least.
        if frame.len() > 2 * REQUEST_PARTS_MAX {
            check_parts::<wire::PipeRequest>(frame).map_err(|why| unreadable(why.message()))?;
        }
        let (mut fields, mut head) = (Fields(frame), wire::PipeRequest::default());
        let (mut requests, mut count, max) = (Vec::new(), 0, PIPE_FRAME_REQUESTS_MAX);
        while let Some(request) = fields.element(REQUESTS, &mut head)? {
            count += 1;
            if count <= max {
                requests.push(request);
            }
        }
        if count > max {
            let field = "requests";
            return Err(ParseError::TooMany { field, count, max });
        }
        let requests = requests.into_iter();
        Ok((head, Self { frame, requests }))
    }
}

impl Iterator for Calls<'_> {
    type Item = FrameItem<Call>;

    #[inline]
    fn next(&mut self) -> Option<FrameItem<Call>> {
        let request = self.requests.next()?;
        Some(match usual_call(self.frame, Fields(request)) {
            Some(call) => Ok((call.id, Ok(call))),
            None => any_call(self.frame.slice_ref(request)),
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.requests.size_hint()
    }
}

impl ExactSizeIterator for Calls<'_> {}

#[inline]
fn usual_call(frame: &Bytes, mut fields: Fields<'_>) -> Option<Call> {
    let (id, shard) = (fields.number(ID)?, fields.number(SHARD)?);
    let epoch = fields.number(EPOCH)?;
    let timeout_ms = u32::try_from(fields.number(TIMEOUT_MS)?).ok()?;
    let request = match fields.has(SESSION) {
        true => Some(usual_session(Fields(fields.part()?))?),
        false => None,
    };
    let key = fields.has(KEY).then(|| fields.part())?;
    let key = key.filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()))?;
    let body = if fields.0 == [GET, 0] {
        CallBody::Get {
            key: frame.slice_ref(key),
            stale: None,
        }
    } else {
        let value = fields.has(PUT).then(|| fields.part())?;
        let value = value.filter(|value| value.len() <= VALUE_BYTES_MAX)?;
        fields.end()?;
        let (key, value) = (frame.slice_ref(key), frame.slice_ref(value));
        let op = WriteOp::Put { value };
        let command = Command::Write { key, op };
        CallBody::Command { request, command }
    };
    Some(Call {
        id: CallId::new(id),
        shard: ShardId::new(shard),
        epoch: (epoch > 0).then(|| Epoch::new(epoch)),
        timeout: (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into())),
        body,
    })
}

#[inline]
fn usual_session(mut fields: Fields<'_>) -> Option<RequestId> {
    let [session, slot, no] = SESSION_FIELDS;
    let session = wire::SessionRef {
        session_id: fields.number(session)?,
        slot: fields.number(slot)?.try_into().ok()?,
        request_no: fields.number(no)?,
    };
    fields.end()?;
    session.try_into().ok()
}

fn any_call(request: Bytes) -> FrameItem<Call> {
    let request = wire::Request::decode(request).map_err(unreadable)?;
    Ok((CallId::new(request.id), request.try_into()))
}
