//! The commands: their table, their arguments, and the code of those that read or write keys.
//!
//! Replies and error texts are those of Redis 7.0, and so is the order in which arguments are
//! checked.

mod arguments;
mod bits;
pub(crate) mod config;
mod expiry;
pub(crate) mod glob;
mod hashes;
mod hyperloglog;
pub(crate) mod introspection;
mod keys;
mod lists;
mod members;
pub(crate) mod messaging;
pub(crate) mod numbers;
mod put_back;
pub(crate) mod recreate;
mod sets;
mod sort;
mod sorted_sets;
pub(crate) mod streams;
mod strings;
mod table;
mod upkeep;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::eval::Buffer;
use crate::keyspace::Database;
use crate::reply::Reply;

pub(crate) use self::streams::manage;
pub use self::table::has_command;
pub(crate) use self::table::unsupported;
pub(crate) use self::table::{VERSION, all, find};

/// The part of an argument that an error quotes, as in Redis.
const QUOTED_BYTES_MAX: usize = 128;

/// The result of a command. `Err` holds an error reply, so that `?` ends the command.
pub(crate) type Outcome = Result<Reply, Reply>;

#[derive(Clone, Debug)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// The number of words, including the name. A negative number is a minimum.
    pub(crate) arity: i8,
    pub(crate) keys: Keys,
    pub(crate) handler: Handler,
    /// True for a write that leaves the same data if its client gives up and sends it again. It has
    /// the long time limit.
    is_repeatable: bool,
}

/// The arguments that are keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Keys {
    None,
    First,
    /// No key. The first argument is a channel, whose row takes the place of one.
    Channel,
    FirstTwo,
    Second,
    /// All arguments. The command may be split into parts, and its replies joined.
    All,
    /// Every other argument.
    Pairs,
    /// The first and the last position. A negative one counts from the end.
    Between(u8, i8),
    /// The positions that a function finds. It must tolerate invalid arguments.
    Found(fn(&[Bytes]) -> Vec<usize>),
}

