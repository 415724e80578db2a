//! The sizes of the responses on a pipe, which bound its queue and its frames.

use bytes::Bytes;
use catena_proto::call::CallResponse;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::internal::turn::Granted;
use catena_proto::limits;

use super::{RESPONSE_OVERHEAD_BYTES, scans};

/// Replaces a response that is too large for a frame with a `UseUnary` refusal.
pub(super) fn refuse_oversized(response: CallResponse) -> CallResponse {
    if response_bytes(&response) <= limits::PIPE_FRAME_BYTES_MAX / 2 {
        return response;
    }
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
