//! The group `ycsb`: YCSB's core workloads beside etcd and Redis.

use std::time::Duration;

use catena_bench::Workload;

use super::{Run, on_each};
use crate::BoxError;
use crate::load::{Connections, Scenario};
use crate::report::loads;
use crate::systems::System;

pub(super) async fn measure(run: &mut Run<'_>) -> Result<(), BoxError> {
    let args = run.args;
    let scenario = |workload: Workload| Scenario {
        clients: loads::YCSB_CLIENTS,
        // As in YCSB, where each thread has its own client.
        connections: Connections::Separate,
        ..Scenario::new(
            workload,
            workload.keys(args.keys, false, None),
            args.seconds,
        )
    };
    let all = run.start(&System::REPLICATED).await?;
    for servers in &all {
        run.preload(servers, &scenario(Workload::YcsbC).keys, true)
            .await?;
    }
    // The workloads that insert come last, as YCSB recommends, so the others see the same data.
    for inserts in [false, true] {
        let workloads = loads::YCSB.iter().filter(|(workload, _)| {
            workload.inserts() == inserts && args.includes_workload(*workload)
        });
        let scenarios = Vec::from_iter(workloads.map(|(it, _)| (it.name(), scenario(*it))));
        run.rounds(&on_each(&all, &scenarios), Duration::ZERO)
            .await?;
    }
    Ok(())
}