/// The effect of a command on its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Read,
    /// Writes without reading, which cannot conflict.
    Overwrite,
    Update,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Handler {
    /// Runs in a transaction. The function gets row keys in place of keys.
    Data(Effect, fn(&mut Buffer<'_>, &[Bytes]) -> Outcome),
    Eval {
        by: ScriptBy,
        is_read_only: bool,
    },
    /// Lists or counts the keys of a database, alone or in a transaction.
    List(Lister),
    /// Deletes in many batches, which no transaction can.
    Flush(Flush),
    /// Runs in the connection, once the commands before it are done.
    Local(Local),
    /// Like `Local`, and is not queued by `MULTI`.
    Control(Control),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lister {
    Scan,
    Keys,
    DbSize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flush {
    Database,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Local {
    Auth,
    Client,
    Command,
    Config,
    Function,
    Hello,
    Info,
    Latency,
    PubSub,
    Role,
    Script,
    Select,
    Sentinel,
    SlowLog,
    Subscribe(Topic),
    Unsubscribe(Topic),
    Unwatch,
    Wait,
}

/// The kind of the names in a subscription. Rows store its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Channel = 0,
    Pattern = 1,
    /// A channel of `SPUBLISH`, which no pattern matches.
    ShardChannel = 2,
}

impl Topic {
    pub(crate) const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];

    pub(crate) fn of_code(code: u8) -> Option<Self> {
        Self::ALL.get(usize::from(code)).copied()
    }
}

/// The way in which a command names its script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScriptBy {
    Source,
    Hash,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    Discard,
    Exec,
    Multi,
    Quit,
    Reset,
    Watch,
}

impl Spec {
    const fn repeatable(mut self) -> Self {
        self.is_repeatable = true;
        self
    }

    pub(crate) const fn accepts(&self, words: usize) -> bool {
        let arity = self.arity.unsigned_abs() as usize;
        words == arity || (self.arity < 0 && words > arity)
    }

    /// Returns true if the command can reply with [`Reply::Blocked`].
    pub(crate) const fn may_block(&self) -> bool {
        // These are the blocking pops and moves, `XREAD` and `XREADGROUP`.
        matches!(
            self.name.as_bytes(),
            [b'b', b'l' | b'r' | b'z', ..] | [b'x', b'r', b'e', b'a', b'd', ..]
        )
    }

    /// Returns true if the command can be part of finding a node, or of setting up a connection.
    pub(crate) fn is_handshake(&self, args: &[Bytes]) -> bool {
        match self.handler {
            Handler::Local(
                Local::Auth | Local::Hello | Local::Role | Local::Select | Local::Sentinel,
            ) => true,
            Handler::Local(Local::Client) => {
                matches!(word(&args[1]).as_str(), "setinfo" | "setname")
            }
            _ => self.name == "ping" && args.len() == 1,
        }
    }

    pub(crate) const fn changes_subscriptions(&self) -> bool {
        matches!(
            self.handler,
            Handler::Local(Local::Subscribe(_) | Local::Unsubscribe(_))
        )
    }

    pub(crate) const fn is_publish(&self) -> bool {
        matches!(self.keys, Keys::Channel)
    }

    pub(crate) const fn is_write(&self) -> bool {
        matches!(
            self.handler,
            Handler::Data(Effect::Overwrite | Effect::Update, _) | Handler::Flush(_)
        )
    }
}

impl Keys {
    /// Returns the positions of the keys in a command with these arguments.
    pub(crate) fn positions(self, args: &[Bytes]) -> impl Iterator<Item = usize> + Clone + use<> {
        let (words, mut found) = (args.len(), Vec::new());
        let (range, step) = match self {
            Self::None => (0..0, 1),
            Self::First | Self::Channel => (1..2, 1),
            Self::FirstTwo => (1..3, 1),
            Self::Second => (2..words.min(3), 1),
            Self::All => (1..words, 1),
            Self::Pairs => (1..words, 2),
            Self::Between(first, last) => {
                let origin = if last < 0 { words } else { 0 };
                let end = origin.saturating_add_signed(isize::from(last) + 1);
                (first.into()..end.min(words), 1)
            }
            Self::Found(find) => {
                found = find(args);
                found.retain(|position| *position < words);
                (0..0, 1)
            }
        };
        range.step_by(step).chain(found)
    }
}

/// A data command whose keys have been replaced by their rows.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    spec: &'static Spec,
    args: Vec<Bytes>,
    effect: Effect,
    cancellation: Option<Arc<Cancellation>>,
    /// True if it undoes a blocking pop.
    pub(crate) is_put_back: bool,
}

impl Call {
    /// `args` starts with the command's name, and has a length that `spec` accepts.
    pub(crate) fn new(
        spec: &'static Spec,
        mut args: Vec<Bytes>,
        database: Database,
    ) -> Result<Self, Reply> {
        let second = match spec.name {
            "copy" => keys::copy_options(&args)?.0.unwrap_or(database),
            _ => database,
        };
        for position in spec.keys.positions(&args) {
            let database = if position == 2 { second } else { database };
            args[position] = match spec.keys {
                Keys::Channel => messaging::publishing_row(&args[position])?,
                _ => database.row(&args[position])?,
            };
        }
        Ok(Self::of_args(spec, args))
    }

    /// Returns a command whose arguments are all keys, for these rows.
    pub(crate) fn of_rows(spec: &'static Spec, rows: impl IntoIterator<Item = Bytes>) -> Self {
        let name = Bytes::from_static(spec.name.as_bytes());
        Self::of_args(spec, std::iter::once(name).chain(rows).collect())
    }

    /// Returns a command whose keys are rows already.
    pub(crate) fn of_args(spec: &'static Spec, args: Vec<Bytes>) -> Self {
        let effect = match spec.handler {
            // A plain `SET` needs no read and no condition, so it cannot conflict.
            _ if spec.name == "set" && !strings::set_reads(&args) => Effect::Overwrite,
            _ if spec.name == "sort" && sort::keys(&args).len() == 1 => Effect::Read,
            Handler::Data(effect, _) => effect,
            _ => Effect::Update,
        };
        Self {
            spec,
            args,
            effect,
            cancellation: None,
            is_put_back: false,
        }
    }

    /// Gives the command the long time limit, and the signals of its connection.
    pub(crate) fn set_cancellation(&mut self, cancellation: &Arc<Cancellation>) {
        self.cancellation = Some(Arc::clone(cancellation));
    }

    pub(crate) const fn cancellation(&self) -> Option<&Arc<Cancellation>> {
        self.cancellation.as_ref()
    }

    pub(crate) const fn spec(&self) -> &'static Spec {
        self.spec
    }

    pub(crate) fn args(&self) -> &[Bytes] {
        &self.args
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = &Bytes> + Clone {
        let positions = self.spec.keys.positions(&self.args);
        positions.map(|position| &self.args[position])
    }

    pub(crate) const fn effect(&self) -> Effect {
        self.effect
    }

    /// Returns true if the command has several keys, and may run in parts.
    pub(crate) fn can_be_split(&self) -> bool {
        matches!(self.spec.keys, Keys::All) && self.args.len() > 2
    }

    /// Like [`Spec::may_block`], but returns false for a read of streams without `BLOCK`.
    pub(crate) fn may_block(&self) -> bool {
        self.spec.may_block() && (self.spec.name.starts_with('b') || streams::has_block(&self.args))
    }

    /// See [`Spec::is_repeatable`].
    pub(crate) fn is_repeatable(&self) -> bool {
        self.spec.is_repeatable
            && !(self.spec.name == "zadd" && sorted_sets::increments(&self.args))
    }

    /// Returns the amount that the command adds, if it is `INCR`, `DECR`, `INCRBY` or `DECRBY`.
    pub(crate) fn increment(&self) -> Option<i64> {
        strings::amount(self.spec.name, &self.args)?.ok()
    }

    pub(crate) fn run(&self, buffer: &mut Buffer<'_>) -> Reply {
        match self.spec.handler {
            _ if self.cancellation().is_some_and(|state| state.is_canceled()) => Reply::Null,
            Handler::Data(_, run) => run(buffer, &self.args).unwrap_or_else(|error| error),
            _ => not_atomic(self.spec),
        }
    }
}

/// Looks up a command, and checks its number of arguments.
pub(crate) fn resolve(args: &[Bytes]) -> Result<&'static Spec, Reply> {
    let Some(spec) = find(&args[0]) else {
        return Err(unsupported(&args[0]).unwrap_or_else(|| unknown_command(args)));
    };
    if spec.accepts(args.len()) {
        streams::BadSubcommand::find(spec, args).map_or(Ok(spec), |bad| Err(bad.reply(args)))
    } else {
        Err(wrong_arity(spec.name))
    }
}

