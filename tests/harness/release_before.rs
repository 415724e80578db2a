//! The release before this one, for tests in which both work side by side.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// The commit of catena 0.2, which it is built from.
const COMMIT: &str = "716050a40443faaa4f176a38f0b2b21910603f66";
/// Its binary, if there is one already.
const VARIABLE: &str = "CATENA_RELEASE_BEFORE";
/// The name by which `CATENA_REQUIRE` asks for it.
const NAME: &str = "release-before";

/// Its binary: the one that `CATENA_RELEASE_BEFORE` names, or the one that was built earlier; built now if
/// `CATENA_REQUIRE` asks for it by name, which takes as long as a whole build. `None`: say so and skip the test.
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
    // Several tests ask at once, and one of them builds it.
    static BUILDING: Mutex<()> = Mutex::new(());
    let _building = BUILDING.lock();
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folder = here.join("target/release-before").join(COMMIT);
    let built = folder.join("target/debug/catena");
    if built.is_file() {
        return Some(built);
    }
    // `all` does not mean it: CI has no time for a second build.
    let required = std::env::var("CATENA_REQUIRE").unwrap_or_default();
    if !required.split(',').any(|word| word.trim() == NAME) {
        eprintln!(
            "skipped: {VARIABLE} names no binary of commit {COMMIT} (CATENA_REQUIRE={NAME} builds one)"
        );
        return None;
    }
    let source = folder.join("source");
    let archive = folder.join("source.tar");
    std::fs::create_dir_all(&source).expect("a directory under target/");
    // A shallow clone lacks the commit; `git fetch --unshallow` gets it.
    let mut git = Command::new("git");
    git.current_dir(here).args(["archive", COMMIT, "--output"]);
    must(git.arg(&archive));
    let mut tar = Command::new("tar");
    must(tar.current_dir(&source).arg("-xf").arg(&archive));
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    must(
        Command::new(cargo)
            .current_dir(&source)
            .env("CARGO_TARGET_DIR", folder.join("target"))
            .args(["build", "--quiet", "--locked", "--bin", "catena"]),
    );
    Some(built)
}

#[track_caller]
fn must(command: &mut Command) {
    let status = command.status();
    assert!(
        status.as_ref().is_ok_and(std::process::ExitStatus::success),
        "{command:?}: {status:?}"
    );
}
