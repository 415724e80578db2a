//! Stays with a roll-out until it has ended, and shows how far it is.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use super::line::RolloutLine;
use super::look;
use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::commands::admin::status::gather;

/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(300);

/// Looks until these settings are good, or went back; shows what it waits for when stderr is a terminal.
pub(super) async fn until_ended(
    what: &str,
    version: u64,
    limit: Option<Duration>,
    global: &Global,
) -> Result<RolloutLine, Failure> {
    let ended = ended(what, version, global);
    let Some(limit) = limit else {
        return Ok(ended.await);
    };
    tokio::time::timeout(limit, ended).await.map_err(|_| {
        Failure::new(
            Exit::Unknown,
            "not_in_force",
            what,
            format!("it has not ended after {limit:?}"),
            "it goes on by itself: `catena rollout status`",
        )
    })
}

async fn ended(what: &str, version: u64, global: &Global) -> RolloutLine {
    let bar = ProgressBar::new_spinner();
    // A template that does not parse leaves the default one: it is only for the eye.
    if let Ok(style) = ProgressStyle::with_template("{spinner} {elapsed} {wide_msg}") {
        bar.set_style(style);
    }
    loop {
        // A leader that is gone is followed by another one; it is looked for again.
        let found = match gather(global).await {
            Ok(seen) => look(what, &seen.to_masters(), global).await,
            Err(failure) => Err(failure),
        };
        match found {
            Ok(Some(line)) if line.version >= version && line.has_ended() => {
                bar.finish_and_clear();
                return line;
            }
            Ok(Some(line)) => bar.set_message(line.progress()),
            Ok(None) => bar.set_message("no master knows of it yet"),
            Err(failure) => bar.set_message(failure.why),
        }
        bar.tick();
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
