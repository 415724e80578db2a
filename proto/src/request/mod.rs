//! The requests of clients, and their responses. The crate's root exports these modules.

pub mod batch;
pub mod call;
pub mod counter;
pub mod lock_rows;
pub mod markers;
pub mod op;
pub mod range;
pub mod refusal_marks;
pub mod seams;
pub mod turn;
pub mod watch;
pub mod withdrawal;
