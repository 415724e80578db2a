//! Names that catena 0.2 exported and that have since been renamed. Nothing in the workspace may
//! use them.

#![allow(missing_docs, reason = "the new names carry the documentation")]

pub(crate) mod check_history {
    use bytes::Bytes;

    use crate::check::history::{BatchOutcome, History};
    use crate::check::operation::Process;

    #[deprecated(note = "renamed to `BatchOutcome`")]
    pub type BatchEnd = BatchOutcome;

    #[doc(hidden)]
    impl History {
        #[deprecated(note = "renamed to `record_ttl`")]
        pub fn will_expire(
            &mut self,
            process: Process,
            key: Bytes,
            value: Bytes,
            time_ns: Option<u64>,
            ttl_ms: u64,
        ) {
            self.record_ttl(process, key, value, time_ns, ttl_ms);
        }

        #[deprecated(note = "renamed to `with_prefix`")]
        #[must_use]
        pub fn part(&self, prefix: &[u8]) -> Self {
            self.with_prefix(prefix)
        }

        #[deprecated(note = "renamed to `count_unchecked_read`")]
        pub fn note_read_not_checked(&mut self) {
            self.count_unchecked_read();
        }
    }
}

pub(crate) mod check_operation {
    // A type alias could not be used as the constructor of this tuple struct.
    pub use crate::check::operation::DisplayBytes as Shown;
    use crate::check::operation::{EventIndex, Op, Response};

    #[deprecated(note = "renamed to `Response`")]
    pub type Answer = Response;

    #[deprecated(note = "renamed to `EventIndex`")]
    pub type Moment = EventIndex;

    #[doc(hidden)]
    impl Response {
        #[deprecated(note = "renamed to `is_valid_for`")]
        #[must_use]
        pub const fn fits(&self, op: &Op) -> bool {
            self.is_valid_for(op)
        }
    }
}

pub(crate) mod check_parse {
    #[deprecated(note = "renamed to `LineError`")]
    pub type LineProblem = crate::check::parse::LineError;
}

pub(crate) mod check_scan {
    #[deprecated(note = "renamed to `CompletedScan`")]
    pub type Scanned = crate::check::scan::CompletedScan;
}

pub(crate) mod check_specification {
    #[deprecated(note = "renamed to `CheckResult`")]
    pub type Judgement = crate::check::specification::CheckResult;
}

pub(crate) mod check_watch {
    #[deprecated(note = "renamed to `WatchViolation`")]
    pub type Flaw = crate::check::watch::WatchViolation;

    #[deprecated(note = "renamed to `WatchRecord`")]
    pub type Watched = crate::check::watch::WatchRecord;
}

pub(crate) mod model {
    pub use crate::model::format_steps as numbered;
}

pub(crate) mod sim {
    use crate::sim::{AnyMutant, ConfigSource, ControlMutant, Outcome, Summary, Trace};

    #[deprecated(note = "renamed to `ControlMutant`")]
    pub type Bug = ControlMutant;

    #[deprecated(note = "renamed to `ConfigSource`")]
    pub type Company = ConfigSource;

    #[deprecated(note = "renamed to `AnyMutant`")]
    pub type Planted = AnyMutant;

    #[doc(hidden)]
    impl Summary {
        #[deprecated(note = "renamed to `record`")]
        pub fn note(&mut self, outcome: &Outcome) {
            self.record(outcome);
        }

        #[deprecated(note = "renamed to `record_failure`")]
        pub const fn note_failure(&mut self) {
            self.record_failure();
        }
    }

    #[doc(hidden)]
    impl Trace {
        #[deprecated(note = "renamed to `violated_rule`")]
        #[must_use]
        pub fn breaks(&self, mutant: Option<AnyMutant>) -> Option<&'static str> {
            self.violated_rule(mutant)
        }

        #[deprecated(note = "renamed to `first_violation`")]
        #[must_use]
        pub fn first_broken(&self, mutant: Option<AnyMutant>) -> Option<&'static str> {
            self.first_violation(mutant)
        }

        #[deprecated(note = "renamed to `transcript`")]
        #[must_use]
        pub fn tell(&self, mutant: Option<AnyMutant>) -> String {
            self.transcript(mutant)
        }
    }
}
