//! `catena del`: deletes one key or a range of keys.

use indicatif::ProgressBar;
use serde::Serialize;

use super::range::KeyRangeArgs;
use super::{Encoding, PreviousLine, WriteLine, connect, print_write, write_line};
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, format_keys};

/// Arguments of `catena del`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  catena del greeting\n  catena del greeting --previous --output json\n  \
                  catena del --prefix session/\n  catena del --from a --to b"
)]
pub(crate) struct Args {
    /// Key to delete
    #[arg(required_unless_present_any = ["prefix", "from", "to", "all"], conflicts_with_all = ["prefix", "from", "to"])]
    key: Option<String>,
    #[command(flatten)]
    range: KeyRangeArgs,
    /// Delete every key in the cluster
    #[arg(long, conflicts_with_all = ["key", "prefix", "from", "to", "previous"])]
    all: bool,
    /// Also print the value that was deleted
    #[arg(long, conflicts_with_all = ["prefix", "from", "to"])]
    previous: bool,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Serialize)]
struct RangeLine {
    deleted: u64,
}

/// Runs `catena del`.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let Some(key) = &args.key else {
        let range = args.range.range(args.encoding)?;
        if range.is_everything() && !args.all {
            // An empty prefix or bound usually comes from an unset variable in a script.
            return Err(Failure::usage(
                "del",
                "the prefix or bounds are empty, which would delete every key",
                "pass a non-empty prefix or bound, or use `catena del --all`",
            ));
        }
        let client = connect(global).await?;
        let (spinner, mut count) = (ProgressBar::new_spinner(), 0);
        let deleting = client.delete_range_with_progress(range, |deleted| {
            count = deleted;
            spinner.set_message(format!("{} deleted", format_keys(deleted)));
        });
        let deleted = deleting.await;
        spinner.finish_and_clear();
        let deleted = deleted
            .map_err(|error| Failure::write("del", &error).after_changes(count, "deleted"))?;
        if output.is_json() {
            return output.json(&RangeLine { deleted });
        }
        return output.line(format!("deleted: {}", format_keys(deleted)).as_bytes());
    };
    let key = args.encoding.bytes("key", key)?;
    let what = format!("del {}", args.encoding.show(&key));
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
    let verb = match existed {
        true => "deleted",
        false => "key did not exist",
    };
    print_write(&line, verb, args.encoding, output)
}