fn unknown_command(args: &[Bytes]) -> Reply {
    let mut shown = Vec::new();
    for arg in &args[1..] {
        let Some(room @ 1..) = QUOTED_BYTES_MAX.checked_sub(shown.len()) else {
            break;
        };
        shown.extend([b"'", quotable(arg, room), b"' "].concat());
    }
    let name = quotable(&args[0], QUOTED_BYTES_MAX);
    let parts: [&[u8]; 4] = [
        b"ERR unknown command '",
        name,
        b"', with args beginning with: ",
        &shown,
    ];
    Reply::raw_error(parts.concat())
}

/// Returns the start of `text`, up to a zero byte.
fn quotable(text: &[u8], bytes_max: usize) -> &[u8] {
    let text = &text[..text.len().min(bytes_max)];
    &text[..memchr::memchr(0, text).unwrap_or(text.len())]
}

/// Returns the start of an argument, for an error message.
pub(crate) fn quoted(text: &[u8]) -> String {
    String::from_utf8_lossy(quotable(text, QUOTED_BYTES_MAX)).into_owned()
}

/// Returns a subcommand or an option in lower case, for matching.
pub(crate) fn word(text: &[u8]) -> String {
    let text = &text[..text.len().min(QUOTED_BYTES_MAX)];
    String::from_utf8_lossy(text).to_ascii_lowercase()
}

pub(crate) fn wrong_arity(name: &str) -> Reply {
    Reply::error(format!(
        "ERR wrong number of arguments for '{name}' command"
    ))
}

pub(crate) fn syntax_error() -> Reply {
    Reply::error("ERR syntax error")
}

/// Returns the error for a subcommand that is not one of `known`, or has the wrong arguments.
pub(crate) fn bad_subcommand(args: &[Bytes], known: &[&str]) -> Reply {
    let (name, subcommand) = (word(&args[0]), word(&args[1]));
    if known.contains(&subcommand.as_str()) {
        return wrong_arity(&format!("{name}|{subcommand}"));
    }
    Reply::error(format!(
        "ERR unknown subcommand '{}'. Catena supports {} {}.",
        quoted(&args[1]),
        name.to_ascii_uppercase(),
        known.join(", ").to_ascii_uppercase()
    ))
}

/// Returns the error for a command that cannot be part of a transaction.
pub(crate) fn not_atomic(spec: &Spec) -> Reply {
    Reply::error(format!(
        "ERR '{}' is not atomic in Catena, so it is not allowed in MULTI or a script: send it \
         on its own",
        spec.name
    ))
}

#[derive(Debug, Default)]
pub(crate) struct Cancellation {
    is_canceled: AtomicBool,
    is_abandoned: AtomicBool,
}

impl Cancellation {
    /// Makes further runs of a blocking command take nothing, and reply with null.
    pub(crate) fn cancel(&self) {
        self.is_canceled.store(true, Ordering::Relaxed);
    }

    /// Records that nobody waits for the reply beyond the ordinary time limit.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.is_canceled.load(Ordering::Relaxed)
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}
