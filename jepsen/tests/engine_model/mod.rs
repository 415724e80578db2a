//! A seeded model test of each storage engine against a `BTreeMap`.
//!
//! Buffers are tiny, so flushes and compactions happen within milliseconds. The test uses only the
//! public `Engine` API and knows nothing about an engine's files.
//!
//! - `workload`: the steps that a seed generates;
//! - `model`: the expected state, and the states that a crash may leave;
//! - `check`: comparisons between the engine and the model;
//! - `run`: executes the steps, with restarts, kills, power cuts and a full disk.
//!
//! `CATENA_TEST_SEED` is the first seed and `CATENA_TEST_SEEDS` the number of seeds. A seed fixes
//! the steps, but not the timing of an engine's background threads. Faults need root and
//! `/dev/fuse`; without them each crash is a restart without a flush. To narrow a failure down,
//! `CATENA_TEST_SKIP` names steps to leave out, such as `FillDisk,Crash`.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the test uses files and threads"
)]

mod check;
mod model;
mod run;
mod workload;

use std::panic::{AssertUnwindSafe, catch_unwind};

use catena_chainnode::engine::EngineKind;
use catena_jepsen::live::disks::FaultyDisk;
use catena_testkit::require;
use parking_lot::Mutex;

use self::run::Coverage;

/// The first seed of the default run. Its range includes seed 10, in which catena 0.2 resurrects a
/// deleted key.
const FIRST_SEED_DEFAULT: u64 = 6;
const SEEDS_DEFAULT: u64 = 6;

/// The lock that serializes the tests. A mount starts a process, which holds the file locks of all
/// threads until it has called `exec`. An engine that reopens in another test at that moment would
/// find its directory locked.
static ONE_TEST_AT_A_TIME: Mutex<()> = Mutex::new(());

fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let number = text.parse();
    Some(number.unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

fn matches_the_model(kind: EngineKind) {
    let _serial = ONE_TEST_AT_A_TIME.lock();
    let has_faults = kind != EngineKind::Memory
        && FaultyDisk::available()
            .inspect_err(|why| require::skip("fuse", why))
            .is_ok();
    let first = number_from_env("CATENA_TEST_SEED").unwrap_or(FIRST_SEED_DEFAULT);
    let count = number_from_env("CATENA_TEST_SEEDS").unwrap_or(SEEDS_DEFAULT);
    let skipped = std::env::var("CATENA_TEST_SKIP").unwrap_or_default();
    let mut coverage = Coverage::default();
    for seed in first..first.saturating_add(count) {
        let run = AssertUnwindSafe(|| run::run(kind, seed, has_faults, &skipped, &mut coverage));
        if let Err(why) = catch_unwind(run).unwrap_or_else(|_| Err("a panic, see above".into())) {
            panic!(
                "{kind}, seed {seed}: {why}\nrepeat with: CATENA_TEST_SEED={seed} \
                 CATENA_TEST_SEEDS=1 CATENA_TEST_SKIP={skipped} CATENA_TEST_SLOW=1 \
                 cargo test --workspace --test main -- --ignored engine_model::{kind}"
            );
        }
    }
    eprintln!("{kind}, {count} seeds from {first}: {coverage:?}");
    if has_faults && skipped.is_empty() && count >= SEEDS_DEFAULT {
        let is_covered = coverage.crashes_within_a_step > 0 && coverage.batches_lost > 0;
        assert!(is_covered, "the crashes tested nothing: {coverage:?}");
    }
}

#[test]
#[ignore = "slow"]
fn fjall_matches_the_model() {
    matches_the_model(EngineKind::Fjall);
}

#[test]
#[ignore = "slow"]
fn sled_matches_the_model() {
    if require::skips_long_check() {
        return;
    }
    matches_the_model(EngineKind::Sled);
}

#[test]
#[ignore = "slow"]
fn memory_matches_the_model() {
    matches_the_model(EngineKind::Memory);
}
