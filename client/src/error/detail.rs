//! The distinctions within a [`Cause`] that other crates of the workspace act on.
//!
//! [`Cause`] cannot gain variants or fields, so its text carries them. Only this module reads it.

use catena_proto::internal::refusal_marks;

use super::Cause;

/// The text of [`CauseDetail::NoRoute`].
pub(crate) const NO_ROUTE: &str = "the chain that holds the key is not known yet";

/// A special case of a [`Cause`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CauseDetail {
    /// [`Cause::Overloaded`], because a member's disk is full and its log has no room.
    LogFull,
    /// [`Cause::Unreachable`], although nodes respond: none knows the chain of the keys.
    NoRoute,
}

impl CauseDetail {
    /// Returns the special case that `cause` is, if any.
    #[must_use]
    pub fn of(cause: &Cause) -> Option<Self> {
        match cause {
            Cause::Overloaded(why) if refusal_marks::is_log_full(why) => Some(Self::LogFull),
            Cause::Unreachable(why) if why.starts_with(NO_ROUTE) => Some(Self::NoRoute),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_detail_needs_both_its_cause_and_its_text() {
        let of_0_5 = "the disk of node 2 is full and its log has no room left: retry";
        for (cause, detail) in [
            (Cause::Overloaded(of_0_5.into()), Some(CauseDetail::LogFull)),
            (Cause::Overloaded("too many writes".into()), None),
            (Cause::Invalid(of_0_5.into()), None),
            (
                Cause::Unreachable(NO_ROUTE.into()),
                Some(CauseDetail::NoRoute),
            ),
            (Cause::Unreachable("connection refused".into()), None),
        ] {
            assert_eq!(CauseDetail::of(&cause), detail, "{cause}");
        }
    }
}
