//! The commands that describe the server, and need no state.

use bytes::Bytes;
use catena_proto::limits::VALUE_BYTES_MAX;

use super::numbers::integer;
use super::{COMMANDS, Handler, Keys, Outcome, Spec, bad_subcommand, find, glob, quoted};
use super::{word, wrong_arity};
use crate::limits::DATABASES;
use crate::reply::Reply;
use crate::transaction::Buffer;

/// The version of Redis whose behavior the commands follow.
pub(crate) const REDIS_VERSION: &str = "7.0.15";
/// Maximum number of commands or settings that one command asks about, which bounds its time.
const NAMES_MAX: usize = 512;

pub(super) fn ping(_: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    match args {
        [_] => Ok(Reply::status("PONG")),
        [_, message] => Ok(Reply::Bulk(message.clone())),
        _ => Err(wrong_arity("ping")),
    }
}

pub(super) fn echo(_: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::Bulk(args[1].clone()))
}

pub(super) fn time(buffer: &mut Buffer<'_>, _: &[Bytes]) -> Outcome {
    let parts = [buffer.now_us() / 1_000_000, buffer.now_us() % 1_000_000];
    Ok(Reply::Array(
        parts.map(|part| Reply::text(part.to_string())).into(),
    ))
}

pub(crate) fn command(args: &[Bytes]) -> Outcome {
    let all = || Reply::Array(COMMANDS.iter().map(describe).collect());
    let Some(subcommand) = args.get(1) else {
        return Ok(all());
    };
    Ok(match (word(subcommand).as_str(), &args[2..]) {
        ("count", []) => Reply::count(COMMANDS.len()),
        ("list", []) => Reply::Array(COMMANDS.iter().map(|spec| Reply::text(spec.name)).collect()),
        ("info", []) => all(),
        ("info", names) if names.len() <= NAMES_MAX => {
            let info = |name: &Bytes| find(name).map_or(Reply::Null, describe);
            Reply::Array(names.iter().map(info).collect())
        }
        ("docs", _) => Reply::Map(Vec::new()),
        ("getkeys", command @ [_, ..]) => keys_of(command)?,
        _ => {
            return Err(bad_subcommand(
                args,
                &["count", "docs", "getkeys", "info", "list"],
            ));
        }
    })
}

fn describe(spec: &Spec) -> Reply {
    let flag = match spec.handler {
        _ if spec.is_write() => Some("write"),
        Handler::Data(..) | Handler::Range(_) => Some("readonly"),
        Handler::Eval { .. } => Some("movablekeys"),
        Handler::Local(_) | Handler::Control(_) => None,
    };
    let first_last_step = match spec.keys {
        Keys::None => [0, 0, 0],
        Keys::First => [1, 1, 1],
        Keys::FirstTwo => [1, 2, 1],
        Keys::Second => [2, 2, 1],
        Keys::All => [1, -1, 1],
        Keys::Pairs => [1, -1, 2],
    };
    let mut fields = vec![
        Reply::text(spec.name),
        Reply::Integer(spec.arity.into()),
        Reply::Set(flag.map(Reply::status).into_iter().collect()),
    ];
    fields.extend(first_last_step.map(Reply::Integer));
    // ACL categories, tips, key specifications and subcommands.
    fields.resize(10, Reply::Set(Vec::new()));
    Reply::Array(fields)
}

fn keys_of(args: &[Bytes]) -> Outcome {
    let spec = find(&args[0]).ok_or_else(|| Reply::error("ERR Invalid command specified"))?;
    let keys: Vec<_> = match spec.handler {
        _ if !spec.accepts(args.len()) => {
            return Err(Reply::error(
                "ERR Invalid number of arguments specified for command",
            ));
        }
        Handler::Eval { .. } => script_keys(args)?.to_vec(),
        _ if spec.keys == Keys::None => {
            return Err(Reply::error("ERR The command has no key arguments"));
        }
        _ => spec
            .keys
            .positions(args.len())
            .map(|at| args[at].clone())
            .collect(),
    };
    Ok(Reply::Array(keys.into_iter().map(Reply::Bulk).collect()))
}

/// Returns the keys that an `EVAL` declares.
pub(crate) fn script_keys(args: &[Bytes]) -> Result<&[Bytes], Reply> {
    let count = usize::try_from(integer(&args[2])?);
    let count = count.map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    let keys = args[3..].get(..count);
    keys.ok_or_else(|| Reply::error("ERR Number of keys can't be greater than number of args"))
}

/// Returns the settings of Redis that describe Catena's behavior.
fn settings() -> [(&'static str, String); 9] {
    [
        ("appendfsync", "always".into()),
        ("appendonly", "yes".into()),
        ("databases", DATABASES.to_string()),
        ("maxmemory", "0".into()),
        ("maxmemory-policy", "noeviction".into()),
        ("notify-keyspace-events", String::new()),
        ("proto-max-bulk-len", VALUE_BYTES_MAX.to_string()),
        ("save", String::new()),
        ("timeout", "0".into()),
    ]
}

pub(crate) fn config(args: &[Bytes]) -> Outcome {
    match (word(&args[1]).as_str(), &args[2..]) {
        ("get", patterns @ [_, ..]) if patterns.len() <= NAMES_MAX => {
            let patterns: Vec<_> = patterns.iter().map(|pattern| word(pattern)).collect();
            let is_wanted = |name: &str| {
                patterns
                    .iter()
                    .any(|pattern| glob::matches(pattern.as_bytes(), name.as_bytes()))
            };
            let wanted = settings().into_iter().filter(|(name, _)| is_wanted(name));
            let pairs = wanted.map(|(name, value)| (Reply::text(name), Reply::text(value)));
            Ok(Reply::Map(pairs.collect()))
        }
        ("set", pairs @ [_, ..]) if pairs.len() % 2 == 0 => {
            pairs
                .chunks(2)
                .try_for_each(|pair| check_setting(&pair[0], &pair[1]))?;
            Ok(Reply::OK)
        }
        _ => Err(bad_subcommand(args, &["get", "set"])),
    }
}

/// Accepts a setting only if Catena already behaves that way.
fn check_setting(name: &[u8], value: &[u8]) -> Result<(), Reply> {
    let lower = word(name);
    let is_in_effect = settings().contains(&(lower.as_str(), word(value)));
    let is_for_collections = ["hash-", "list-", "set-", "stream-", "zset-"];
    if is_in_effect
        || is_for_collections
            .iter()
            .any(|start| lower.starts_with(start))
    {
        return Ok(());
    }
    Err(Reply::error(format!(
        "ERR CONFIG SET cannot change '{}' in Catena: see `catena settings` for its own settings",
        quoted(name)
    )))
}

/// `FUNCTION`: there are never any functions.
pub(crate) fn function(args: &[Bytes]) -> Outcome {
    match word(&args[1]).as_str() {
        "flush" => Ok(Reply::OK),
        "list" => Ok(Reply::Array(Vec::new())),
        _ => Err(bad_subcommand(args, &["flush", "list"])),
    }
}

/// `LATENCY`: the replies of a Redis whose latency monitor and latency tracking are off.
pub(crate) fn latency(args: &[Bytes]) -> Outcome {
    match (word(&args[1]).as_str(), &args[2..]) {
        ("histogram", _) => Ok(Reply::Map(Vec::new())),
        ("latest", []) => Ok(Reply::Array(Vec::new())),
        _ => Err(bad_subcommand(args, &["histogram", "latest"])),
    }
}
