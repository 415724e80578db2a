//! The transcript of a scenario: events, and the output of its `why` and `status` commands.

use std::fmt::Write as _;

use catena_master::control::{Target, compare, explain};
use catena_master::state::Controller;
use catena_proto::ids::NodeId;

use super::World;

impl World {
    /// Appends the output of `catena why` to the transcript.
    pub(crate) fn why(&mut self, target: Target) {
        let (now, wall) = (self.mono(), self.wall());
        let (state, observed) = (&self.state, self.leader.observed());
        let found = compare(state, observed, now);
        let Some(why) = explain(
            target,
            state,
            observed,
            &found,
            self.leader.ages(),
            now,
            wall,
        ) else {
            let _ = writeln!(self.transcript, "  there is no {target}");
            return;
        };
        let _ = writeln!(self.transcript, "  {}", why.state);
        for (head, lines) in [
            ("waits for", why.waits_for),
            ("blocked by", why.blocked_by),
            ("budget spent", why.budgets),
            ("to do", why.to_do),
        ] {
            for line in lines {
                let _ = writeln!(self.transcript, "    {head}: {line}");
            }
        }
    }

    pub(crate) fn status(&self) -> String {
        let mut out = String::new();
        let config = self.state.config().expect("created");
        for chain in config.chains.values() {
            let record = self.state.shard(chain.shard).expect("a record");
            let list = |nodes: Vec<NodeId>| {
                let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
                if nodes.is_empty() {
                    "-".to_owned()
                } else {
                    nodes.join(",")
                }
            };
            let learners = config.learners.iter().filter(|l| l.shard == chain.shard);
            let _ = writeln!(
                out,
                "  shard {} epoch {}: members {}, in sync {}, learners {}",
                chain.shard,
                chain.epoch,
                list(chain.members.iter().map(|m| m.node).collect()),
                list(record.in_sync().iter().copied().collect()),
                list(learners.map(|l| l.node).collect()),
            );
        }
        out
    }

    pub(super) fn print_events(&mut self) {
        let new_events: Vec<_> = self
            .state
            .events()
            .filter(|e| e.no > self.printed)
            .cloned()
            .collect();
        for event in new_events {
            self.printed = event.no;
            let is_step = [
                "add-learner",
                "append-member",
                "confirm-in-sync",
                "split-done",
            ]
            .contains(&&*event.action)
                || (event.action == "remove-member" && event.by == Controller::Placement);
            if self.is_brief && is_step {
                continue;
            }
            let (action, subject, cause) = (event.action, event.subject, event.cause);
            self.log(&format!("{action} {subject}: {cause}"));
        }
    }

    pub(super) fn log(&mut self, what: &str) {
        let (s, ms) = (self.now / 1_000, self.now % 1_000 / 100);
        let _ = writeln!(self.transcript, "  {s:>3}.{ms}s {what}");
    }
}
