//! Reads what people write: text files, and the values in files, flags and variables.
//!
//! Each kind of input has one reader here, so a form that works in one place works in all. An
//! ordinary form gives the same result as the clean one. An ambiguous form is refused with a
//! message that names the cause. `docs/INPUT.md` lists the forms and the limits.

#![allow(
    clippy::disallowed_methods,
    reason = "reads files, variables and host names before a command or daemon starts its work"
)]

pub mod address;
pub mod limits;
pub mod path;
pub mod quantity;
pub mod text;
