//! A slice of the simulation for every build; `catena jepsen sim --seeds A..B` runs as many as one likes.
#![allow(
    clippy::disallowed_methods,
    missing_docs,
    reason = "a test reads its scripts"
)]

use std::ops::Range;

use catena_jepsen::sim::{ConfigSource, Fault, Faults, Setup, Summary, Trace, run, simulate};

fn setup(company: ConfigSource, steps: u64) -> Setup {
    Setup {
        company: Some(company),
        ..Setup::new(steps)
    }
}

fn holds(seeds: Range<u64>, setup: &Setup) -> Summary {
    match run(seeds, setup) {
        Ok(summary) => summary,
        Err(failure) => {
            let failure = failure.shrunk();
            panic!("{failure}\n{}", failure.details());
        }
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for company in [ConfigSource::Alone, ConfigSource::Masters] {
        for seed in 0..4 {
            let one = simulate(seed, &setup(company, 800)).expect("it holds");
            let two = simulate(seed, &setup(company, 800)).expect("it holds");
            assert!(one.trace.lines().len() > 100);
            // The digest is of every command, and of all that was said.
            assert_eq!(one, two);
        }
    }
}

#[test]
fn a_slice_of_seeds_holds() {
    let summary = holds(0..600, &setup(ConfigSource::Alone, 2_000));
    assert!(
        summary.committed > 10_000
            && summary.epochs > 1_000
            && summary.shards > summary.seeds * 3 / 2,
        "{}",
        summary.to_text()
    );
}

#[test]
fn a_slice_of_seeds_with_masters_holds() {
    let summary = holds(0..400, &setup(ConfigSource::Masters, 1_200));
    assert!(
        summary.committed > 5_000 && summary.epochs > 1_500,
        "{}",
        summary.to_text()
    );
}

#[test]
fn only_the_faults_that_were_asked_for_happen() {
    let faults = Faults::only([Fault::Crash, Fault::Pause]);
    let setup = Setup {
        faults,
        ..Setup::new(800)
    };
    let summary = holds(0..20, &setup);
    let kinds: Vec<Fault> = summary.faults.into_keys().collect();
    assert_eq!(kinds, [Fault::Crash, Fault::Pause]);
}

/// What the simulation found in our own code, shrunk. With the mend taken out, each of these scripts breaks a rule.
#[test]
fn scripts_that_once_broke_a_rule_hold() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions");
    let files: Vec<_> = std::fs::read_dir(folder)
        .expect("the folder")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    assert!(!files.is_empty(), "there are scripts");
    let mut broken = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).expect("a script");
        if let Some(rule) = Trace::from_script(&text).violated_rule(None) {
            broken.push(format!("{}: {rule}", file.display()));
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}
