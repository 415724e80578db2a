//! The bounds of an ageing run, and the checks of its observations against them.
//!
//! The bounds on disk and memory use are those that Catena promises. The bounds on latency are wide
//! enough for a small, busy machine: they catch stalls and collapses, and are not a benchmark. The
//! exception is the scan of a drained queue, which is compared with a control scan that is measured
//! at the same time.

use std::time::Duration;

use serde::Serialize;

const MIB: u64 = 1 << 20;

/// The cluster's `log_retained_bytes` setting: the lowest value allowed, so that log trimming
/// starts early.
pub const LOG_RETAINED_BYTES: u64 = 64 * MIB;
/// The maximum size of an idle node's log: the retained bytes plus four segments (the active one
/// and spares).
pub(super) const LOG_BYTES_MAX: u64 = LOG_RETAINED_BYTES + 4 * 32 * MIB;
/// The time within which an idle node must reclaim disk space, and within which writes must resume
/// after a full disk is freed.
pub(super) const SETTLE_TIME_MAX: Duration = Duration::from_secs(60);
/// The time within which an idle node must trim its log. A dropped learner prevents trimming for a
/// minute.
pub(super) const LOG_SETTLE_TIME_MAX: Duration = Duration::from_secs(90);
/// The time within which a burst of keys must disappear after their TTL has expired.
pub(super) const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The maximum median latency of a probe in any phase, in microseconds. It is high because probes
/// queue behind batches of several MiB.
const MEDIAN_US_MAX: u64 = 1_000_000;
/// The maximum latency of any read probe, in microseconds. It is several times the duration of a
/// failover and the client's retries.
const READ_US_MAX: u64 = 15_000_000;
/// The maximum 99th percentile latency of a probe over the whole run, in microseconds.
const P99_US_MAX: u64 = 5_000_000;

/// Returns the maximum size in bytes of an idle node's `state/` directory, given the size of the
/// live data.
pub(super) const fn state_bytes_max(live_bytes: u64) -> u64 {
    2 * live_bytes + 16 * MIB
}

/// Returns the maximum median latency of a one-row scan of a drained queue, given that of a scan
/// without tombstones. Both are in microseconds.
pub(super) const fn drained_scan_us_max(control_us: u64) -> u64 {
    5 * control_us + 1_000
}

/// The latency percentiles of one kind of probe request, in microseconds; all zero without samples.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Latency {
    pub(super) p50_us: u64,
    pub(super) p99_us: u64,
    pub(super) max_us: u64,
}

/// The latency percentiles of the get, scan and put probes.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct ProbeLatencies {
    pub(super) get: Latency,
    pub(super) scan: Latency,
    pub(super) put: Latency,
}

impl ProbeLatencies {
    fn named(&self) -> [(&'static str, Latency); 3] {
        [("get", self.get), ("scan", self.scan), ("put", self.put)]
    }
}

/// The additional measurement that a queue, churn or full-disk phase takes.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Measurement {
    None,
    Queue { drained_us: u64, control_us: u64 },
    Churn { expiry_delay_ms: u64 },
    FullDisk { filled: bool, resumed_ms: u64 },
}

/// The measurements of one completed phase.
#[derive(Clone, Debug, Serialize)]
pub(super) struct PhaseRecord {
    /// A label that names the phase and the cycle in which it ran.
    pub(super) name: String,
    pub(super) elapsed_ms: u64,
    pub(super) latency: ProbeLatencies,
    pub(super) measurement: Measurement,
}

/// The measurements of the idle cluster after a phase or a restart.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Checkpoint {
    pub(super) after: String,
    pub(super) live_bytes: u64,
    /// The size of the largest `state/` directory of any node, measured once it is within its bound
    /// or after [`SETTLE_TIME_MAX`].
    pub(super) state_bytes: u64,
    /// The size of the largest `log/` directory of any node, measured once it is within its bound
    /// or after [`LOG_SETTLE_TIME_MAX`].
    pub(super) log_bytes: u64,
    pub(super) settled_ms: u64,
    pub(super) replicas_compared: u64,
    pub(super) rows_compared: u64,
}

/// Disk and memory use in bytes. Each field is the maximum over the measured nodes.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Usage {
    pub(super) state_bytes: u64,
    pub(super) log_bytes: u64,
    pub(super) resident_bytes: u64,
}

/// The counts of write requests by outcome, and of the keys and bytes that they wrote.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Writes {
    pub(super) acknowledged: u64,
    pub(super) failed: u64,
    pub(super) unknown: u64,
    /// The number of requests that failed because a disk was full.
    pub(super) refused: u64,
    /// The number of requests that were refused on a full disk although they contained only
    /// deletes.
    pub(super) deletes_refused: u64,
    pub(super) keys_put: u64,
    pub(super) keys_deleted: u64,
    pub(super) value_bytes: u64,
}

