//! The table of supported commands.

use super::Effect::{Overwrite, Read, Update};
use super::Handler::Data;
use super::{
    Control, Effect, Handler, Keys, Local, Range, ScriptBy, Spec, Topic, expiry, introspection,
    keys, strings,
};

/// The length of the longest name.
const NAME_BYTES_MAX: usize = 12;

const fn spec(name: &'static str, arity: i8, keys: Keys, handler: Handler) -> Spec {
    Spec {
        name,
        arity,
        keys,
        handler,
    }
}

const fn eval(name: &'static str, by: ScriptBy, effect: Effect) -> Spec {
    let is_read_only = matches!(effect, Read);
    let handler = Handler::Eval { by, is_read_only };
    spec(name, -3, Keys::None, handler)
}

const fn range(name: &'static str, arity: i8, which: Range) -> Spec {
    spec(name, arity, Keys::None, Handler::Range(which))
}

const fn local(name: &'static str, arity: i8, which: Local) -> Spec {
    spec(name, arity, Keys::None, Handler::Local(which))
}

const fn control(name: &'static str, arity: i8, which: Control) -> Spec {
    spec(name, arity, Keys::None, Handler::Control(which))
}

/// All commands, ordered by name.
#[rustfmt::skip]
pub(crate) static COMMANDS: &[Spec] = &[
    spec("append", 3, Keys::First, Data(Update, strings::append)),
    local("auth", -2, Local::Auth),
    local("client", -2, Local::Client),
    local("command", -1, Local::Command),
    local("config", -2, Local::Config),
    spec("copy", -3, Keys::FirstTwo, Data(Update, keys::copy)),
    range("dbsize", 1, Range::DbSize),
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
    spec("expire", -3, Keys::First, Data(Update, expiry::expire::<1000, false>)),
    spec("expireat", -3, Keys::First, Data(Update, expiry::expire::<1000, true>)),
    spec("expiretime", 2, Keys::First, Data(Read, expiry::ttl::<1000, true>)),
    range("flushall", -1, Range::FlushAll),
    range("flushdb", -1, Range::FlushDb),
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
    range("keys", 2, Range::Keys),
    local("latency", -2, Local::Latency),
    spec("memory", -2, Keys::Second, Data(Read, keys::memory)),
    spec("mget", -2, Keys::All, Data(Read, strings::mget)),
    spec("mset", -3, Keys::Pairs, Data(Overwrite, strings::mset)),
    spec("msetnx", -3, Keys::Pairs, Data(Update, strings::msetnx)),
    control("multi", 1, Control::Multi),
    spec("persist", 2, Keys::First, Data(Update, expiry::persist)),
    spec("pexpire", -3, Keys::First, Data(Update, expiry::expire::<1, false>)),
    spec("pexpireat", -3, Keys::First, Data(Update, expiry::expire::<1, true>)),
    spec("pexpiretime", 2, Keys::First, Data(Read, expiry::ttl::<1, true>)),
    spec("ping", -1, Keys::None, Data(Read, introspection::ping)),
    spec("psetex", 4, Keys::First, Data(Overwrite, strings::setex::<1>)),
    local("psubscribe", -2, Local::Subscribe(Topic::Pattern)),
    spec("pttl", 2, Keys::First, Data(Read, expiry::ttl::<1, false>)),
    local("punsubscribe", -1, Local::Unsubscribe(Topic::Pattern)),
    control("quit", -1, Control::Quit),
    spec("rename", 3, Keys::FirstTwo, Data(Update, keys::rename)),
    spec("renamenx", 3, Keys::FirstTwo, Data(Update, keys::renamenx)),
    control("reset", 1, Control::Reset),
    local("role", 1, Local::Role),
    range("scan", -2, Range::Scan),
    local("script", -2, Local::Script),
    local("select", 2, Local::Select),
    local("sentinel", -2, Local::Sentinel),
    spec("set", -3, Keys::First, Data(Update, strings::set)),
    spec("setex", 4, Keys::First, Data(Overwrite, strings::setex::<1000>)),
    spec("setnx", 3, Keys::First, Data(Update, strings::msetnx)),
    spec("setrange", 4, Keys::First, Data(Update, strings::setrange)),
    spec("strlen", 2, Keys::First, Data(Read, strings::strlen)),
    local("subscribe", -2, Local::Subscribe(Topic::Channel)),
    spec("substr", 4, Keys::First, Data(Read, strings::getrange)),
    spec("time", 1, Keys::None, Data(Read, introspection::time)),
    spec("touch", -2, Keys::All, Data(Read, keys::count)),
    spec("ttl", 2, Keys::First, Data(Read, expiry::ttl::<1000, false>)),
    spec("type", 2, Keys::First, Data(Read, keys::type_of)),
    spec("unlink", -2, Keys::All, Data(Update, keys::delete)),
    local("unsubscribe", -1, Local::Unsubscribe(Topic::Channel)),
    local("unwatch", 1, Local::Unwatch),
    local("wait", 3, Local::Wait),
    spec("watch", -2, Keys::All, Handler::Control(Control::Watch)),
];

/// An internal command that returns a key's version, or null if the key does not exist.
pub(crate) static VERSION: Spec = spec("version", 2, Keys::First, Data(Read, keys::version));

/// Returns the command with this name, in any case.
pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    let mut lower = [0; NAME_BYTES_MAX];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    // Most names differ in their first byte, which is not worth a call of `memcmp`.
    let found = COMMANDS.binary_search_by(|spec| spec.name.bytes().cmp(lower.iter().copied()));
    found.ok().map(|index| &COMMANDS[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_found_and_documented() {
        let manual = include_str!("../../../../docs/reference/redis-commands.md");
        for spec in COMMANDS {
            let name = spec.name.to_ascii_uppercase();
            assert_eq!(find(name.as_bytes()).map(|spec| spec.name), Some(spec.name));
            let is_listed = |end| manual.contains(&format!("`{name}{end}"));
            assert!(
                is_listed('`') || is_listed(' '),
                "{name} is not in the manual"
            );
        }
    }
}
