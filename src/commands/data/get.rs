//! `catena get`: one key's value as it is, or several keys line by line.

use bytes::Bytes;
use catena_client::Value;
use serde::Serialize;

use super::{AgeLine, Binary, Reading, connect, millis, no_such_key};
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
    /// The key; of several each is read by itself, and a missing one has no line (in JSON: the value null)
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    /// Write the value's bytes and nothing else: no line end after them
    #[arg(long, conflicts_with = "hex")]
    raw: bool,
    #[command(flatten)]
    reading: Reading,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Serialize)]
struct ReadLine {
    key: JsonBytes,
    /// `null` if there is no such key; only one of several can be missing without an error before.
    value: Option<JsonBytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(flatten)]
    age: Option<AgeLine>,
}

fn line(key: &[u8], row: Option<&Value>) -> ReadLine {
    ReadLine {
        key: JsonBytes::from(key),
        value: row.map(|row| JsonBytes::from(&row.value[..])),
        version: row.map(|row| row.version.get()),
        shard: row.map(|row| row.shard.get()),
        ttl_ms: row.and_then(|row| millis(row.ttl)),
        age: row.and_then(|row| row.freshness).map(AgeLine::from),
    }
}

/// Runs the command.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let keys = args.keys.iter().map(|key| args.binary.bytes("key", key));
    let keys: Vec<Bytes> = keys.collect::<Result<_, _>>()?;
    let shown: Vec<String> = keys.iter().map(|key| args.binary.show(key)).collect();
    let what = format!("get {}", shown.join(" "));
    let client = connect(global).await?;
    let found = client.get_many(keys.clone(), args.reading.consistency);
    let found = found
        .await
        .map_err(|error| Failure::read(what.as_str(), &error))?;
    if let ([_], [Some(row)]) = (&keys[..], &found[..])
        && !output.is_json()
    {
        // The value as it is: a script that wants bytes gets bytes.
        return match (args.binary.hex, args.raw) {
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
            // The error says it all.
            None if keys.len() == 1 => {}
            row if output.is_json() => output.json(&line(key, row.as_ref()))?,
            None => {}
            Some(row) => {
                let value = args.binary.show(&row.value);
                output.line(format!("{shown}\t{value}\t{}", row.version).as_bytes())?;
            }
        }
    }
    match missing.is_empty() {
        true => Ok(()),
        false => Err(no_such_key(format!("get {}", missing.join(" ")))),
    }
}
