//! The table of supported commands, and the errors for those of Redis that Catena does not have.

use std::sync::LazyLock;

use super::Effect::{Overwrite, Read, Update};
use super::Handler::Data;
use super::{
    Control, Effect, Flush, Handler, Keys, Lister, Local, ScriptBy, Spec, bits, expiry, hashes,
    hyperloglog, introspection, keys, lists, messaging, sets, sort, sorted_sets, streams, strings,
    word,
};
use crate::reply::Reply;

/// The length of the longest name.
const NAME_BYTES_MAX: usize = 20;
/// The size of the index of names. Most slots are free, so that a lookup seldom probes twice.
const SLOTS: usize = 1024;

pub(super) const fn spec(name: &'static str, arity: i8, keys: Keys, handler: Handler) -> Spec {
    Spec {
        name,
        arity,
        keys,
        handler,
        is_repeatable: false,
    }
}

const fn eval(name: &'static str, by: ScriptBy, effect: Effect) -> Spec {
    let is_read_only = matches!(effect, Read);
    let handler = Handler::Eval { by, is_read_only };
    spec(name, -3, Keys::None, handler)
}

const fn list(name: &'static str, arity: i8, which: Lister) -> Spec {
    spec(name, arity, Keys::None, Handler::List(which))
}

pub(super) const fn local(name: &'static str, arity: i8, which: Local) -> Spec {
    spec(name, arity, Keys::None, Handler::Local(which))
}

const fn control(name: &'static str, arity: i8, which: Control) -> Spec {
    spec(name, arity, Keys::None, Handler::Control(which))
}

/// The commands for strings, keys, connections and the server, ordered by name.
#[rustfmt::skip]
static COMMANDS: &[Spec] = &[
    spec("append", 3, Keys::First, Data(Update, strings::append)),
    local("auth", -2, Local::Auth),
    local("client", -2, Local::Client),
    local("command", -1, Local::Command),
    local("config", -2, Local::Config),
    spec("copy", -3, Keys::FirstTwo, Data(Update, keys::copy)),
    list("dbsize", 1, Lister::DbSize),
    spec("decr", 2, Keys::First, Data(Update, |buffer, args| strings::add("decr", buffer, args))),
    spec("decrby", 3, Keys::First, Data(Update, |buffer, args| strings::add("decrby", buffer, args))),
    spec("del", -2, Keys::All, Data(Update, keys::delete)),
    control("discard", 1, Control::Discard),
    spec("echo", 2, Keys::None, Data(Read, introspection::echo)),
    eval("eval", ScriptBy::Source, Update),
    eval("eval_ro", ScriptBy::Source, Read),
    eval("evalsha", ScriptBy::Hash, Update),
    eval("evalsha_ro", ScriptBy::Hash, Read),
    control("exec", 1, Control::Exec),
    spec("exists", -2, Keys::All, Data(Read, keys::count)),
    spec("expire", -3, Keys::First, Data(Update, expiry::expire::<1000, false>)).repeatable(),
    spec("expireat", -3, Keys::First, Data(Update, expiry::expire::<1000, true>)).repeatable(),
    spec("expiretime", 2, Keys::First, Data(Read, expiry::ttl::<1000, true>)),
    spec("flushall", -1, Keys::None, Handler::Flush(Flush::All)),
    spec("flushdb", -1, Keys::None, Handler::Flush(Flush::Database)),
    local("function", -2, Local::Function),
    spec("get", 2, Keys::First, Data(Read, strings::get)),
    spec("getdel", 2, Keys::First, Data(Update, strings::getdel)),
    spec("getex", -2, Keys::First, Data(Update, strings::getex)),
    spec("getrange", 4, Keys::First, Data(Read, strings::getrange)),
    spec("getset", 3, Keys::First, Data(Update, strings::getset)),
    local("hello", -1, Local::Hello),
    spec("incr", 2, Keys::First, Data(Update, |buffer, args| strings::add("incr", buffer, args))),
    spec("incrby", 3, Keys::First, Data(Update, |buffer, args| strings::add("incrby", buffer, args))),
    spec("incrbyfloat", 3, Keys::First, Data(Update, strings::incrbyfloat)),
    local("info", -1, Local::Info),
    list("keys", 2, Lister::Keys),
    local("latency", -2, Local::Latency),
    spec("memory", -2, Keys::Second, Data(Read, keys::memory)),
    spec("mget", -2, Keys::All, Data(Read, strings::mget)),
    spec("move", 3, Keys::First, Data(Update, keys::move_to)),
    spec("mset", -3, Keys::Pairs, Data(Overwrite, strings::mset)),
    spec("msetnx", -3, Keys::Pairs, Data(Update, strings::msetnx)),
    control("multi", 1, Control::Multi),
    spec("object", -2, Keys::Second, Data(Read, keys::object)),
    spec("persist", 2, Keys::First, Data(Update, expiry::persist)).repeatable(),
    spec("pexpire", -3, Keys::First, Data(Update, expiry::expire::<1, false>)).repeatable(),
    spec("pexpireat", -3, Keys::First, Data(Update, expiry::expire::<1, true>)).repeatable(),
    spec("pexpiretime", 2, Keys::First, Data(Read, expiry::ttl::<1, true>)),
    spec("ping", -1, Keys::None, Data(Read, introspection::ping)),
    spec("psetex", 4, Keys::First, Data(Overwrite, strings::setex::<1>)),
    spec("pttl", 2, Keys::First, Data(Read, expiry::ttl::<1, false>)),
    control("quit", -1, Control::Quit),
    spec("rename", 3, Keys::FirstTwo, Data(Update, keys::rename)),
    spec("renamenx", 3, Keys::FirstTwo, Data(Update, keys::renamenx)),
    control("reset", 1, Control::Reset),
    local("role", 1, Local::Role),
    list("scan", -2, Lister::Scan),
    local("script", -2, Local::Script),
    local("select", 2, Local::Select),
    local("sentinel", -2, Local::Sentinel),
    spec("set", -3, Keys::First, Data(Update, strings::set)),
    spec("setex", 4, Keys::First, Data(Overwrite, strings::setex::<1000>)),
    spec("setnx", 3, Keys::First, Data(Update, strings::msetnx)),
    spec("setrange", 4, Keys::First, Data(Update, strings::setrange)),
    local("slowlog", -2, Local::SlowLog),
    spec("strlen", 2, Keys::First, Data(Read, strings::strlen)),
    spec("substr", 4, Keys::First, Data(Read, strings::getrange)),
    spec("time", 1, Keys::None, Data(Read, introspection::time)),
    spec("touch", -2, Keys::All, Data(Read, keys::count)),
    spec("ttl", 2, Keys::First, Data(Read, expiry::ttl::<1000, false>)),
    spec("type", 2, Keys::First, Data(Read, keys::type_of)),
    spec("unlink", -2, Keys::All, Data(Update, keys::delete)),
    local("unwatch", 1, Local::Unwatch),
    local("wait", 3, Local::Wait),
    spec("watch", -2, Keys::All, Handler::Control(Control::Watch)),
];

