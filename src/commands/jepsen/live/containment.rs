//! `catena jepsen live --workload containment`: blocks one chain, and measures the other.

use std::process::ExitCode;

use catena_jepsen::live::containment::{
    Measurement, {self},
};
use catena_jepsen::live::testbed::{Sandbox, Testbed};

use super::{LiveArgs, cluster};
use crate::cli::exit::Failure;
use crate::cli::output::{Output, note};
use crate::dev::layout::Layout;

/// Runs the workload and returns its verdict as the exit status.
pub(super) async fn run(
    args: &LiveArgs,
    sandbox: &Sandbox,
    seed: u64,
    output: &mut Output,
) -> Result<ExitCode, Failure> {
    let (layout, members) = (Layout::open(args.dir.as_deref())?, super::members(args));
    let testbed = Testbed::new(sandbox, &members).await;
    let testbed = testbed.map_err(|why| super::testbed_failed(&why))?;
    let mut description = cluster::describe(args, &testbed)?;
    if let Some(bootstrap) = &mut description.to_bootstrap {
        // The chains must differ, so that one can be blocked alone.
        bootstrap.nodes = args.nodes;
        bootstrap.split_keys = vec![containment::SPLIT_KEY.into()];
    }
    let setup = cluster::Setup::default();
    cluster::start(args, seed, &layout, &description, &testbed, setup).await?;
    let progress = |line: &str| note(&format!("{line}\n"));
    let measured = tokio::select! {
        measured = Box::pin(containment::run(&testbed, super::length(args), &progress)) => measured,
        () = sandbox.stop_requested() => Err("the run was stopped".into()),
    };
    testbed.kill_all(&members).await;
    let help = "pass --dir DIR to keep the logs of the processes";
    let measurements = measured.map_err(|why| Failure::local("jepsen live", why, help))?;
    for measurement in &measurements {
        if output.is_json() {
            output.json(measurement)?;
        } else {
            output.line(to_text(measurement).as_bytes())?;
        }
    }
    output.flush()?;
    let has_passed = measurements.iter().all(Measurement::has_passed);
    Ok(ExitCode::from(u8::from(!has_passed)))
}

fn to_text(measurement: &Measurement) -> String {
    let Measurement {
        stopped,
        request,
        kept,
        errors,
    } = measurement;
    let verdict = if measurement.has_passed() {
        "ok"
    } else {
        "FAILED"
    };
    let errors = errors
        .iter()
        .map(|(error, count)| format!("\n  {count} times: {error}"));
    format!(
        "{verdict:<7}without node {stopped}, {request} keeps {:.0} % of its throughput{}",
        100.0 * kept,
        String::from_iter(errors)
    )
}
