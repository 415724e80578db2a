//! The in-place codec for pipe and link frames, which bypasses the generated wire types.
//!
//! The encoding is that of `PipeRequest` and `PipeResponse` in `kv.proto`, and of `LinkFrame` in
//! `chain.proto`. The fast path handles only linearizable gets, puts, their responses, pages,
//! `Forward` and `Commit`. All other messages, and all invalid ones, fall back to the generated
//! types, so both paths have the same semantics and errors. See `docs/internals/data-path.md`.

mod calls;
mod fields;
mod link;
mod pages;
mod responses;

pub use self::calls::{CallBodyRef, CallQueue, Calls, Route};
pub use self::link::LinkFrame;
pub use self::responses::{Responses, put_response};
use super::ParseError;
use crate::call::CallId;

/// One call or response of a frame, with its ID. The inner error affects only this item; the outer
/// error means that the rest of the frame is unreadable.
pub type FrameItem<T> = Result<(CallId, Result<T, ParseError>), ParseError>;

#[cold]
fn unreadable(why: impl ToString) -> ParseError {
    ParseError::Invalid {
        field: "frame",
        why: why.to_string(),
    }
}
