//! `catena del`: one key, or all keys of a range.

use indicatif::ProgressBar;
use serde::Serialize;

use super::range::KeyRangeArgs;
use super::{Binary, PreviousLine, WriteLine, connect, tell, write_line};
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena del`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  catena del greeting\n  catena del greeting --previous --output json\n  \
                  catena del --prefix session/\n  catena del --from a --to b"
)]
pub(crate) struct Args {
    /// The key
    #[arg(required_unless_present_any = ["prefix", "from", "to", "all"], conflicts_with_all = ["prefix", "from", "to"])]
    key: Option<String>,
    #[command(flatten)]
    range: KeyRangeArgs,
    /// Every key there is
    #[arg(long, conflicts_with_all = ["key", "prefix", "from", "to", "previous"])]
    all: bool,
    /// Tell what the key held
    #[arg(long, conflicts_with_all = ["prefix", "from", "to"])]
    previous: bool,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Serialize)]
struct RangeLine {
    deleted: u64,
}

/// Runs the command.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let Some(key) = &args.key else {
        let range = args.range.range(args.binary)?;
        if range.is_everything() && !args.all {
            // An empty variable of a script, as a rule.
            return Err(Failure::usage(
                "del",
                "the prefix or bounds are empty: that is every key there is",
                "name some; `catena del --all` removes everything",
            ));
        }
        let client = connect(global).await?;
        let (spinner, mut count) = (ProgressBar::new_spinner(), 0);
        let deleting = client.delete_range_with_progress(range, |deleted| {
            count = deleted;
            spinner.set_message(format!("{deleted} keys deleted"));
        });
        let deleted = deleting.await;
        spinner.finish_and_clear();
        let deleted = deleted
            .map_err(|error| Failure::write("del", &error).after_changes(count, "deleted"))?;
        if output.is_json() {
            return output.json(&RangeLine { deleted });
        }
        return output.line(format!("deleted: {deleted} keys").as_bytes());
    };
    let key = args.binary.bytes("key", key)?;
    let what = format!("del {}", args.binary.show(&key));
    let failed = |error| Failure::write(what.as_str(), &error);
    let client = connect(global).await?;
    let (version, shard, existed, previous) = if args.previous {
        let (done, previous) = client.take(key.clone()).await.map_err(failed)?;
        let previous = PreviousLine::of(&previous);
        (done.version, done.shard, previous.existed(), Some(previous))
    } else {
        let done = client.delete(key.clone()).await.map_err(failed)?;
        (done.version, done.shard, done.existed, None)
    };
    let line = WriteLine {
        deleted: Some(existed),
        previous,
        ..write_line(&key, version, shard.get())
    };
    let said = match existed {
        true => "deleted",
        false => "there was no such key",
    };
    tell(&line, said, args.binary, output)
}
