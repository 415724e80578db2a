//! A run as a script of the stage's language: it can be read, replayed, shrunk, and kept as a golden scenario.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::cluster::Cluster;
use super::mutants::AnyMutant;

/// The name under which a panic of a replica counts as a broken rule.
pub(super) const PANIC: &str = "a replica's own invariants";

/// What shrinking a failure may cost: commands played, and simulated time in units of ten milliseconds.
const WORK_MAX: u64 = 3_000_000;

/// Every command of a run, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    lines: Vec<String>,
}

impl Trace {
    /// The commands.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        &self.lines
    }

    /// The commands of a script; all else in it is left out.
    #[must_use]
    pub fn from_script(text: &str) -> Self {
        let lines = text.lines().filter_map(|line| line.strip_prefix("> "));
        Self {
            lines: lines.map(str::to_owned).collect(),
        }
    }

    /// The rule that the run breaks when it is played again, if it does; a panic of a replica counts as one.
    #[must_use]
    pub fn violated_rule(&self, mutant: Option<AnyMutant>) -> Option<&'static str> {
        rule_broken_by(&self.lines, mutant, Rules::Kept).0
    }

    /// As [`Trace::violated_rule`], also when the script breaks rules M itself, as a directed schedule may.
    #[must_use]
    pub fn first_violation(&self, mutant: Option<AnyMutant>) -> Option<&'static str> {
        rule_broken_by(&self.lines, mutant, Rules::Bent).0
    }

    /// Plays it, and tells every command, message and event, and the broken rule if there is one.
    #[must_use]
    pub fn transcript(&self, mutant: Option<AnyMutant>) -> String {
        let end = match self.first_violation(mutant) {
            Some(rule) => format!("broken: {rule}"),
            None => "every rule held".to_owned(),
        };
        format!("{}{end}\n", self.told(mutant))
    }

    /// Adds a command, and plays it.
    pub(super) fn play(&mut self, world: &mut Cluster, line: String) {
        // Noted first: it may be the one that a replica does not survive.
        self.lines.push(line);
        let played = self.lines.last().map(|line| world.execute(line));
        debug_assert!(matches!(played, Some(Ok(()))), "{played:?}");
    }

    /// The script as a file of scenarios has it.
    #[must_use]
    pub fn to_script(&self) -> String {
        self.lines.iter().map(|l| format!("> {l}\n")).collect()
    }

    /// The script with everything that is said at each command, as a golden scenario has it.
    pub(super) fn told(&self, mutant: Option<AnyMutant>) -> String {
        let mut world = Cluster::new(mutant);
        let mut told = String::new();
        for line in &self.lines {
            told.push_str(&format!("> {line}\n"));
            // The run's failure may be that a replica did not survive this command.
            let played = catch_unwind(AssertUnwindSafe(|| world.execute(line)));
            told.push_str(&world.take_transcript());
            if played.is_err() {
                break;
            }
        }
        told
    }

    /// The shortest trace that was found that breaks the same rule: parts are left out as long as it does.
    #[must_use]
    pub fn shrunk(&self, mutant: Option<AnyMutant>, rule: &str) -> Self {
        let violates = |lines: &[String]| {
            let (found, work) = rule_broken_by(lines, mutant, Rules::Kept);
            (found == Some(rule), work)
        };
        let (again, mut work) = violates(&self.lines);
        if !again {
            return self.clone();
        }
        let mut lines = self.lines.clone();
        let mut part = lines.len().div_ceil(2).max(1);
        while work < WORK_MAX {
            let mut at = 0;
            let mut any = false;
            while at < lines.len() && work < WORK_MAX {
                let mut fewer = lines.clone();
                fewer.drain(at..(at + part).min(lines.len()));
                let (still, cost) = violates(&fewer);
                work += cost;
                if still {
                    lines = fewer;
                    any = true;
                } else {
                    at += part;
                }
            }
            if part == 1 && !any {
                break;
            }
            part = (part / 2).max(1);
        }
        Self { lines }
    }
}

/// Whether a script that breaks rules M itself proves anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rules {
    Kept,
    Bent,
}

/// The rule that these commands break, and what it cost to find out.
fn rule_broken_by(
    lines: &[String],
    mutant: Option<AnyMutant>,
    rules: Rules,
) -> (Option<&'static str>, u64) {
    let mut world = Cluster::new(mutant);
    world.quiet = true;
    let found = catch_unwind(AssertUnwindSafe(|| replay(&mut world, lines, rules)));
    let work = lines.len() as u64 + world.now.as_millis() / 10;
    (found.unwrap_or(Some(PANIC)), work)
}

fn replay(world: &mut Cluster, lines: &[String], rules: Rules) -> Option<&'static str> {
    for line in lines {
        // A command may make no sense any more without those that were left out.
        if world.execute(line).is_err() {
            continue;
        }
        world.take_transcript();
        if rules == Rules::Kept && world.invalid_step().is_some() {
            return None;
        }
        if let Some(violation) = world.oracle.violation() {
            return Some(violation.rule);
        }
    }
    world.check_history();
    world.oracle.violation().map(|violation| violation.rule)
}

#[cfg(test)]
mod tests {
    use catena_chainnode::replica::Mutant;

    use super::*;

    #[test]
    fn a_trace_shrinks_to_what_breaks_the_rule() {
        let mut lines: Vec<String> = ["nodes 1,2,3", "chain 1,2,3", "config 1,2 to 1"]
            .map(str::to_owned)
            .to_vec();
        for at in 0..20 {
            lines.insert(2, format!("tick {at}"));
        }
        let trace = Trace { lines };
        let mutant = Some(AnyMutant::Replica(Mutant::ConfigBeforePersist));
        let rule = trace.violated_rule(mutant).expect("it breaks a rule");
        let shrunk = trace.shrunk(mutant, rule);
        assert_eq!(shrunk.lines(), ["nodes 1,2,3", "chain 1,2,3"]);
    }
}
