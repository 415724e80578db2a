//! The sizes of the responses on a pipe, which bound its queue and its frames.

use bytes::Bytes;
use catena_proto::call::CallResponse;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::limits;
use catena_proto::turn::Granted;

use super::{RESPONSE_OVERHEAD_BYTES, scans};
use crate::runtime::server::unary::large_keys::LargeKeys;

/// The gets whose size a pipe predicts after it has read an oversized value. A limit keeps the
/// lookup off the path of small gets, and ends the detours that an outdated prediction causes.
const PREDICTED_GETS_MAX: u8 = 64;

/// Recognizes gets that need a unary call, which saves reading their values twice.
#[derive(Default)]
pub(super) struct SizePredictor {
    gets_left: u8,
}

impl SizePredictor {
    pub(super) const fn on_oversized_read(&mut self) {
        self.gets_left = PREDICTED_GETS_MAX;
    }

    pub(super) const fn is_active(&self) -> bool {
        self.gets_left > 0
    }

    pub(super) fn expects_oversized(&mut self, known: &LargeKeys, key: &[u8]) -> bool {
        let Some(left) = self.gets_left.checked_sub(1) else {
            return false;
        };
        self.gets_left = left;
        known.entry(key).expected_bytes().is_some_and(is_oversized)
    }
}

pub(super) const fn is_oversized(bytes: usize) -> bool {
    bytes > limits::PIPE_FRAME_BYTES_MAX / 2
}

pub(super) fn use_unary() -> CallResponse {
    let why = "the value is too large for a pipe frame: use the unary call";
    CallResponse::Refused(Refusal::new(Reason::UseUnary, why))
}

/// Returns the size of the value in a response.
pub(super) fn value_bytes(response: &CallResponse) -> usize {
    match response {
        CallResponse::Row { row, .. } => row.value.len(),
        CallResponse::Page(page) => scans::page_bytes(page),
        CallResponse::Turn(granted) => turn_bytes(granted),
        CallResponse::Refused(_) | CallResponse::Absent { .. } | CallResponse::Outcome(_) => 0,
    }
}

/// Returns an upper bound on the bytes that a response takes in a frame.
pub(super) fn response_bytes(response: &CallResponse) -> usize {
    match response {
        CallResponse::Row { row, .. } => row.value.len() + RESPONSE_OVERHEAD_BYTES,
        CallResponse::Page(page) => scans::page_bytes(page) + RESPONSE_OVERHEAD_BYTES,
        CallResponse::Turn(granted) => turn_bytes(granted) + RESPONSE_OVERHEAD_BYTES,
        CallResponse::Refused(refusal) => {
            let nodes = refusal
                .nodes
                .iter()
                .map(|n| 128 + n.addr.len() + n.http.len());
            let chain = refusal.chain.as_ref().map_or(0, |chain| {
                let end = chain.range.end.as_ref().map_or(0, Bytes::len);
                256 + 64 * chain.members.len() + chain.range.start.len() + end
            });
            128 + refusal.message.len() + chain + nodes.sum::<usize>()
        }
        CallResponse::Absent { .. } | CallResponse::Outcome(_) => RESPONSE_OVERHEAD_BYTES,
    }
}

fn turn_bytes(Granted { turn, rows }: &Granted) -> usize {
    let rows = rows.iter().flatten();
    let row_bytes =
        rows.map(|row| RESPONSE_OVERHEAD_BYTES + row.as_ref().map_or(0, |row| row.value.len()));
    let span_bytes = turn.span.start.len() + turn.span.end.as_ref().map_or(0, Bytes::len);
    RESPONSE_OVERHEAD_BYTES + span_bytes + row_bytes.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_predicted_only_shortly_after_an_oversized_read() {
        let (known, mut predictor) = (LargeKeys::default(), SizePredictor::default());
        known.entry(b"large").remember(1 << 20);
        known.entry(b"medium").remember(64 << 10);
        assert!(!predictor.expects_oversized(&known, b"large"));
        predictor.on_oversized_read();
        assert!(!predictor.expects_oversized(&known, b"medium"));
        let predicted = (0..1000).filter(|_| predictor.expects_oversized(&known, b"large"));
        assert_eq!(predicted.count(), usize::from(PREDICTED_GETS_MAX - 1));
    }
}