/// All measurements and failures of a run, from which its verdict is computed.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Observations {
    pub(super) memory_budget_bytes: u64,
    pub(super) writes: Writes,
    pub(super) latency: ProbeLatencies,
    pub(super) peak: Usage,
    pub(super) phases: Vec<PhaseRecord>,
    pub(super) checkpoints: Vec<Checkpoint>,
    /// The number of mismatches between a replica's rows and the model or another replica.
    pub(super) mismatches: u64,
    pub(super) first_mismatch: Option<String>,
    /// A description of each process that exited unexpectedly.
    pub(super) exits: Vec<String>,
    /// The operation that made no progress and ended the run.
    pub(super) stall: Option<String>,
    /// The harness failure or stop request that ended the run early.
    pub(super) interruption: Option<String>,
}

/// The verdict on an ageing run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// Every check passed.
    Good,
    /// A check failed.
    Bad,
    /// No check failed, but the run was interrupted or a disk did not fill.
    Undecided,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Unit {
    Count,
    Bytes,
    Us,
    Ms,
}

/// The result of one check: the observation that came closest to its bound, or exceeded it most.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Check {
    pub(super) check: &'static str,
    pub(super) passed: bool,
    pub(super) observed: u64,
    pub(super) bound: u64,
    pub(super) unit: Unit,
    pub(super) detail: String,
}

/// An observed value, its bound, and where it was observed.
type Sample = (u64, u64, String);

