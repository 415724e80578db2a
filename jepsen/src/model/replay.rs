//! A trace of the model as a script for the production replicas.
//!
//! The script delivers what a step needs between the two nodes that it names, and nothing else; the stage's oracle
//! judges the replicas. Epoch 1 of the model is epoch 2 of the stage, whose first one is `creating`.

use std::fmt::Write as _;

use super::bounds::Bounds;
use super::step::Step;

/// What the script has to remember between steps.
struct Script {
    text: String,
    /// Members of the newest config.
    members: Vec<u8>,
    writes: u32,
}

/// The script that plays these steps on a stage. Nodes count from 1 there.
#[must_use]
pub fn script(bounds: Bounds, steps: &[Step]) -> String {
    let members: Vec<u8> = (0..bounds.members).collect();
    let all: Vec<u8> = (0..bounds.nodes).collect();
    let mut script = Script {
        text: format!("> nodes {}\n> chain {}\n", names(&all), names(&members)),
        members,
        writes: 0,
    };
    for step in steps {
        script.step(step);
        // Whoever may read does so, and the oracle compares.
        for node in &all {
            script.say(&format!("read {} k", node + 1));
        }
    }
    script.text
}

fn names(nodes: &[u8]) -> String {
    let names: Vec<String> = nodes.iter().map(|n| (n + 1).to_string()).collect();
    names.join(",")
}

impl Script {
    fn say(&mut self, command: &str) {
        let _ = writeln!(self.text, "> {command}");
    }

    /// Everything that is under way between two nodes arrives, and what they answer to it.
    fn pass(&mut self, a: u8, b: u8) {
        for _ in 0..2 {
            self.say(&format!("deliver {}->{} all", a + 1, b + 1));
            self.say(&format!("deliver {}->{} all", b + 1, a + 1));
        }
    }

    /// The node before this one in the newest config.
    fn before(&self, node: u8) -> Option<u8> {
        let at = self.members.iter().position(|m| *m == node)?;
        self.members.get(at.checked_sub(1)?).copied()
    }

    fn config(&mut self) {
        let members = names(&self.members);
        self.say(&format!("config {members} to nobody"));
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Write { node } => {
                self.writes += 1;
                let value = self.writes;
                self.say(&format!("at {} put k v{value}", node + 1));
            }
            Step::Sync { node } => self.say(&format!("persist {}", node + 1)),
            Step::Handshake { from, to }
            | Step::Forward { from, to }
            | Step::Commit { from, to }
            | Step::Learn { from, to } => self.pass(from, to),
            Step::StartRound { .. } => self.say("tick 100"),
            Step::RoundDown { node } => {
                if let Some(before) = self.before(node) {
                    self.say(&format!("deliver {}->{} all", before + 1, node + 1));
                }
            }
            Step::RoundUp { from } => {
                if let Some(before) = self.before(from) {
                    self.say(&format!("deliver {}->{} all", from + 1, before + 1));
                }
            }
            // The model lets time pass at one node only; on the stage it passes everywhere.
            Step::WindowEnds { .. } => self.say("tick 510"),
            Step::Accept { node, epoch } => {
                self.say(&format!("again {} {}", node + 1, epoch + 1));
                self.say(&format!("persist {}", node + 1));
            }
            Step::Remove { kept } => {
                self.members.retain(|m| kept & (1 << m) != 0);
                self.config();
            }
            Step::Append { node } => {
                self.members.push(node);
                self.config();
            }
            Step::AllowDeletion { .. } => {}
            Step::Delete { node, epoch } => {
                self.say(&format!("delete {} {}", node + 1, epoch + 1));
                self.say(&format!("persist {}", node + 1));
            }
            Step::Crash { node, .. } => self.say(&format!("crash {}", node + 1)),
            Step::Restart { node } => self.say(&format!("restart {}", node + 1)),
            Step::SwapDisk { node } => self.say(&format!("empty {}", node + 1)),
            Step::Damage { node } => self.say(&format!("restart {} damaged", node + 1)),
            Step::Break { to } => {
                if let Some(before) = self.before(to) {
                    self.say(&format!("break {}->{}", before + 1, to + 1));
                }
            }
            Step::ReadAdmit { node } => self.say(&format!("admit {} k", node + 1)),
            Step::ReadVerify { node } => self.say(&format!("answer {}", node + 1)),
            // What only a weakened rule does, or a look at the state.
            Step::ReadLook { .. } | Step::LateFrame { .. } | Step::StaleCompletion { .. } => {}
        }
    }
}
