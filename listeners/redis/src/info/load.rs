//! A connection's commands in the node's [`Load`], and `SLOWLOG`, which shows the slow ones.

use std::ops::Range;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use catena_composite::MESSAGE_PREFIX;
use catena_proto::range::{KeyRange, covers};
use catena_shares::load::{
    Api, Client, KEY_BYTES_MAX, Key, Load, Origin, Remote, SlowRequest, Stage, Stages, Text,
};
use tokio::time::Instant;

use super::{Arrival, Registration};
use crate::Access;
use crate::commands::numbers::integer;
use crate::commands::{Control, Handler, Outcome, Spec, bad_subcommand, word};
use crate::eval::Unit;
use crate::keyspace::database_of;
use crate::reply::Reply;

/// The entries that `SLOWLOG GET` returns without a count, as in Redis.
const SLOWLOG_COUNT_DEFAULT: usize = 10;
/// The capacity, in bytes, that an idle connection keeps for the rows of its commands.
const IDLE_BYTES_MAX: usize = 4 << 10;

/// The connection that has sent a command.
pub(crate) struct Sender<'a> {
    pub(crate) load: &'a Load,
    pub(crate) registration: &'a Registration,
    pub(crate) access: &'a dyn Access,
}

impl Origin for Sender<'_> {
    fn client(&self) -> Client {
        let description = self.registration.description();
        Client {
            api: Api::Redis,
            remote: Remote {
                connection: description.id,
                address: description.from,
            },
            user: Text::of(self.access.script_owner()),
            name: Text::of(Some(&description.name)),
        }
    }

    fn key(&self, row: &[u8]) -> Key {
        let prefix = database_of(row).map_or(MESSAGE_PREFIX.as_bytes(), |it| it.prefix());
        match row.strip_prefix(prefix) {
            Some(name) => Key::new(Api::Redis, prefix, name),
            None => Key::new(Api::Redis, b"", row),
        }
    }
}

/// A command without a reply.
#[derive(Debug)]
pub(crate) struct Trace {
    /// The place of its rows in [`Traces::rows`].
    rows: Range<usize>,
    bytes: usize,
}

/// The rows and sizes of one connection's commands, until their replies, which come in order.
#[derive(Debug, Default)]
pub(crate) struct Traces {
    /// The start of each row after its length. Keeping a command would keep its values too.
    rows: Vec<u8>,
    /// The size of the last command, or of the open block, whose `EXEC` has the rows.
    received_bytes: usize,
    /// The last two times at which earlier commands or a wait ended. A command began to run at the
    /// last one before its own reply.
    resumed: [Option<Instant>; 2],
}

impl Traces {
    pub(crate) fn on_received(&mut self, args: &[Bytes]) {
        self.received_bytes += args.iter().map(Bytes::len).sum::<usize>();
    }

    /// Records that the commands without a reply have been held up until `now`.
    pub(crate) fn on_resumed(&mut self, now: Instant) {
        if self.resumed[1] != Some(now) {
            self.resumed = [self.resumed[1], Some(now)];
        }
    }

    pub(super) fn begin(&mut self, unit: &Unit, is_in_block: bool) -> Trace {
        let start = self.rows.len();
        unit.visit_rows(&mut |row, _| {
            // One byte more than is shown tells that the row is longer.
            let row = &row[..row.len().min(KEY_BYTES_MAX + 1)];
            self.rows.push(row.len() as u8);
            self.rows.extend_from_slice(row);
        });
        let bytes = if is_in_block { 0 } else { self.received_bytes };
        self.received_bytes -= bytes;
        let rows = start..self.rows.len();
        Trace { rows, bytes }
    }

    pub(super) fn finish(
        &mut self,
        sender: &Sender<'_>,
        trace: Trace,
        arrival: Option<Arrival>,
        reply_bytes: usize,
        now: Instant,
    ) {
        self.on_resumed(now);
        // A trace without rows may be older than the last clearing.
        let mut rest = self.rows.get(trace.rows.clone()).unwrap_or_default();
        let rows = std::iter::from_fn(move || {
            let len = *rest.split_off_first()?;
            rest.split_off(..usize::from(len))
        });
        let load = sender.load;
        load.record(sender, rows.clone(), 1, trace.bytes + reply_bytes);
        // As in Redis, the time for which a command blocks does not make it slow.
        if let Some((spec, arrived)) = arrival
            && load.is_slow(Api::Redis, now - arrived)
            && !spec.may_block()
        {
            let began = self.resumed[0].map_or(arrived, |at| at.max(arrived));
            let stages = Stages::after(began - arrived, stage_of(spec));
            load.record_slow(sender, spec.name, rows, stages, now - arrived);
        }
        if !trace.rows.is_empty() && trace.rows.end == self.rows.len() {
            self.rows.clear();
            self.rows.shrink_to(IDLE_BYTES_MAX);
        }
    }
}

const fn stage_of(spec: &Spec) -> Stage {
    match spec.handler {
        Handler::Eval { is_read_only, .. } if !is_read_only => Stage::Commit,
        Handler::Control(Control::Exec) => Stage::Commit,
        _ if spec.is_write() => Stage::Commit,
        _ => Stage::Read,
    }
}

/// Runs `SLOWLOG`. Only a monitor sees the commands of other users, and only a reader a key.
pub(crate) fn slowlog(args: &[Bytes], load: &Load, access: &dyn Access) -> Outcome {
    let mut requests = load.slow_requests(Api::Redis);
    if !access.is_monitor() {
        let user = access.script_owner().unwrap_or_default();
        requests.retain(|request| request.client.user.as_str() == user);
    }
    let count = match (word(&args[1]).as_str(), &args[2..]) {
        ("get", []) => SLOWLOG_COUNT_DEFAULT,
        ("get", [count]) => match integer(count) {
            Ok(count @ -1..) => usize::try_from(count).unwrap_or(usize::MAX),
            _ => {
                return Err(Reply::error(
                    "ERR count should be greater than or equal to -1",
                ));
            }
        },
        ("len", []) => return Ok(Reply::count(requests.len())),
        ("reset", []) if access.is_admin() => {
            load.clear_slow_requests(Api::Redis);
            return Ok(Reply::OK);
        }
        ("reset", []) => {
            let why = "NOPERM only an admin may reset the slow log, which all users share";
            return Err(Reply::error(why));
        }
        _ => return Err(bad_subcommand(args, &["get", "len", "reset"])),
    };
    let readable = access.readable(&KeyRange::all());
    let entries = requests.iter().take(count).map(|it| entry(it, &readable));
    Ok(Reply::Array(entries.collect()))
}

fn entry(request: &SlowRequest, readable: &[KeyRange]) -> Reply {
    let keys = request.keys.iter();
    let keys = keys.filter(|key| covers(readable, key.row(), key.is_partial));
    let name = |key: &Key| {
        let ellipsis = if key.is_partial { "..." } else { "" };
        Bytes::from([key.name(), ellipsis.as_bytes()].concat())
    };
    let words = [Bytes::from(request.operation)].into_iter();
    let ended = request.ended.duration_since(UNIX_EPOCH).unwrap_or_default();
    Reply::Array(vec![
        Reply::Integer(request.id.cast_signed()),
        Reply::Integer(ended.as_secs().cast_signed()),
        Reply::Integer(request.stages.total().as_micros() as i64),
        Reply::bulks(Vec::from_iter(words.chain(keys.map(name)))),
        Reply::text(request.client.remote.address.to_string()),
        Reply::text(request.client.name.as_str().into_owned()),
    ])
}
