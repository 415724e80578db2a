//! Waits until a node is empty, or has its share of the chains again, and says what that waits for.

use std::io::IsTerminal;
use std::time::Duration;

use catena_proto::wire::{self, NodeChange};
use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::note;
use crate::commands::admin::status::{Seen, gather};

/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// How far it is.
#[derive(Clone, Debug, PartialEq)]
enum Step {
    Done,
    /// Somebody has taken the wish back.
    TakenBack,
    /// What it waits for, and the part that is done.
    Waits(String, f64),
}

/// Looks until it is done; whoever looks on sees the reason and the time that is left.
pub(super) async fn until(
    what: &str,
    node: u64,
    change: NodeChange,
    chains: usize,
    global: &Global,
) -> Result<(), Failure> {
    let began = tokio::time::Instant::now();
    let bar = ProgressBar::new_spinner();
    // A template that does not parse leaves the default one: it is only for the eye.
    if let Ok(style) = ProgressStyle::with_template("{spinner} {elapsed} {wide_msg}") {
        bar.set_style(style);
    }
    let mut told = String::new();
    loop {
        // Nobody answers now and then, while a leader is chosen; it is looked at again.
        let step = match gather(global).await {
            Ok(seen) => look(&seen, node, change, chains),
            Err(failure) => Some(Step::Waits(failure.why, 0.0)),
        };
        match step {
            Some(Step::Done) => {
                bar.finish_and_clear();
                return Ok(());
            }
            Some(Step::TakenBack) => {
                bar.finish_and_clear();
                return Err(Failure::new(
                    Exit::Failed,
                    "taken_back",
                    what,
                    "somebody has taken it back meanwhile",
                    "`catena events` says who and when",
                ));
            }
            Some(Step::Waits(why, part)) => {
                let left = left(began.elapsed(), part);
                bar.set_message(format!("node {node}: {why}{left}"));
                // A log has no use for a bar; each new reason is a line of it.
                if why != told && !std::io::stderr().is_terminal() {
                    note(&format!("node {node}: {why}\n"));
                }
                told = why;
            }
            None => bar.set_message("the masters have no leader: it goes on when they have"),
        }
        bar.tick();
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// What a leader says; `None` without one.
fn look(seen: &Seen, node: u64, change: NodeChange, chains: usize) -> Option<Step> {
    let leader = seen.leader()?;
    let view = leader.nodes.iter().find(|view| view.node_id == node)?;
    let returns = change == NodeChange::Undrain;
    if returns {
        return Some(match view.wish.as_str() {
            "return" => Step::Waits(view.why.clone(), 0.0),
            _ => Step::Done,
        });
    }
    if !["drain", "decommission"].contains(&view.wish.as_str()) {
        return Some(Step::TakenBack);
    }
    let config = leader.config.as_ref();
    let is_in = |chain: &&wire::ChainConfig| chain.members.iter().any(|m| m.node_id == node);
    let left = config.map_or(0, |config| config.chains.iter().filter(is_in).count());
    if left == 0 {
        return Some(Step::Done);
    }
    let part = part(chains.saturating_sub(left), chains);
    let why = format!(
        "{left} of {} chains are left: {}",
        chains.max(left),
        view.why
    );
    Some(Step::Waits(why, part))
}

#[allow(clippy::cast_precision_loss, reason = "a part of one, for people")]
fn part(done: usize, all: usize) -> f64 {
    done as f64 / all.max(1) as f64
}

/// The time that is left if it goes on as it went; nothing before some of it is done.
fn left(elapsed: Duration, part: f64) -> String {
    if part <= 0.0 || part >= 1.0 {
        return String::new();
    }
    let left = elapsed.as_secs_f64() * (1.0 - part) / part;
    format!(" (about {left:.0} s left)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_that_is_left_follows_from_what_is_done() {
        let ten = Duration::from_secs(10);
        assert_eq!(left(ten, part(0, 4)), "");
        assert_eq!(left(ten, part(1, 4)), " (about 30 s left)");
        assert_eq!(left(ten, part(4, 4)), "");
    }
}
