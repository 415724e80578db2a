//! The performance goals. Each is a ratio with a floor, which a release should meet, and an aim.

use catena_bench::Workload;
use serde::Serialize;

use super::loads;
use super::results::{Metric, Results, Series, Spread};
use super::tables::grouped;
use crate::args::Args;
use crate::systems::System;

/// The bounds of a ratio: lower ones for a rate, and upper ones for a latency.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Target {
    pub(crate) floor: f64,
    pub(crate) aim: f64,
}

/// The verdict on a goal, by the median of its ratio.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Status {
    AimMet,
    FloorMet,
    Missed,
    /// Operations failed on either side, so the ratio decides nothing.
    Errors,
    /// The ratio is only reported.
    NoTarget,
    Skipped,
}

/// A goal and its result.
#[derive(Debug, Serialize)]
pub(crate) struct Goal {
    pub(crate) figure: String,
    pub(crate) metric: Metric,
    pub(crate) ratio: Option<Spread>,
    #[serde(flatten)]
    pub(crate) target: Option<Target>,
    pub(crate) errors: u64,
    pub(crate) status: Status,
}

/// Returns all goals, including those that were not measured.
pub(crate) fn evaluate(results: &Results, args: &Args) -> Vec<Goal> {
    use Metric::{P50, P99, Rate};

    let goal = |figure: &str, (ours, theirs): (&'static str, Series), metric, target: Option<_>| {
        let ours = (ours, System::Catena);
        let ratio = results.ratio(ours, theirs, metric);
        let errors = results.errors(ours) + results.errors(theirs);
        let target = target.map(|(floor, aim)| Target { floor, aim });
        Goal {
            figure: figure.to_owned(),
            metric,
            ratio,
            target,
            errors,
            status: status(ratio.map(|it| it.median), metric, target, errors),
        }
    };
    let itself = |ours, theirs| (ours, (theirs, System::Catena));
    let redis = |load| (load, (load, System::Redis));
    let kvrocks = |load| (load, (load, System::Kvrocks));
    let etcd = |ours, theirs| (ours, (theirs, System::Etcd));
    let (large, small) = (grouped(args.large_keys as f64), grouped(args.keys as f64));
    let memory = (args.large_memory_mib).map_or_else(String::new, |mib| format!(" in {mib} MiB"));
    let large = format!("{large} keys{memory}");
    let uniform = format!("Gets over {large} vs. {small}, uniform");
    let zipf = format!("Gets over {large} vs. {small}, Zipf");
    let set = format!("Puts over {large}, Redis listener vs. Kvrocks");
    let get = format!("Gets over {large}, Redis listener vs. Kvrocks");
    #[rustfmt::skip]
    let goals = vec![
        goal(&uniform, itself(loads::LARGE_UNIFORM, loads::SMALL_UNIFORM), Rate, Some((0.3, 0.5))),
        goal(&zipf, itself(loads::LARGE_ZIPF, loads::SMALL_ZIPF), Rate, Some((0.4, 0.7))),
        goal(&set, kvrocks(loads::LISTENER_PUT), Rate, Some((0.5, 1.0))),
        goal(&get, kvrocks(loads::LISTENER_GET), Rate, Some((0.5, 1.0))),
        goal("YCSB E vs. Redis", redis(Workload::YcsbE.name()), Rate, Some((1.0, 2.0))),
        goal("Puts vs. Redis, 256 clients, separate",
            redis(loads::PUT_SEPARATE), Rate, Some((1.7, 2.5))),
        goal("Gets vs. Redis, 256 clients, separate",
            redis(loads::GET_SEPARATE), Rate, Some((0.85, 1.1))),
        goal("Get p99 vs. Redis, 256 clients, separate",
            redis(loads::GET_SEPARATE), P99, Some((1.5, 1.0))),
        goal("Get p50 vs. Redis, 1 client", redis(loads::GET_SINGLE), P50, Some((1.3, 1.1))),
        goal("Put p50 vs. Redis, 1 client", redis(loads::PUT_SINGLE), P50, Some((1.0, 0.8))),
        goal("Unary gRPC puts vs. etcd, not at the head",
            etcd(loads::GRPC_PUT_FORWARDED, loads::GRPC_PUT), Rate, Some((2.5, 4.0))),
        goal("Unary gRPC puts vs. etcd, at the head",
            etcd(loads::GRPC_PUT, loads::GRPC_PUT), Rate, Some((4.0, 6.0))),
        goal("Unary gRPC gets vs. etcd",
            etcd(loads::GRPC_GET, loads::GRPC_GET), Rate, Some((4.0, 6.0))),
        goal("Puts vs. Redis, 256 clients, shared",
            redis(loads::PUT_SHARED), Rate, Some((3.7, 6.0))),
        goal("Gets vs. Redis, 256 clients, shared",
            redis(loads::GET_SHARED), Rate, Some((1.3, 2.0))),
        goal("Puts with 64 shards vs. 1, 1,024 clients",
            itself(loads::MANY_SHARDS_1024, loads::ONE_SHARD_1024), Rate, Some((0.7, 0.95))),
        goal("Puts with 64 shards vs. 1, 256 clients",
            itself(loads::MANY_SHARDS_256, loads::ONE_SHARD_256), Rate, None),
    ];
    goals
}

fn status(ratio: Option<f64>, metric: Metric, target: Option<Target>, errors: u64) -> Status {
    let meets = |ratio, bound| match metric {
        Metric::Rate => ratio >= bound,
        Metric::P50 | Metric::P99 => ratio <= bound,
    };
    match (ratio, target) {
        _ if errors > 0 => Status::Errors,
        (None, _) => Status::Skipped,
        (_, None) => Status::NoTarget,
        (Some(ratio), Some(target)) if meets(ratio, target.aim) => Status::AimMet,
        (Some(ratio), Some(target)) if meets(ratio, target.floor) => Status::FloorMet,
        _ => Status::Missed,
    }
}

#[cfg(test)]
mod tests {
    use super::Status::{AimMet, Errors, FloorMet, Missed};
    use super::*;

    #[test]
    fn rates_must_reach_their_bounds_and_latencies_stay_within_them() {
        let verdicts = |metric, floor, aim, errors| {
            [0.9, 1.0, 2.0, 2.1]
                .map(|it| status(Some(it), metric, Some(Target { floor, aim }), errors))
        };
        assert_eq!(
            verdicts(Metric::Rate, 1.0, 2.0, 0),
            [Missed, FloorMet, AimMet, AimMet]
        );
        assert_eq!(
            verdicts(Metric::P99, 2.0, 1.0, 0),
            [AimMet, AimMet, FloorMet, Missed]
        );
        assert_eq!(verdicts(Metric::Rate, 1.0, 2.0, 1), [Errors; 4]);
    }
}
