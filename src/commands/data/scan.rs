//! `catena scan`: prints rows in key order, page by page, so that memory use is bounded.

use catena_client::{ScanRange, ScanRow};
use serde::Serialize;

use super::range::KeyRangeArgs;
use super::{Encoding, ReadArgs, StalenessLine, connect, millis};
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output};
use crate::cli::{Global, arguments};

/// Arguments of `catena scan`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    range: KeyRangeArgs,
    /// Start after KEY (for pagination)
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    after: Option<String>,
    /// Return at most N keys [default: no limit]
    #[arg(long, value_name = "N", value_parser = arguments::limit)]
    limit: Option<u64>,
    /// Scan in descending key order
    #[arg(long)]
    reverse: bool,
    /// Omit the values
    #[arg(long)]
    keys_only: bool,
    /// Read one consistent snapshot of the range, which may have up to 64 shards
    #[arg(long, conflicts_with = "reverse")]
    snapshot: bool,
    #[command(flatten)]
    reading: ReadArgs,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Serialize)]
struct RowLine {
    key: JsonBytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonBytes>,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(flatten)]
    age: Option<StalenessLine>,
}

impl Args {
    fn range(&self) -> Result<ScanRange, Failure> {
        let mut range = self.range.range(self.encoding)?;
        range.limit = self.limit;
        range.reverse = self.reverse;
        if let Some(after) = &self.after {
            range = range.after(&self.encoding.bytes("--after", after)?);
        }
        range.keys_only = self.keys_only;
        Ok(range.consistency(self.reading.consistency))
    }
}

/// Prints the rows as JSON lines, or as tab-separated key, value and version.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let range = args.range()?;
    let client = connect(global).await?;
    let failed = |error| Failure::read("scan", &error);
    if args.snapshot {
        let mut scan = client.scan_consistent(range);
        while let Some(rows) = scan.next_page().await.map_err(failed)? {
            print_page(&args, rows, output)?;
        }
    } else {
        let mut scan = client.scan(range);
        while let Some(rows) = scan.next_page().await.map_err(failed)? {
            print_page(&args, rows, output)?;
        }
    }
    Ok(())
}

fn print_page(args: &Args, rows: Vec<ScanRow>, output: &mut Output) -> Result<(), Failure> {
    for row in rows {
        if output.is_json() {
            output.json(&RowLine {
                key: JsonBytes::from(&row.key[..]),
                value: (!args.keys_only).then(|| JsonBytes::from(&row.value[..])),
                version: row.version.get(),
                ttl_ms: millis(row.ttl),
                age: row.freshness.map(StalenessLine::from),
            })?;
        } else if args.keys_only {
            output.line(args.encoding.show(&row.key).as_bytes())?;
        } else {
            let (key, value) = (args.encoding.show(&row.key), args.encoding.show(&row.value));
            output.line(format!("{key}\t{value}\t{}", row.version).as_bytes())?;
        }
    }
    // Let the consumer see each page as soon as it arrives.
    output.flush()
}
