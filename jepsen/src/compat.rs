//! Names that catena 0.2 exported and that have since been renamed. Nothing in the workspace may
//! use them.

#![allow(missing_docs, reason = "the new names carry the documentation")]

pub(crate) mod check_history {
    use bytes::Bytes;

    use crate::check::history::History;
    use crate::check::operation::Process;

    pub use crate::check::history::BatchCompletion as BatchEnd;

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
    pub use crate::check::operation::DisplayBytes as Shown;
    use crate::check::operation::{Op, Response};

    pub use crate::check::operation::Response as Answer;

    pub use crate::check::operation::EventIndex as Moment;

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
    pub use crate::check::parse::LineError as LineProblem;
}

pub(crate) mod check_scan {
    #[deprecated(note = "renamed to `CompletedScan`")]
    pub type Scanned = crate::check::scan::CompletedScan;
}

pub(crate) mod check_specification {
    pub use crate::check::specification::CheckResult as Judgement;
}

pub(crate) mod check_watch {
    pub use crate::check::watch::WatchViolation as Flaw;

    #[deprecated(note = "renamed to `WatchRecord`")]
    pub type Watched = crate::check::watch::WatchRecord;
}

pub(crate) mod model {
    pub use crate::model::format_steps as numbered;
}

pub(crate) mod sim {
    use crate::sim::{AnyMutant, Outcome, Summary, Trace};

    pub use crate::sim::ControlMutant as Bug;

    pub use crate::sim::ConfigSource as Company;

    pub use crate::sim::AnyMutant as Planted;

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

/// Released paths of the live harness and the scale test.
pub(crate) mod harness {
    use std::collections::BTreeMap;
    use std::io;
    use std::path::Path;
    use std::process::ExitStatus;
    use std::time::Duration;

    use bytes::Bytes;
    use catena_proto::ids::Seq;

    use crate::live::disks::{FaultyDisk, SlowDisk};
    use crate::live::latencies::Latencies;
    use crate::live::load::ledger::Ledger;
    use crate::live::nemesis::Kind;
    use crate::live::outage::Outage;
    use crate::live::summary::Summary;
    use crate::live::testbed::{
        Launch, Member, NetFault, NetFaultHandle, Sandbox, Testbed, TestbedError, UnexpectedExit,
    };
    use crate::live::timeline::{Availability, MemberState, OpOutcome, TimeSeries, Timeline};
    use crate::scale::FakeFleet;

    #[doc(hidden)]
    pub mod crowd {
        pub use crate::scale::Traffic;
        #[deprecated(note = "renamed to `scale::FakeFleet`")]
        pub type Crowd = crate::scale::FakeFleet;
    }

    #[doc(hidden)]
    pub mod absent {
        pub use crate::live::outage::Outage as Absent;
    }

    #[doc(hidden)]
    pub mod damage {
        pub use crate::live::disks::corruption::{Flipped, copy, empty, flip_bit, swap};
    }

    #[doc(hidden)]
    pub mod lab {
        pub use crate::live::testbed::{
            Addresses, Delay, Entered, Launch, Link, Member, Peer, enter, enter_with,
        };
        #[deprecated(note = "renamed to `live::testbed::UnexpectedExit`")]
        pub type Death = crate::live::testbed::UnexpectedExit;
        #[deprecated(note = "renamed to `live::testbed::Sandbox`")]
        pub type Ground = crate::live::testbed::Sandbox;
        pub use crate::live::testbed::NetFaultHandle as Hindrance;
        #[deprecated(note = "renamed to `live::testbed::Testbed`")]
        pub type Lab = crate::live::testbed::Testbed;
        pub use crate::live::testbed::NetFault as Trouble;
        pub use crate::live::testbed::TestbedError as LabError;
    }

    #[doc(hidden)]
    pub mod chapter {
        #[deprecated(note = "renamed to `live::load::segment::Segment`")]
        pub type Chapter = crate::live::load::segment::Segment;
        #[deprecated(note = "renamed to `live::load::segment::SegmentSpec`")]
        pub type Contents = crate::live::load::segment::SegmentSpec;
    }

