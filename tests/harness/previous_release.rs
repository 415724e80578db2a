//! Finds or builds the previous release, for mixed-version tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// The commit of catena 0.2.
const COMMIT: &str = "716050a40443faaa4f176a38f0b2b21910603f66";
/// The environment variable that names an existing binary of the release.
const VARIABLE: &str = "CATENA_RELEASE_BEFORE";
/// The release's name in `CATENA_REQUIRE`.
const NAME: &str = "release-before";

/// Returns the binary named by `CATENA_RELEASE_BEFORE`, or one built earlier. Otherwise builds it
/// if `CATENA_REQUIRE` lists it by name, which takes a full build. Returns `None`, after printing a
/// notice, if the test should be skipped.
#[track_caller]
pub(crate) fn binary() -> Option<PathBuf> {
    if let Some(named) = std::env::var_os(VARIABLE) {
        let named = PathBuf::from(named);
        assert!(
            named.is_file(),
            "{VARIABLE}: there is no {}",
            named.display()
        );
        return Some(named);
    }
    // Tests call this concurrently; only one of them builds.
    static BUILDING: Mutex<()> = Mutex::new(());
    let _building = BUILDING.lock();
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let dir = here.join("target/release-before").join(COMMIT);
    let built = dir.join("target/debug/catena");
    if built.is_file() {
        return Some(built);
    }
    // `all` does not include the release, because a second build is too slow for every CI run.
    let required = std::env::var("CATENA_REQUIRE").unwrap_or_default();
    if !required.split(',').any(|word| word.trim() == NAME) {
        eprintln!(
            "skipped: {VARIABLE} names no binary of commit {COMMIT} (CATENA_REQUIRE={NAME} builds one)"
        );
        return None;
    }
    let source = dir.join("source");
    let archive = dir.join("source.tar");
    std::fs::create_dir_all(&source).expect("a directory under target/");
    // A shallow clone lacks the commit; `git fetch --unshallow` gets it.
    let mut git = Command::new("git");
    git.current_dir(here).args(["archive", COMMIT, "--output"]);
    run_checked(git.arg(&archive));
    let mut tar = Command::new("tar");
    run_checked(tar.current_dir(&source).arg("-xf").arg(&archive));
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    run_checked(
        Command::new(cargo)
            .current_dir(&source)
            .env("CARGO_TARGET_DIR", dir.join("target"))
            .args(["build", "--quiet", "--locked", "--bin", "catena"]),
    );
    Some(built)
}

#[track_caller]
fn run_checked(command: &mut Command) {
    let status = command.status();
    assert!(
        status.as_ref().is_ok_and(std::process::ExitStatus::success),
        "{command:?}: {status:?}"
    );
}
