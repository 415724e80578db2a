//! The groups `clients`, `latency` and `values`: puts and gets beside etcd and Redis.

use std::time::Duration;

use catena_bench::Workload;

use super::{Run, on_each};
use crate::BoxError;
use crate::args::{Args, Group};
use crate::load::{Connections, Scenario};
use crate::report::loads;
use crate::report::results::Point;
use crate::systems::System;
use crate::systems::servers::Servers;

/// Fractions of the peak rate at which latency is measured for the plots.
const FRACTIONS: [f64; 5] = [0.1, 0.25, 0.5, 0.75, 0.9];
/// The number of clients in an open loop, which bounds the operations in flight.
const OPEN_CLIENTS: usize = 1_024;
/// The longest wait for the compaction that follows a measurement with large values.
const COOL_DOWN: Duration = Duration::from_secs(3);

fn scenario(args: &Args, workload: Workload) -> Scenario {
    Scenario::new(
        workload,
        workload.keys(args.keys, false, None),
        args.seconds,
    )
}

/// Measures the groups `clients` and `latency`.
pub(super) async fn small_values(run: &mut Run<'_>) -> Result<(), BoxError> {
    let all = run.start(&System::REPLICATED).await?;
    let (put, get) = (
        scenario(run.args, Workload::Put),
        scenario(run.args, Workload::Get),
    );
    for servers in &all {
        run.preload(servers, &get.keys, false).await?;
        // Fills the caches.
        run.sample(servers, &get).await?;
    }
    let single = |base: &Scenario| Scenario {
        clients: 1,
        ..base.clone()
    };
    let separate = |base: &Scenario| Scenario {
        connections: Connections::Separate,
        ..base.clone().with_long_warm_up()
    };
    let mut scenarios = vec![
        (loads::PUT_SINGLE, single(&put)),
        (loads::PUT_SHARED, put.clone()),
        (loads::PUT_SEPARATE, separate(&put)),
        (loads::GET_SINGLE, single(&get)),
        (loads::GET_SHARED, get.clone()),
        (loads::GET_SEPARATE, separate(&get)),
    ];
    if !run.args.includes(Group::Clients) {
        // The open loops need the peak rates.
        scenarios.retain(|(name, _)| [loads::PUT_SHARED, loads::GET_SHARED].contains(name));
    }
    run.rounds(&on_each(&all, &scenarios), Duration::ZERO)
        .await?;
    if run.args.includes(Group::Latency) {
        latency(run, &all).await?;
    }
    Ok(())
}

async fn latency(run: &mut Run<'_>, all: &[Servers]) -> Result<(), BoxError> {
    let half_rate = |servers| {
        (
            loads::PUT_HALF_RATE,
            servers,
            open_loop(run, servers, Workload::Put, 0.5),
        )
    };
    let steps = Vec::from_iter(all.iter().map(half_rate));
    run.rounds(&steps, Duration::ZERO).await?;
    if run.args.no_plots {
        return Ok(());
    }
    for workload in [Workload::Put, Workload::Get] {
        for servers in all {
            let system = servers.system;
            run.progress(&format!(
                "latency of {}s against throughput, {}",
                workload.name(),
                system.name()
            ));
            for fraction in FRACTIONS {
                let mut scenario = open_loop(run, servers, workload, fraction);
                // The plots have thirty points, and decide no goal.
                scenario.duration /= 2;
                let sample = run.sample(servers, &scenario).await?;
                run.results.points.push(Point {
                    workload,
                    system,
                    sample,
                });
            }
        }
    }
    Ok(())
}

/// Returns an open loop at a fraction of the throughput of the closed loop with 256 clients.
fn open_loop(run: &Run<'_>, servers: &Servers, workload: Workload, fraction: f64) -> Scenario {
    let peak = match workload {
        Workload::Get => loads::GET_SHARED,
        _ => loads::PUT_SHARED,
    };
    let peak = run
        .results
        .spread((peak, servers.system), |it| Some(it.per_second));
    Scenario {
        clients: OPEN_CLIENTS,
        rate: Some(fraction * peak.map_or(0.0, |peak| peak.median)),
        ..scenario(run.args, workload)
    }
}

/// Measures the group `values`.
pub(super) async fn large_values(run: &mut Run<'_>) -> Result<(), BoxError> {
    let all = run.start(&System::REPLICATED).await?;
    let put = |value_bytes| Scenario {
        clients: 64,
        value_bytes,
        ..scenario(run.args, Workload::Put)
    };
    let scenarios = [
        (loads::PUT_4_KIB, put(4 << 10)),
        (loads::PUT_64_KIB, put(64 << 10)),
    ];
    run.rounds(&on_each(&all, &scenarios), COOL_DOWN).await
}