    #[doc(hidden)]
    pub mod proof {
        pub use crate::live::verify::check_history as judge;
        #[deprecated(note = "renamed to `live::verify::WorkloadResult`")]
        pub type Standing = crate::live::verify::WorkloadResult;
        #[deprecated(note = "renamed to `live::verify::WorkloadResults`")]
        pub type Standings = crate::live::verify::WorkloadResults;
    }

    pub(crate) mod nemesis {
        #[doc(hidden)]
        pub use crate::live::nemesis::execute as carry_out;
        #[doc(hidden)]
        #[deprecated(note = "renamed to `live::nemesis::Topology`")]
        pub type Shape = crate::live::nemesis::Topology;
        #[doc(hidden)]
        #[deprecated(note = "renamed to `live::nemesis::FaultEvent`")]
        pub type Told = crate::live::nemesis::FaultEvent;
        #[doc(hidden)]
        #[deprecated(note = "renamed to `live::nemesis::FaultContext`")]
        pub type Tools<'a> = crate::live::nemesis::FaultContext<'a>;
    }

    pub(crate) mod run {
        #[doc(hidden)]
        pub use crate::live::run::Progress as News;
    }

    pub(crate) mod summary {
        #[doc(hidden)]
        #[deprecated(note = "renamed to `live::summary::FinalCheck`")]
        pub type Ending = crate::live::summary::FinalCheck;
        #[doc(hidden)]
        #[deprecated(note = "renamed to `live::summary::FaultRecord`")]
        pub type Fault = crate::live::summary::FaultRecord;
    }

    pub(crate) mod timeline {
        #[doc(hidden)]
        pub use crate::live::timeline::OpOutcome as Done;
        #[doc(hidden)]
        #[deprecated(note = "renamed to `live::timeline::TimeSeries`")]
        pub type Record = crate::live::timeline::TimeSeries;
        #[doc(hidden)]
        #[deprecated(note = "renamed to `live::timeline::Availability`")]
        pub type Share = crate::live::timeline::Availability;
        #[doc(hidden)]
        #[deprecated(note = "renamed to `live::timeline::OpStats`")]
        pub type Side = crate::live::timeline::OpStats;
        #[doc(hidden)]
        pub use crate::live::timeline::MemberState as Sight;
    }

    #[doc(hidden)]
    impl FakeFleet {
        #[deprecated(note = "renamed to `disconnect_all`")]
        pub fn hang_up(&self) {
            self.disconnect_all();
        }
    }

    #[doc(hidden)]
    impl Outage {
        #[deprecated(note = "renamed to `apply`")]
        pub async fn take_away(self, testbed: &Testbed, store: &Path) -> io::Result<()> {
            self.apply(testbed, store).await
        }

        #[deprecated(note = "renamed to `conflict_with`")]
        pub const fn rules_out(self, kind: Kind) -> Option<&'static str> {
            self.conflict_with(kind)
        }
    }

    #[doc(hidden)]
    impl FaultyDisk {
        #[deprecated(note = "renamed to `mount_point`")]
        pub fn folder(&self) -> &Path {
            self.mount_point()
        }

        #[deprecated(note = "renamed to `sync_all`")]
        pub fn settle(&self) {
            self.sync_all();
        }

        #[deprecated(note = "renamed to `blocked_calls`")]
        pub fn waiting(&self) -> usize {
            self.blocked_calls()
        }

        #[deprecated(note = "renamed to `fail_blocked_calls`")]
        pub fn abandon(&self) {
            self.fail_blocked_calls();
        }
    }

    #[doc(hidden)]
    impl SlowDisk {
        #[deprecated(note = "renamed to `add_process`")]
        pub fn slow(&self, pid: u32) -> io::Result<()> {
            self.add_process(pid)
        }
    }

