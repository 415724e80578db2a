//! The group `shards`: puts to a cluster of 64 shards, against a cluster of one.

use std::time::Duration;

use catena_bench::Workload;

use super::Run;
use crate::BoxError;
use crate::load::Scenario;
use crate::report::loads;
use crate::systems::System;
use crate::systems::servers::Servers;

/// The longest wait for one cluster's compaction before the other is measured.
const SETTLE_LIMIT: Duration = Duration::from_secs(1);

pub(super) async fn measure(run: &mut Run<'_>) -> Result<(), BoxError> {
    let Some(binary) = run.args.binary(System::Catena) else {
        return Ok(());
    };
    let one = Servers::start(System::Catena, binary, &[]).await?;
    let many = Servers::start(System::Catena, binary, &["--shards", "64"]).await?;
    let keys = Workload::Put.keys(run.args.keys, true, None);
    let puts = |clients| Scenario {
        clients,
        ..Scenario::new(Workload::Put, keys.clone(), run.args.seconds).with_long_warm_up()
    };
    let steps = [
        (loads::ONE_SHARD_1024, &one, puts(1_024)),
        (loads::MANY_SHARDS_1024, &many, puts(1_024)),
        (loads::ONE_SHARD_256, &one, puts(256)),
        (loads::MANY_SHARDS_256, &many, puts(256)),
    ];
    run.rounds(&steps, SETTLE_LIMIT).await
}
