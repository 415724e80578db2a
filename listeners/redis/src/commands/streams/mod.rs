//! The commands for streams and their consumer groups.
//!
//! A stream has five sections. Numbers have 64 bits and are big-endian, and an ID is two of them.
//! Each group and consumer gets a serial number, which stands for it in the names of other rows.
//!
//! | Section | Name | Value |
//! |---|---|---|
//! | 0, entries | ID | Each field and value, after its 32-bit length |
//! | 1, groups | name | Serial, last delivered ID, entries read, consumers, [`runs`] |
//! | 2, consumers | group's serial, name | Serial, time last seen, runs |
//! | 3, pending entries | group's serial, ID | Delivery time, deliveries, consumer's name |
//! | 4, the same by consumer | consumer's serial, ID | Empty |
//!
//! The header has the fields of [`stream::Meta`]. With the last ID there, `XADD` reads no entry,
//! and IDs rise whatever the listeners' clocks show.
//!
//! `id`, `runs`, `stream` and `group` have the stored form, and the other modules the commands.

mod claims;
mod entries;
mod group;
mod id;
mod info;
pub(crate) mod manage;
mod reads;
pub(super) mod recreate;
mod runs;
mod stream;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use self::group::Group;
pub(crate) use self::reads::check_in_script;
pub(super) use self::reads::has_block;
use self::stream::Stream;
use super::Effect::{Read, Update};
use super::Handler::Data;
use super::table::spec;
use super::{Keys, Spec, quotable, quoted, word, wrong_arity};
use crate::eval::Buffer;
use crate::keyspace::key_of;
use crate::limits::UNIT_OPS_MAX;
use crate::reply::Reply;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    spec("xack", -4, Keys::First, Data(Update, claims::xack)),
    spec("xadd", -5, Keys::First, Data(Update, entries::xadd)),
    spec("xautoclaim", -6, Keys::First, Data(Update, claims::xautoclaim)),
    spec("xclaim", -6, Keys::First, Data(Update, claims::xclaim)),
    spec("xdel", -3, Keys::First, Data(Update, entries::xdel)),
    spec("xgroup", -2, Keys::Second, Data(Update, manage::xgroup)),
    spec("xinfo", -2, Keys::Second, Data(Read, info::xinfo)),
    spec("xlen", 2, Keys::First, Data(Read, entries::xlen)),
    spec("xpending", -3, Keys::First, Data(Read, info::xpending)),
    spec("xrange", -4, Keys::First, Data(Read, reads::xrange)),
    spec("xread", -4, Keys::Found(reads::keys), Data(Read, reads::xread)),
    spec("xreadgroup", -7, Keys::Found(reads::keys), Data(Update, reads::xreadgroup)),
    spec("xrevrange", -4, Keys::First, Data(Read, reads::xrevrange)),
    spec("xsetid", -3, Keys::First, Data(Update, manage::xsetid)),
    spec("xtrim", -4, Keys::First, Data(Update, entries::xtrim)),
];

/// Maximum number of entries that one command delivers to a consumer. Each changes up to three
/// rows, and a refusal would stop a consumer that has fallen behind for good.
const DELIVERIES_MAX: u64 = UNIT_OPS_MAX as u64 / 6;

/// A subcommand's name, its arity as in [`Spec`], and its arguments for `HELP`.
type Subcommand = (&'static str, i8, &'static str);

/// The reason for which a subcommand is refused before it is queued or run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadSubcommand {
    Unknown,
    Arity,
}

impl BadSubcommand {
    /// Checks the subcommand of `XGROUP` or `XINFO`, and accepts all other commands.
    pub(crate) fn find(spec: &Spec, args: &[Bytes]) -> Option<Self> {
        let known = match spec.name {
            "xgroup" => manage::SUBCOMMANDS,
            "xinfo" => info::SUBCOMMANDS,
            _ => return None,
        };
        let wanted = word(args.get(1)?);
        match known.iter().find(|(name, ..)| *name == wanted) {
            Some(&(_, arity, _)) if (Spec { arity, ..*spec }).accepts(args.len()) => None,
            Some(_) => Some(Self::Arity),
            None => Some(Self::Unknown),
        }
    }

    pub(super) fn reply(self, args: &[Bytes]) -> Reply {
        match self {
            Self::Unknown => try_help("unknown subcommand", args),
            Self::Arity => wrong_arity(&format!("{}|{}", word(&args[0]), word(&args[1]))),
        }
    }
}

fn help(command: &str, known: &[Subcommand]) -> Reply {
    let title = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines = known
        .iter()
        .map(|(name, _, usage)| format!("{} {usage}", name.to_ascii_uppercase()));
    let status = |line: String| Reply::Status(line.trim_end().to_owned().into());
    Reply::Array([title].into_iter().chain(lines).map(status).collect())
}

fn try_help(problem: &str, args: &[Bytes]) -> Reply {
    let (command, subcommand) = (word(&args[0]).to_ascii_uppercase(), quoted(&args[1]));
    Reply::error(format!("ERR {problem} '{subcommand}'. Try {command} HELP."))
}

fn bad_options(args: &[Bytes]) -> Reply {
    try_help("unknown subcommand or wrong number of arguments for", args)
}

/// Joins the parts of an error, each up to a zero byte as in Redis.
fn error_of(parts: &[&[u8]]) -> Reply {
    let text = parts.iter().flat_map(|part| quotable(part, usize::MAX));
    Reply::raw_error(text.copied().collect::<Bytes>())
}

/// Opens the stream and the group that a command's first two arguments name.
fn open_group<'b, 'a>(
    buffer: &'b mut Buffer<'a>,
    args: &[Bytes],
) -> Result<(Stream<'b, 'a>, Group), Reply> {
    let mut stream = Stream::open(buffer, &args[1])?;
    let group = Group::find(&mut stream, &args[2]);
    Ok((
        stream,
        group.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))?,
    ))
}

fn no_group(row: &Bytes, group: &[u8]) -> Reply {
    error_of(&[
        b"NOGROUP No such consumer group '",
        group,
        b"' for key name '",
        &key_of(row),
        b"'",
    ])
}

fn no_key_or_group(row: &Bytes, group: &[u8], context: &str) -> Reply {
    error_of(&[
        b"NOGROUP No such key '",
        &key_of(row),
        b"' or consumer group '",
        group,
        b"'",
        context.as_bytes(),
    ])
}
