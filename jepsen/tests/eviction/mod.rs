//! Rule E1, checked exhaustively at small bounds on the production replica and the SDK's plan.
//!
//! The abstract model has no sessions. This search plays every short sequence of steps on a shard
//! whose clients compete for one slot, and checks each history for linearizability.

use catena_jepsen::sim::{AnyMutant, Trace};

use crate::exhaustive;

const SETUP: &str = "> nodes 1,2\n> chain 1,2\n> sessions 2 1\n> clients 2 2 100 5000\n\
                     > client 2 append l a,\n> run 100\n> client 1 append l b,\n> run 100\n";
/// The steps. `#` stands for the step's position, which makes every appended value unique.
const STEPS: [&str; 6] = [
    "> client 1 append l x#,\n",
    "> client 2 append l y#,\n",
    "> hangup 1\n",
    "> stabilize\n",
    "> persist 1\n> deliver 1->2 all\n> persist 2\n",
    "> crash 1\n> config 2\n",
];
const LENGTH: u32 = 5;

fn scripts() -> impl Iterator<Item = String> {
    exhaustive::sequences(&STEPS, LENGTH)
        .map(|steps| format!("{SETUP}{steps}> run 1500\n> read 2 l\n"))
}

#[test]
#[ignore = "slow"]
fn no_order_of_evictions_lost_responses_and_failover_breaks_exactly_once() {
    for script in catena_testkit::require::some_of(scripts()) {
        let violation = Trace::from_script(&script).first_violation(None);
        assert_eq!(violation, None, "{script}");
    }
}

#[test]
fn the_search_detects_a_node_mutant_and_a_client_mutant() {
    for name in ["evicted-session-writes", "session-replaced-after-try"] {
        let mutant: AnyMutant = name.parse().expect("a mutant");
        let mut violation = scripts().map(|s| Trace::from_script(&s).first_violation(Some(mutant)));
        assert!(violation.any(|rule| rule.is_some()), "{name}");
    }
}
