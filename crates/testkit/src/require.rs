//! Skips tests whose prerequisites are missing, or fails them if `CATENA_REQUIRE` lists the
//! prerequisite.

/// Reports that the calling test is skipped because `prerequisite` is missing. The test must then
/// return.
///
/// # Panics
/// If `CATENA_REQUIRE` is `all`, or a comma-separated list that contains `prerequisite`.
#[track_caller]
pub fn skip(prerequisite: &str, why: &str) {
    let required = std::env::var("CATENA_REQUIRE").unwrap_or_default();
    assert!(
        !is_required(&required, prerequisite),
        "CATENA_REQUIRE={required} requires {prerequisite}, which is unavailable: {why}"
    );
    report(&format!(
        "no {prerequisite}: {why} (CATENA_REQUIRE={prerequisite} makes this a failure)"
    ));
}

/// Returns true if `CATENA_TEST_SLOW` asks for the long checks, which CI leaves out.
#[must_use]
pub fn is_long_run() -> bool {
    std::env::var_os("CATENA_TEST_SLOW").is_some()
}

/// Returns true, and prints the reason, if the calling test must return because it is a long check.
#[must_use]
pub fn skips_long_check() -> bool {
    if !is_long_run() {
        report("it runs only with CATENA_TEST_SLOW=1");
    }
    !is_long_run()
}

/// Returns all `cases` of an enumeration in a long run, and otherwise every seventh.
pub fn some_of<T>(cases: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    cases.step_by(if is_long_run() { 1 } else { 7 })
}

/// Returns the size of a random sample: `long` in a long run, and otherwise a fifth of that.
#[must_use]
pub fn sample(long: u32) -> u32 {
    if is_long_run() { long } else { long / 5 }
}

/// Reports that the calling test is skipped. The test runner would hide the output of `eprintln!`.
pub fn report(why: &str) {
    let thread = std::thread::current();
    let line = format!("\nSKIPPED {}: {why}\n", thread.name().unwrap_or("a test"));
    let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
}

fn is_required(list: &str, prerequisite: &str) -> bool {
    list.split(',')
        .map(str::trim)
        .any(|word| word == "all" || word == prerequisite)
}

#[cfg(test)]
mod tests {
    use super::is_required;

    #[test]
    fn a_list_requires_its_entries_and_all_requires_everything() {
        for list in ["all", "x", "a,x", "a, x ,b"] {
            assert!(is_required(list, "x"), "{list}");
        }
        for list in ["", "a", "a,b", "xy"] {
            assert!(!is_required(list, "x"), "{list}");
        }
    }
}
