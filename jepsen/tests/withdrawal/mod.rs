//! Rule E3, checked exhaustively at small bounds on the production replica and the SDK's plan.
//!
//! The abstract model has no sessions. This search begins with a write whose first attempt is
//! delayed, plays every short sequence of steps, and checks each history for linearizability.

use catena_jepsen::sim::{AnyMutant, Trace};

use crate::exhaustive;

const SETUP: &str = "> nodes 1,2\n> chain 1,2\n> clients 1 1 100 5000\n> client 1 append l a,\n\
                     > run 100\n> delay\n> client 1 append l b,\n";
const STEPS: [&str; 7] = [
    "> full 1\n> full 2\n> hangup 1\n",
    "> room 2\n> room 1\n",
    "> arrive\n",
    "> delay\n> hangup 1\n",
    "> run 150\n",
    "> persist 1\n> deliver 1->2 all\n> persist 2\n",
    "> crash 1\n> config 2\n",
];
const LENGTH: u32 = 5;

fn scripts() -> impl Iterator<Item = String> {
    let end = "> run 1500\n> room 2\n> arrive\n> run 200\n> read 2 l\n";
    exhaustive::sequences(&STEPS, LENGTH).map(move |steps| format!("{SETUP}{steps}{end}"))
}

#[test]
#[ignore = "slow"]
fn no_order_of_late_attempts_refusals_and_failover_executes_a_withdrawn_write() {
    for script in catena_testkit::require::some_of(scripts()) {
        let violation = Trace::from_script(&script).first_violation(None);
        assert_eq!(violation, None, "{script}");
    }
}

#[test]
fn the_search_detects_a_node_mutant_and_a_client_mutant() {
    for name in ["withdrawal-forgotten", "unknown-told-as-failed"] {
        let mutant: AnyMutant = name.parse().expect("a mutant");
        let mut violation = scripts().map(|s| Trace::from_script(&s).first_violation(Some(mutant)));
        assert!(violation.any(|rule| rule.is_some()), "{name}");
    }
}
