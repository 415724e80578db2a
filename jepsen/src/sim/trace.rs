//! A run as a script: recording, replay and shrinking.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::cluster::Cluster;
use super::mutants::AnyMutant;

/// The rule name under which a replica's panic is reported.
pub(super) const PANIC: &str = "a replica's own invariants";

/// The budget for shrinking one failure: commands executed plus simulated time in units of 10 ms.
const WORK_MAX: u64 = 3_000_000;

/// The commands of a run, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    lines: Vec<String>,
}

impl Trace {
    /// Returns the script's commands in order, without their `> ` prefix.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        &self.lines
    }

    /// Extracts the commands, the lines that start with `> `, from a script.
    #[must_use]
    pub fn from_script(text: &str) -> Self {
        let lines = text.lines().filter_map(|line| line.strip_prefix("> "));
        Self {
            lines: lines.map(str::to_owned).collect(),
        }
    }

    /// Replays the script and returns the first violated rule; a replica's panic counts as one.
    /// Returns `None` if no rule is violated, or if the script itself first violates a membership
    /// rule (M1 to M5).
    #[must_use]
    pub fn violated_rule(&self, mutant: Option<AnyMutant>) -> Option<&'static str> {
        rule_broken_by(&self.lines, mutant, MembershipRules::Enforced).0
    }

    /// Like [`Trace::violated_rule`], but allows the script to violate the membership rules, as a
    /// mutant's directed schedule may.
    #[must_use]
    pub fn first_violation(&self, mutant: Option<AnyMutant>) -> Option<&'static str> {
        rule_broken_by(&self.lines, mutant, MembershipRules::Ignored).0
    }

    /// Replays the script and returns every command, message and event, followed by the verdict.
    #[must_use]
    pub fn transcript(&self, mutant: Option<AnyMutant>) -> String {
        let end = match self.first_violation(mutant) {
            Some(rule) => format!("broken: {rule}"),
            None => "every rule held".to_owned(),
        };
        format!("{}{end}\n", self.replay_with_output(mutant))
    }

    /// Appends a command and executes it.
    pub(super) fn play(&mut self, world: &mut Cluster, line: String) {
        // Append first, so that the trace includes a command on which a replica panics.
        self.lines.push(line);
        let played = self.lines.last().map(|line| world.execute(line));
        debug_assert!(matches!(played, Some(Ok(()))), "{played:?}");
    }

    /// Formats the commands as a scenario file.
    #[must_use]
    pub fn to_script(&self) -> String {
        self.lines.iter().map(|l| format!("> {l}\n")).collect()
    }

    /// Replays the script and returns each command followed by its output, like a golden
    /// transcript.
    pub(super) fn replay_with_output(&self, mutant: Option<AnyMutant>) -> String {
        let mut world = Cluster::new(mutant);
        let mut output = String::new();
        for line in &self.lines {
            output.push_str(&format!("> {line}\n"));
            // The run's failure may be a panic in this command.
            let played = catch_unwind(AssertUnwindSafe(|| world.execute(line)));
            output.push_str(&world.take_transcript());
            if played.is_err() {
                break;
            }
        }
        output
    }

    /// Returns the shortest trace found that still violates `rule`, by removing ever smaller chunks
    /// of commands (delta debugging).
    #[must_use]
    pub fn shrunk(&self, mutant: Option<AnyMutant>, rule: &str) -> Self {
        let violates = |lines: &[String]| {
            let (found, work) = rule_broken_by(lines, mutant, MembershipRules::Enforced);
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

/// The handling of a replay in which the script itself violates a membership rule (M1 to M5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MembershipRules {
    Enforced,
    Ignored,
}

/// Replays the commands. Returns the violated rule and the cost, in the unit of [`WORK_MAX`].
fn rule_broken_by(
    lines: &[String],
    mutant: Option<AnyMutant>,
    rules: MembershipRules,
) -> (Option<&'static str>, u64) {
    let mut world = Cluster::new(mutant);
    world.quiet = true;
    let found = catch_unwind(AssertUnwindSafe(|| replay(&mut world, lines, rules)));
    let work = lines.len() as u64 + world.now.as_millis() / 10;
    (found.unwrap_or(Some(PANIC)), work)
}

fn replay(world: &mut Cluster, lines: &[String], rules: MembershipRules) -> Option<&'static str> {
    for line in lines {
        // Shrinking may have removed a command that this one depends on.
        if world.execute(line).is_err() {
            continue;
        }
        world.take_transcript();
        if rules == MembershipRules::Enforced && world.invalid_step().is_some() {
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
    fn shrinking_keeps_only_the_commands_that_cause_the_violation() {
        let mut lines: Vec<String> = ["nodes 1,2,3", "chain 1,2,3", "config 1,2 to 1"]
            .map(str::to_owned)
            .to_vec();
        for at in 0..20 {
            lines.insert(2, format!("tick {at}"));
        }
        let trace = Trace { lines };
        let mutant = Some(AnyMutant::Replica(Mutant::ConfigBeforePersist));
        let rule = trace.violated_rule(mutant).expect("a violation");
        let shrunk = trace.shrunk(mutant, rule);
        assert_eq!(shrunk.lines(), ["nodes 1,2,3", "chain 1,2,3"]);
    }
}
