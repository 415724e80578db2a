//! The space that changes of quotas take in the state.

use crate::state::access::run;
use crate::state::script::Script;

#[test]
fn only_the_config_and_one_delta_store_the_quotas() {
    let mut script = Script::new();
    run(&mut script, "create 1; register 1; level 6");
    let state = run(
        &mut script,
        "quota a lru; register 2; quota b lru; quota c lru",
    );
    let json = serde_json::to_string(&state).expect("JSON");
    assert_eq!(json.matches("\"prefixes\"").count(), 2);
    script.checker.assert_every_version_catches_up();
}
