//! Conversion of key conditions. Three messages have the same conditions, each with its own
//! generated type.

use super::{ParseError, value};
use crate::ids::Seq;
use crate::op::Expect;
use crate::wire::{batch_condition, compare_and_swap_request, pipe_cas};

macro_rules! conditions_of {
    ($message:ident, $value:ident) => {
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
                    Wire::$value(old) => Self::Value(value("expect", old)?),
                    Wire::Absent(true) => Self::Absent,
                    Wire::Present(true) => Self::Present,
                    Wire::Absent(false) | Wire::Present(false) => {
                        return Err(ParseError::Missing("expect"));
                    }
                })
            }
        }
    };
}

conditions_of!(compare_and_swap_request, OldValue);
conditions_of!(pipe_cas, OldValue);
conditions_of!(batch_condition, Value);
