//! The frames of pipes and links, from bytes to our types and back, with no wire types in between.
//!
//! The bytes are those of `PipeRequest` and `PipeResponse` in `kv.proto`, and of `LinkFrame` in `chain.proto`. Only the
//! usual cases are known here: linearizable gets, puts, their answers, `Forward` and `Commit`. All others, and all that is
//! wrong, take the way through the generated types, so that there is one meaning and one set of errors
//! (`docs/decisions/045-frames-in-place.md`).

mod calls;
mod fields;
mod link;
mod responses;

pub use self::calls::{CallBodyRef, CallQueue, Calls, Route};
pub use self::link::LinkFrame;
pub use self::responses::{Responses, put_response};
use super::ParseError;
use crate::call::CallId;

#[doc(hidden)]
pub use crate::compat::conversion_frames::*;

/// One call or answer of a frame, or what is wrong with it. The outer error: the frame cannot be read any further.
pub type FrameItem<T> = Result<(CallId, Result<T, ParseError>), ParseError>;

#[cold]
fn unreadable(why: impl ToString) -> ParseError {
    ParseError::Invalid {
        field: "frame",
        why: why.to_string(),
    }
}
