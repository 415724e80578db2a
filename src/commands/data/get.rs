//! `catena get`: prints the value of one key, or a line for each of several keys.

use bytes::Bytes;
use catena_client::Value;
use serde::Serialize;

use super::{Encoding, ReadArgs, StalenessLine, connect, millis, no_such_key};
use crate::cli::Global;
use crate::cli::arguments;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output};

/// Arguments of `catena get`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  catena get greeting\n  catena get greeting --consistency stale=500\n  \
                  catena get user/7 user/8 user/9 --output json\n  catena get photo --raw > photo.jpg\n  \
                  catena get --hex 00ff"
)]
pub(crate) struct Args {
    /// Keys to read; several keys are read independently, and a missing one is omitted (null in
    /// JSON)
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    /// Print the value's exact bytes, without a trailing newline
    #[arg(long, conflicts_with = "hex")]
    raw: bool,
    #[command(flatten)]
    reading: ReadArgs,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Serialize)]
struct ReadLine {
    key: JsonBytes,
    /// The key's value, or `null` if it is one of several keys and is missing. A single missing key
    /// prints only the error.
    value: Option<JsonBytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(flatten)]
    age: Option<StalenessLine>,
}

fn line(key: &[u8], row: Option<&Value>) -> ReadLine {
    ReadLine {
        key: JsonBytes::from(key),
        value: row.map(|row| JsonBytes::from(&row.value[..])),
        version: row.map(|row| row.version.get()),
        shard: row.map(|row| row.shard.get()),
        ttl_ms: row.and_then(|row| millis(row.ttl)),
        age: row.and_then(|row| row.freshness).map(StalenessLine::from),
    }
}

/// Runs `catena get`.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let keys = args.keys.iter().map(|key| args.encoding.bytes("key", key));
    let keys: Vec<Bytes> = keys.collect::<Result<_, _>>()?;
    let shown: Vec<String> = keys.iter().map(|key| args.encoding.show(key)).collect();
    let what = format!("get {}", shown.join(" "));
    let client = connect(global).await?;
    let found = client.get_many(keys.clone(), args.reading.consistency);
    let found = found
        .await
        .map_err(|error| Failure::read(what.as_str(), &error))?;
    if let ([_], [Some(row)]) = (&keys[..], &found[..])
        && !output.is_json()
    {
        // Print the value unescaped, so that a script gets the exact bytes.
        return match (args.encoding.hex, args.raw) {
            (true, _) => output.line(arguments::to_hex(&row.value).as_bytes()),
            (false, true) => output.bytes(&row.value),
            (false, false) => output.line(&row.value),
        };
    }
    let mut missing = Vec::new();
    for ((key, shown), row) in keys.iter().zip(shown).zip(&found) {
        if row.is_none() {
            missing.push(shown.clone());
        }
        match row {
            // The error below is the only output.
            None if keys.len() == 1 => {}
            row if output.is_json() => output.json(&line(key, row.as_ref()))?,
            None => {}
            Some(row) => {
                let value = args.encoding.show(&row.value);
                output.line(format!("{shown}\t{value}\t{}", row.version).as_bytes())?;
            }
        }
    }
    if missing.is_empty() {
        Ok(())
    } else {
        Err(no_such_key(format!("get {}", missing.join(" "))))
    }
}
