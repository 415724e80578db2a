//! Conversion of key conditions. Three messages have the same conditions, each with its own
//! generated type.

use super::{ParseError, invalid, one_of, value};
use crate::ids::Seq;
use crate::op::Expect;
use crate::wire::{batch_condition, compare_and_swap_request, pipe_cas};

/// The `expect` oneof of a message.
pub(super) trait WireExpect: TryInto<Expect, Error = ParseError> {
    /// The names of the oneof's fields, for an error message.
    const MEMBERS: &str;
}

/// Parses a required condition.
pub(super) fn expect<W: WireExpect>(from: Option<W>) -> Result<Expect, ParseError> {
    one_of("expect", from, W::MEMBERS)?.try_into()
}

macro_rules! conditions_of {
    ($message:ident, $value:ident, $value_field:literal $(, $range:ident)?) => {
        impl WireExpect for $message::Expect {
            const MEMBERS: &str = concat!("`version`, `", $value_field, "`, `absent` or `present`");
        }

        impl From<Expect> for $message::Expect {
            fn from(expect: Expect) -> Self {
                match expect {
                    Expect::Version(version) => Self::Version(version.get()),
                    Expect::Value(value) => Self::$value(value),
                    Expect::Absent => Self::Absent(true),
                    Expect::Present => Self::Present(true),
                }
            }
        }

        impl TryFrom<$message::Expect> for Expect {
            type Error = ParseError;

            fn try_from(from: $message::Expect) -> Result<Self, ParseError> {
                use $message::Expect as Wire;
                Ok(match from {
                    Wire::Version(version) => Self::Version(Seq::new(version)),
                    Wire::$value(old) => Self::Value(value($value_field, old)?),
                    Wire::Absent(true) => Self::Absent,
                    Wire::Present(true) => Self::Present,
                    Wire::Absent(false) => {
                        let why = "it must be true if set; set `present` for the opposite";
                        return Err(invalid("absent", why));
                    }
                    Wire::Present(false) => {
                        let why = "it must be true if set; set `absent` for the opposite";
                        return Err(invalid("present", why));
                    }
                    $(Wire::$range(_) => {
                        let why = "it needs `across_shards`, and must follow all conditions on keys";
                        return Err(invalid("no_other_keys", why));
                    })?
                })
            }
        }
    };
}

conditions_of!(compare_and_swap_request, OldValue, "old_value");
conditions_of!(pipe_cas, OldValue, "old_value");
conditions_of!(batch_condition, Value, "value", NoOtherKeys);