/// An internal command that returns a key's version, or null if the key does not exist.
pub(crate) static VERSION: Spec = spec("version", 2, Keys::First, Data(Read, keys::version));

static ALL: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    let groups = [
        COMMANDS,
        hashes::COMMANDS,
        lists::COMMANDS,
        sets::COMMANDS,
        sorted_sets::COMMANDS,
        streams::COMMANDS,
        sort::COMMANDS,
        bits::COMMANDS,
        hyperloglog::COMMANDS,
        messaging::COMMANDS,
    ];
    groups.concat()
});

/// A hash table of all commands, with linear probing.
static INDEX: LazyLock<[Option<&Spec>; SLOTS]> = LazyLock::new(|| {
    assert!(all().len() < SLOTS / 2, "the index needs more slots");
    let mut index = [None; SLOTS];
    for spec in all() {
        let mut slot = first_slot(spec.name.as_bytes());
        while index[slot].is_some() {
            slot = (slot + 1) % SLOTS;
        }
        index[slot] = Some(spec);
    }
    index
});

fn first_slot(name: &[u8]) -> usize {
    let add = |sum, byte: &u8| (sum * 31 + usize::from(byte.to_ascii_lowercase())) % SLOTS;
    name.iter().fold(0, add)
}

/// Returns all commands.
pub(crate) fn all() -> &'static [Spec] {
    &ALL
}

/// Returns true if the listener has a command of this name.
#[must_use]
pub fn has_command(name: &str) -> bool {
    find(name.as_bytes()).is_some()
}

/// Returns the command with this name, in any case.
pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    let mut slot = first_slot(name);
    loop {
        let spec = INDEX[slot]?;
        if name.eq_ignore_ascii_case(spec.name.as_bytes()) {
            return Some(spec);
        }
        slot = (slot + 1) % SLOTS;
    }
}

/// Each feature, its replacement, and its commands.
const FEATURES: &[(&str, &str, &str)] = &[
    (
        "the hash commands of Redis 7.4 and later",
        "use HGET, HSET and HDEL, and set a TTL on the key",
        "hexpire hexpireat hexpiretime hgetdel hgetex hpersist hpexpire hpexpireat hpexpiretime \
         hpttl hsetex httl",
    ),
    (
        "geospatial indexes",
        "store geohashes as the scores of a sorted set",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember \
         georadiusbymember_ro geosearch geosearchstore",
    ),
    (
        "LCS",
        "read the values with MGET, and compare them in the client",
        "lcs",
    ),
    ("MONITOR", "follow keys with `catena watch`", "monitor"),
    ("functions", "use EVAL", "fcall fcall_ro"),
    (
        "Redis Cluster",
        "configure the client for a standalone server, or with every node as a sentinel",
        "asking cluster readonly readwrite",
    ),
    (
        "this way to move or pick keys",
        "use COPY, DEL and SCAN, or `catena export`",
        "dump migrate randomkey restore swapdb",
    ),
    (
        "Redis's administration",
        "use the `catena` command",
        "acl bgrewriteaof bgsave debug failover lastsave module pfdebug pfselftest psync \
         replconf replicaof save shutdown slaveof sync",
    ),
];

/// Returns the error for a command that Redis has and Catena does not. It starts as the error for
/// an unknown command does, which is how clients detect a missing feature.
pub(crate) fn unsupported(name: &[u8]) -> Option<Reply> {
    let name = word(name);
    let has = |commands: &str| commands.split(' ').any(|command| command == name);
    let (feature, advice, _) = FEATURES.iter().find(|(_, _, commands)| has(commands))?;
    Some(Reply::error(format!(
        "ERR unknown command '{name}': Catena does not support {feature}; {advice}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_found_and_documented() {
        let manual = include_str!("../../../../docs/reference/redis-commands.md");
        for spec in all() {
            let name = spec.name.to_ascii_uppercase();
            let found = find(name.as_bytes()).expect(spec.name);
            assert!(std::ptr::eq(found, spec), "{name} is defined twice");
            assert_eq!(crate::commands::unsupported(name.as_bytes()), None);
            let is_listed = |end| manual.contains(&format!("`{name}{end}"));
            assert!(
                is_listed('`') || is_listed(' '),
                "{name} is not in the manual"
            );
        }
    }
}