/// Builds a check from the sample with the highest ratio of observed value to bound. Returns `None`
/// if there is no sample.
fn worst(
    check: &'static str,
    unit: Unit,
    samples: impl IntoIterator<Item = Sample>,
) -> Option<Check> {
    let scaled = |observed: u64, bound: u64| u128::from(observed) * u128::from(bound);
    let samples = samples.into_iter();
    let (observed, bound, detail) =
        samples.max_by(|a, b| scaled(a.0, b.1).cmp(&scaled(b.0, a.1)))?;
    Some(Check {
        check,
        passed: observed <= bound,
        observed,
        bound,
        unit,
        detail,
    })
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Observations {
    pub(super) fn on_mismatches(&mut self, location: &str, mismatches: &[String]) {
        self.mismatches += mismatches.len() as u64;
        if let Some(first) = mismatches.first() {
            self.first_mismatch
                .get_or_insert_with(|| format!("{location}: {first}"));
        }
    }

    pub(super) fn outcome(&self) -> Outcome {
        if self.checks().iter().any(|check| !check.passed) {
            Outcome::Bad
        } else if self.undecided_because().is_some() {
            Outcome::Undecided
        } else {
            Outcome::Good
        }
    }

    /// Returns the reason why the run is undecided even if every check passes.
    pub(super) fn undecided_because(&self) -> Option<String> {
        let unfilled = self.phases.iter().find(|phase| {
            matches!(
                phase.measurement,
                Measurement::FullDisk { filled: false, .. }
            )
        });
        let unfilled = unfilled.map(|phase| format!("no disk filled in {}", phase.name));
        self.interruption.clone().or(unfilled)
    }

    /// Returns every check for which the run has an observation.
    pub(super) fn checks(&self) -> Vec<Check> {
        let groups = [self.failures(), self.resources(), self.times()];
        groups.into_iter().flatten().flatten().collect()
    }

    fn failures(&self) -> Vec<Option<Check>> {
        let none = |check, count: u64, detail: Option<&String>| {
            let detail = detail.cloned().unwrap_or_default();
            worst(check, Unit::Count, [(count, 0, detail)])
        };
        let stall = self.stall.as_ref();
        vec![
            none("wrong_rows", self.mismatches, self.first_mismatch.as_ref()),
            none("process_exits", self.exits.len() as u64, self.exits.first()),
            none("stalls", u64::from(stall.is_some()), stall),
            none("deletes_refused", self.writes.deletes_refused, None),
        ]
    }

    fn resources(&self) -> Vec<Option<Check>> {
        let after = |point: &Checkpoint| format!("after {}", point.after);
        let points = || self.checkpoints.iter();
        let states = points().map(|p| (p.state_bytes, state_bytes_max(p.live_bytes), after(p)));
        let logs = points().map(|p| (p.log_bytes, LOG_BYTES_MAX, after(p)));
        let resident_max = self.memory_budget_bytes.saturating_mul(6) / 5;
        let resident = (self.peak.resident_bytes, resident_max, String::new());
        vec![
            worst("idle_state_size", Unit::Bytes, states),
            worst("idle_log_size", Unit::Bytes, logs),
            worst("resident_memory", Unit::Bytes, [resident]),
        ]
    }

    fn times(&self) -> Vec<Option<Check>> {
        let (mut medians, mut reads) = (Vec::new(), Vec::new());
        let (mut drained, mut expiries, mut resumptions) = (Vec::new(), Vec::new(), Vec::new());
        for phase in &self.phases {
            for (probe, latency) in phase.latency.named() {
                let location = format!("{probe} in {}", phase.name);
                if probe != "put" {
                    reads.push((latency.max_us, READ_US_MAX, location.clone()));
                }
                medians.push((latency.p50_us, MEDIAN_US_MAX, location));
            }
            let location = format!("in {}", phase.name);
            match phase.measurement {
                Measurement::None => {}
                Measurement::Queue {
                    drained_us,
                    control_us,
                } => drained.push((drained_us, drained_scan_us_max(control_us), location)),
                Measurement::Churn { expiry_delay_ms } => {
                    expiries.push((expiry_delay_ms, millis(EXPIRY_DELAY_MAX), location));
                }
                Measurement::FullDisk { resumed_ms, .. } => {
                    resumptions.push((resumed_ms, millis(SETTLE_TIME_MAX), location));
                }
            }
        }
        let tails = self.latency.named();
        let tails = tails.map(|(probe, latency)| (latency.p99_us, P99_US_MAX, probe.to_owned()));
        vec![
            worst("median_latency", Unit::Us, medians),
            worst("p99_latency", Unit::Us, tails),
            worst("slowest_read", Unit::Us, reads),
            worst("drained_queue_scan", Unit::Us, drained),
            worst("expiry_delay", Unit::Ms, expiries),
            worst("writes_resume", Unit::Ms, resumptions),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn queue(drained_us: u64) -> Measurement {
        Measurement::Queue {
            drained_us,
            control_us: 200,
        }
    }

    const fn churn(expiry_delay_ms: u64) -> Measurement {
        Measurement::Churn { expiry_delay_ms }
    }

    const fn full_disk(filled: bool, resumed_ms: u64) -> Measurement {
        Measurement::FullDisk { filled, resumed_ms }
    }

    /// Returns the observations of a run in which every value is exactly at its bound.
    fn at_the_bounds() -> Observations {
        let latency = Latency {
            p50_us: 1_000_000,
            p99_us: 5_000_000,
            max_us: 15_000_000,
        };
        let (get, scan, put) = (latency, latency, latency);
        let latency = ProbeLatencies { get, scan, put };
        let phase = |measurement| PhaseRecord {
            name: "phase".into(),
            elapsed_ms: 1,
            latency,
            measurement,
        };
        let checkpoint = |live_mib: u64, state_mib: u64| Checkpoint {
            live_bytes: live_mib * MIB,
            state_bytes: state_mib * MIB,
            log_bytes: 192 * MIB,
            ..Checkpoint::default()
        };
        let measurements = [queue(2_000), churn(30_000), full_disk(true, 60_000)];
        Observations {
            memory_budget_bytes: 500 * MIB,
            peak: Usage {
                resident_bytes: 600 * MIB,
                ..Usage::default()
            },
            latency,
            phases: measurements.map(phase).to_vec(),
            checkpoints: vec![checkpoint(0, 16), checkpoint(100, 216)],
            ..Observations::default()
        }
    }

    #[test]
    fn each_check_passes_at_its_bound_and_alone_fails_beyond_it() {
        type Spoil = fn(&mut Observations);
        let cases: [(&str, Spoil); 15] = [
            ("wrong_rows", |o| o.on_mismatches("here", &["k".into()])),
            ("process_exits", |o| o.exits.push("node 1".into())),
            ("stalls", |o| o.stall = Some("a put".into())),
            ("deletes_refused", |o| o.writes.deletes_refused = 1),
            ("idle_state_size", |o| o.checkpoints[0].state_bytes += 1),
            ("idle_state_size", |o| o.checkpoints[1].state_bytes += 1),
            ("idle_log_size", |o| o.checkpoints[0].log_bytes += 1),
            ("resident_memory", |o| o.peak.resident_bytes += 1),
            ("median_latency", |o| o.phases[1].latency.put.p50_us += 1),
            ("p99_latency", |o| o.latency.scan.p99_us += 1),
            ("slowest_read", |o| o.phases[2].latency.get.max_us += 1),
            ("slowest_read", |o| o.phases[0].latency.scan.max_us += 1),
            ("drained_queue_scan", |o| {
                o.phases[0].measurement = queue(2_001)
            }),
            ("expiry_delay", |o| o.phases[1].measurement = churn(30_001)),
            ("writes_resume", |o| {
                o.phases[2].measurement = full_disk(true, 60_001)
            }),
        ];
        let good = at_the_bounds();
        assert_eq!(good.outcome(), Outcome::Good);
        for check in good.checks() {
            assert!(
                cases.iter().any(|(name, _)| *name == check.check),
                "{check:?}"
            );
        }
        for (name, spoil) in cases {
            let mut observations = good.clone();
            spoil(&mut observations);
            let checks = observations.checks().into_iter();
            let failed: Vec<_> = checks.filter(|c| !c.passed).map(|c| c.check).collect();
            assert_eq!(failed, [name]);
            assert_eq!(observations.outcome(), Outcome::Bad);
        }
    }

    #[test]
    fn an_interrupted_run_or_a_disk_that_did_not_fill_is_no_pass() {
        let (mut interrupted, mut unfilled) = (at_the_bounds(), at_the_bounds());
        interrupted.interruption = Some("stopped".into());
        unfilled.phases[2].measurement = full_disk(false, 1);
        assert_eq!(interrupted.outcome(), Outcome::Undecided);
        assert_eq!(unfilled.outcome(), Outcome::Undecided);
        interrupted.mismatches = 1;
        assert_eq!(interrupted.outcome(), Outcome::Bad);
    }
}
