//! Checks that a counter's final value lies within the bounds that its increments allow.
//!
//! The idea is that of Jepsen's `counter` checker. An acknowledged increment counts once, a failed
//! one never, and one with an unknown outcome at most once:
//!
//! `acknowledged + negative unknown <= final <= acknowledged + positive unknown`
//!
//! Sums have 128 bits, so they cannot overflow.

use crate::check::operation::{Op, Operation, Outcome};

/// A reason why the increments cannot have produced the final value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CounterTotalError {
    /// The value is below the lower bound: an acknowledged increment was lost.
    #[error(
        "the counter ends at {last}, below {lowest}: an acknowledged increment was lost, or a negative one counted twice"
    )]
    TooLow {
        /// The counter's final value.
        last: i128,
        /// The lowest value that the increments allow.
        lowest: i128,
    },
    /// The value is above the upper bound: an increment was applied twice.
    #[error(
        "the counter ends at {last}, above {highest}: an increment counted twice, or a failed one was executed"
    )]
    TooHigh {
        /// The counter's final value.
        last: i128,
        /// The highest value that the increments allow.
        highest: i128,
    },
}

/// Checks `last`, the value of one key read after every increment has completed or been abandoned.
///
/// Other operations are ignored: the key must have been absent or 0 initially, and never
/// overwritten.
///
/// # Errors
/// Fails if the value is outside the bounds.
pub fn check<'a>(
    operations: impl IntoIterator<Item = &'a Operation>,
    last: i64,
) -> Result<(), CounterTotalError> {
    let (mut lowest, mut highest) = (0i128, 0i128);
    for operation in operations {
        let Op::Incr { by } = operation.op else {
            continue;
        };
        let by = i128::from(by);
        match operation.outcome {
            Outcome::Ok(_) => {
                lowest += by;
                highest += by;
            }
            Outcome::Failed => {}
            Outcome::Unknown => {
                lowest += by.min(0);
                highest += by.max(0);
            }
        }
    }
    let last = i128::from(last);
    if last < lowest {
        return Err(CounterTotalError::TooLow { last, lowest });
    }
    if last > highest {
        return Err(CounterTotalError::TooHigh { last, highest });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::check::history::History;
    use crate::check::operation::{Process, Response};

    /// Returns a history of increments: 5 and -1 are acknowledged, 100 fails, and 10 and -3 have
    /// unknown outcomes.
    fn history() -> History {
        let counted = Outcome::Ok(Response::Counted {
            value: None,
            version: None,
        });
        let mut history = History::new();
        for (by, outcome) in [
            (5, counted.clone()),
            (-1, counted),
            (100, Outcome::Failed),
            (10, Outcome::Unknown),
            (-3, Outcome::Unknown),
        ] {
            let process = Process::new(0);
            history
                .invoke(process, Bytes::from_static(b"n"), Op::Incr { by }, None)
                .expect("an idle process");
            history
                .complete(process, outcome, None)
                .expect("an operation in flight");
        }
        history
    }

    #[test]
    fn totals_within_the_bounds_are_accepted() {
        for last in [1, 4, 14] {
            assert_eq!(check(history().operations(), last), Ok(()));
        }
    }

    #[test]
    fn lost_and_duplicated_increments_are_detected() {
        assert_eq!(
            check(history().operations(), 0),
            Err(CounterTotalError::TooLow { last: 0, lowest: 1 })
        );
        assert_eq!(
            check(history().operations(), 15),
            Err(CounterTotalError::TooHigh {
                last: 15,
                highest: 14
            })
        );
    }
}