    #[doc(hidden)]
    impl Sandbox {
        #[deprecated(note = "renamed to `is_isolated`")]
        pub const fn is_apart(&self) -> bool {
            self.is_isolated()
        }

        #[deprecated(note = "renamed to `fallback_reason`")]
        pub fn why(&self) -> &str {
            self.fallback_reason()
        }

        #[deprecated(note = "renamed to `stop_requested`")]
        pub async fn asked_to_stop(&self) {
            self.stop_requested().await;
        }
    }

    #[doc(hidden)]
    impl Testbed {
        #[deprecated(note = "renamed to `sandbox`")]
        pub const fn ground(&self) -> &Sandbox {
            self.sandbox()
        }

        #[deprecated(note = "renamed to `ensure_running`")]
        pub async fn start_again(&self, member: Member) -> Result<(), TestbedError> {
            self.ensure_running(member).await
        }

        #[deprecated(note = "renamed to `set_launch`")]
        pub fn name_again(&self, member: Member, launch: Launch) {
            self.set_launch(member, launch);
        }

        #[deprecated(note = "renamed to `terminate`")]
        pub async fn ask_to_leave(&self, member: Member, grace: Duration) -> Option<ExitStatus> {
            self.terminate(member, grace).await
        }

        #[deprecated(note = "renamed to `wait_for_exit`")]
        pub async fn ended(&self, member: Member) -> Option<ExitStatus> {
            self.wait_for_exit(member).await
        }

        #[deprecated(note = "renamed to `unexpected_exits`")]
        pub fn deaths(&self) -> Vec<UnexpectedExit> {
            self.unexpected_exits()
        }

        #[deprecated(note = "renamed to `inject`")]
        pub async fn hinder(&self, faults: Vec<NetFault>) -> Result<NetFaultHandle, TestbedError> {
            self.inject(faults).await
        }

        #[deprecated(note = "renamed to `heal`")]
        pub async fn mend(&self, handle: NetFaultHandle) -> Result<(), TestbedError> {
            self.heal(handle).await
        }

        #[deprecated(note = "renamed to `heal_all`")]
        pub async fn mend_all(&self) -> Result<(), TestbedError> {
            self.heal_all().await
        }
    }

    #[doc(hidden)]
    impl Latencies {
        #[deprecated(note = "renamed to `quantile`")]
        pub fn at(&self, quantile: f64) -> Option<f64> {
            self.quantile(quantile)
        }
    }

    #[doc(hidden)]
    impl Ledger {
        #[deprecated(note = "renamed to `evicted`")]
        pub const fn forgotten(&self) -> u64 {
            self.evicted()
        }

        #[deprecated(note = "renamed to `violations`")]
        pub fn wrongs(&self, found: &BTreeMap<Bytes, Seq>) -> Vec<String> {
            self.violations(found)
        }
    }

    #[doc(hidden)]
    impl Kind {
        #[deprecated(note = "renamed to `unsupported_reason`")]
        pub fn missing(self, sandbox: &Sandbox) -> Option<String> {
            self.unsupported_reason(sandbox)
        }
    }

    #[doc(hidden)]
    impl Summary {
        #[deprecated(note = "renamed to `result_name`")]
        pub fn word(&self) -> &'static str {
            self.result_name()
        }
    }

    #[doc(hidden)]
    impl Timeline {
        #[deprecated(note = "renamed to `record_operation`")]
        pub fn operation(&self, is_read: bool, outcome: OpOutcome, latency: Duration) {
            self.record_operation(is_read, outcome, latency);
        }

        #[deprecated(note = "renamed to `snapshot`")]
        pub fn record(&self) -> TimeSeries {
            self.snapshot()
        }

        #[deprecated(note = "renamed to `record_probe`")]
        pub fn sighted(
            &self,
            members: impl IntoIterator<Item = (Member, MemberState)>,
            roles: impl IntoIterator<Item = (&'static str, Availability)>,
        ) {
            self.record_probe(members, roles);
        }
    }
}
