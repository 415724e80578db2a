//! `catena events`: prints and follows the control plane's event log.

use std::time::Duration;

use catena_client::{Cause, Error};
use catena_proto::wire;
use serde::Serialize;

use super::timestamp::rfc3339;
use crate::cli::Global;
use crate::cli::cluster;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, note};

/// Delay before reconnecting after the event stream breaks.
const RECONNECT_DELAY: Duration = Duration::from_millis(300);

/// Arguments of `catena events`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each event is one decision of the masters, a range delete or a restore of keys, with its cause and,
if an authenticated user asked for it, its actor. With --follow, no event is lost or repeated when
the leader changes.

Examples:
  catena events --limit 20
  catena events --follow --output json | jq -r .cause")]
pub(crate) struct Args {
    /// After the past events, stream new ones until interrupted
    #[arg(long)]
    follow: bool,
    /// Show only the N most recent past events [default: all retained events]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
}

/// One entry of the event log, as printed in JSON or as a table row.
#[derive(Debug, Serialize)]
struct EventLine {
    no: u64,
    at: Option<String>,
    controller: String,
    cause: String,
    action: String,
    subject: String,
    config_version: u64,
    /// The identity that requested the action; null for a controller or an anonymous operator.
    actor: Option<String>,
}

impl EventLine {
    fn of(event: wire::ControlEvent) -> Self {
        Self {
            no: event.no,
            at: rfc3339(event.at_ms),
            controller: event.controller,
            cause: event.cause,
            action: event.action,
            subject: event.subject,
            config_version: event.config_version,
            actor: Some(event.actor).filter(|actor| !actor.is_empty()),
        }
    }

    const HEADERS: [&'static str; 6] =
        ["at", "version", "controller", "action", "subject", "cause"];

    fn at(&self) -> &str {
        self.at.as_deref().unwrap_or("-")
    }

    /// Returns the cause with its actor. A column would shift the others for scripts.
    fn cause(&self) -> String {
        match &self.actor {
            Some(actor) => format!("{} (by {actor})", self.cause),
            None => self.cause.clone(),
        }
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.at().to_owned(),
            self.config_version.to_string(),
            self.controller.clone(),
            self.action.clone(),
            self.subject.clone(),
            self.cause(),
        ]
    }

    /// Formats the row with fixed column widths, for streaming.
    fn line(&self) -> String {
        format!(
            "{}  {:>6}  {:<10}  {:<14}  {:<16}  {}",
            self.at(),
            self.config_version,
            self.controller,
            self.action,
            self.subject,
            self.cause()
        )
    }
}

/// Runs `catena events`.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    if args.follow {
        return follow(args.limit.unwrap_or(0), global, output).await;
    }
    let fetch = async {
        let masters = cluster::masters(global).await?;
        let failed = |error: Error| Failure::read("events", &error);
        let limit = args.limit.unwrap_or(0);
        let events = masters.events(false, 0, limit, global.timeout).await;
        let mut events = events.map_err(failed)?;
        let mut rows = Vec::new();
        while let Some(event) = events.next().await.map_err(failed)? {
            let event = EventLine::of(event);
            if output.is_json() {
                output.json(&event)?;
            } else {
                rows.push(event.row());
            }
        }
        Ok::<_, Failure>(rows)
    };
    // A master that freezes in the middle of the stream must not block the command forever.
    let limit = global.timeout * 2;
    let rows = tokio::time::timeout(limit, fetch).await.map_err(|_| {
        let after = limit;
        let cause = Cause::TimedOut { after, last: None };
        Failure::read("events", &Error::Failed(cause))
    })??;
    if output.is_json() {
        return Ok(());
    }
    output.table(&EventLine::HEADERS, rows)
}

async fn follow(limit: u32, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let mut last = 0;
    let mut connected = false;
    loop {
        let reason = match follow_one_stream(&mut last, limit, &mut connected, global, output).await
        {
            Err(failure) if !connected || !failure.retryable => return Err(failure),
            Err(failure) => failure.why,
            Ok(()) => "the master ended the stream".into(),
        };
        note(&format!("{reason}; reconnecting to the leader\n"));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Prints one master's events until its stream ends. `last` is the number of the last event
/// printed.
async fn follow_one_stream(
    last: &mut u64,
    limit: u32,
    connected: &mut bool,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let failed = |error: Error| Failure::read("events", &error);
    let masters = cluster::masters(global).await?;
    // The limit applies only to the first stream; later ones resume after `last`.
    let limit = if *connected { 0 } else { limit };
    let events = masters.events(true, *last, limit, global.timeout).await;
    let mut events = events.map_err(failed)?;
    *connected = true;
    while let Some(event) = events.next().await.map_err(failed)? {
        if event.no <= *last {
            continue;
        }
        *last = event.no;
        let event = EventLine::of(event);
        if output.is_json() {
            output.json(&event)?;
        } else {
            output.line(event.line().as_bytes())?;
        }
        output.flush()?;
    }
    Ok(())
}
