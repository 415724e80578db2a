//! How a change is made: only looked at, waited for, asked about first.

use std::io::IsTerminal;
use std::time::Duration;

use crate::cli::exit::{Exit, Failure};

/// What every changing command understands.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct How {
    /// Say what would change, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Return when the masters have decided, without waiting until it is done
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Give up waiting after this time, such as 60s; the change goes on [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = crate::cli::arguments::duration)]
    wait_timeout: Option<Duration>,
    /// Do not ask, even where data could be lost
    #[arg(long, overrides_with = "yes")]
    yes: bool,
}

impl How {
    /// Whether somebody has to say that it shall be, when data could be lost by it.
    pub(crate) const fn asks(&self) -> bool {
        !self.yes && !self.dry_run
    }

    /// Refuses what has to be confirmed where nobody can.
    pub(crate) fn check_terminal(&self, what: &str) -> Result<(), Failure> {
        if !self.asks() || std::io::stdin().is_terminal() {
            return Ok(());
        }
        Err(Failure::usage(
            what,
            "it can lose data, and there is no terminal to ask at",
            "look with --dry-run first; then pass --yes",
        ))
    }

    /// Shows what could be lost and lets the operator say that it shall be.
    pub(crate) fn confirm(&self, what: &str, lines: &[String]) -> Result<(), Failure> {
        let lines: String = lines.iter().map(|line| format!("  {line}\n")).collect();
        crate::cli::output::confirm(what, &format!("this can lose data.\n{lines}"))
    }

    /// Waits for the change to be done, as long as the operator wants to.
    pub(crate) async fn wait<T>(
        &self,
        what: &str,
        look: &str,
        done: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Some(limit) = self.wait_timeout else {
            return done.await;
        };
        tokio::time::timeout(limit, done).await.map_err(|_| {
            Failure::new(
                Exit::Unknown,
                "not_in_force",
                what,
                format!("it is decided, and not yet done after {limit:?}"),
                format!("it goes on by itself: `{look}`"),
            )
        })?
    }
}
