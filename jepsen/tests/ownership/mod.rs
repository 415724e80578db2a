//! Rule E2, checked exhaustively at small bounds on the production replica and the SDK's plan.
//!
//! The abstract model has no sessions. This search starts while the opening of a client's session
//! is in flight, and plays every short sequence of that client's writes, another user's requests in
//! its session, replication, a restart and a failover.

use catena_jepsen::sim::{AnyMutant, Fault, Faults, Setup, Trace, simulate};

use crate::exhaustive;

const SETUP: &str = "> nodes 1,2\n> chain 1,2\n> clients 1 1 100 5000\n> users\n\
                     > client 1 append l a,\n";
/// The steps. `#` stands for the step's position, which makes every appended value unique. The
/// other user calls both nodes, so it reaches the head.
const STEPS: [&str; 7] = [
    "> client 1 append l x#,\n",
    "> at 1 del k @1/0/1 by=intruder\n> at 2 del k @1/0/1 by=intruder\n",
    "> at 1 close 1 by=intruder\n> at 2 close 1 by=intruder\n",
    "> persist 1\n> deliver 1->2 all\n> persist 2\n",
    "> stabilize\n",
    "> crash 2\n> restart 2\n",
    "> crash 1\n> config 2\n> run 2500\n",
];
const LENGTH: u32 = 4;

fn scripts() -> impl Iterator<Item = String> {
    exhaustive::sequences(&STEPS, LENGTH)
        .map(|steps| format!("{SETUP}{steps}> run 500\n> read 2 l\n"))
}

fn mutant() -> Option<AnyMutant> {
    Some("owner-ignored".parse().expect("a mutant"))
}

#[test]
#[ignore = "slow"]
fn no_order_of_foreign_requests_restarts_and_failover_gives_a_session_away() {
    for script in scripts() {
        let violation = Trace::from_script(&script).first_violation(None);
        assert_eq!(violation, None, "{script}");
    }
}

#[test]
fn the_search_detects_the_mutant() {
    let mut rules = scripts().filter_map(|s| Trace::from_script(&s).first_violation(mutant()));
    assert!(rules.any(|rule| rule.starts_with("E2")));
}

#[test]
fn random_runs_with_an_intruder_detect_the_mutant() {
    let setup = Setup {
        faults: Faults::only([Fault::ForeignSession]),
        mutant: mutant(),
        ..Setup::new(800)
    };
    let mut failures = (0..40).filter_map(|seed| simulate(seed, &setup).err());
    assert!(failures.any(|failure| failure.rule.starts_with("E2")));
}
