//! Random string and key commands, valid and invalid, over a few keys.
//!
//! No reply may depend on when a command runs. So an expiry is in the past or far in the future,
//! and any two expiries are far apart.

use std::collections::BTreeSet;

use catena_proto::rng::Rng;

use super::compare::Rule;

/// Few enough that commands meet the keys of earlier ones. The first three are used most.
pub(super) const KEYS: &[&[u8]] = &[
    b"a",
    b"b",
    b"ab",
    b"",
    b"\0",
    b"\xff\xfe",
    b"a/b",
    b"a*",
    b"[a]",
    b"a b\r\n",
    b"A",
    b"a\\",
];

/// Lists of words, separated by `|`.
const INTEGERS: &str = "0|1|-1|2|7|-3|100|9223372036854775807|-9223372036854775808|\
    9223372036854775806|-9223372036854775807|9223372036854775808|4294967296|007|-0|+1| 1|1 ||1.0|x";
const FLOATS: &str = "0|1|-1|0.1|0.2|-0.3|1.5|.5|5.|+2.25|3.0e3|1E-2|1e17|1e-18|1e30|-0.0|0x10|\
    3.14159265358979323846|123456.789|1e400|1e5000|1e-5000|inf|-inf|Infinity|nan|1e| 1|1 ||1,5|x";
const TEXTS: &str = "|v|hello world|\r\n|\0|\"'\\|välue|0123456789abcdefghijklmnopqrstuvwxyz";
const INDEXES: &str =
    "0|1|2|5|40|-1|-2|-5|-40|4294967296|9223372036854775807|-9223372036854775808|x|";
/// Offsets are small or beyond Redis's limit, because Catena's limit on values is lower.
const OFFSETS: &str = "0|0|1|3|20|300|-1|536870913|4294967296|9223372036854775807|x";
const BAD_EXPIRIES: &str = "0|-1|-100|9223372036854775807|-9223372036854775808|1.5|x||010";
const DATABASES: &str = "0|0|0|1|1|15|16|-1|x||4294967296";
const GLOB_PARTS: &str = r"*|*|?|a|a|b|A|/|[ab]|[^a]|[a-c]|[c-a]|[]|[^]|[a|[a-|[\]]|]|\*|\[|\\|\";
const JUNK: &str = "NX|XX|GT|LT|GET|KEEPTTL|PERSIST|EX|REPLACE|DB|MATCH|COUNT|junk||\r\n";

/// The gap between any two expiries, far longer than the run of one seed.
const EXPIRY_GAP_SECONDS: u64 = 1000;
/// Many more than the expiries of one seed. The longest TTL is about three years.
const EXPIRY_SLOTS: u64 = 100_000;

/// A command, and the rule by which its replies are compared.
#[derive(Clone, Debug)]
pub(super) struct Command {
    pub(super) args: Vec<Vec<u8>>,
    pub(super) rule: Rule,
}

impl Command {
    /// Returns the command that consists of these words, which are separated by spaces.
    pub(super) fn new(words: &str) -> Self {
        Self {
            args: words.split(' ').map(Vec::from).collect(),
            rule: Rule::Exact,
        }
    }

    pub(super) fn with<T: AsRef<[u8]>>(mut self, args: impl IntoIterator<Item = T>) -> Self {
        let args = args.into_iter().map(|arg| arg.as_ref().to_vec());
        self.args.extend(args);
        self
    }

    pub(super) fn compared(self, rule: Rule) -> Self {
        Self { rule, ..self }
    }

    /// Returns the command in the syntax of inline commands, which `redis-cli` also reads.
    pub(super) fn inline(&self) -> String {
        let words = self.args.iter().map(|arg| {
            let text = arg.escape_ascii().to_string();
            if text.is_empty() || text.contains('\\') {
                format!("\"{text}\"")
            } else if text.contains(' ') {
                format!("'{text}'")
            } else {
                text
            }
        });
        words.collect::<Vec<_>>().join(" ")
    }
}

/// The syntax of each command. A word in lowercase stands for a random argument or option, and
/// `word*` for up to three of them. Frequent commands are listed twice.
const SYNTAX: &[(&str, Rule)] = &[
    ("GET key", Rule::Exact),
    ("SET key value", Rule::Exact),
    ("SET key integer", Rule::Exact),
    ("SET key value set-option*", Rule::Exact),
    ("SET key value set-option*", Rule::Exact),
    ("SETNX key value", Rule::Exact),
    ("SETEX key ex value", Rule::Exact),
    ("PSETEX key px value", Rule::Exact),
    ("GETSET key value", Rule::Exact),
    ("GETDEL key", Rule::Exact),
    ("GETEX key getex-option", Rule::Exact),
    ("GETEX key getex-option*", Rule::Exact),
    ("MGET key key*", Rule::Exact),
    ("MSET pair pair*", Rule::Exact),
    ("MSETNX pair pair*", Rule::Exact),
    ("INCR key", Rule::Exact),
    ("DECR key", Rule::Exact),
    ("INCRBY key integer", Rule::Exact),
    ("DECRBY key integer", Rule::Exact),
    ("INCRBYFLOAT key float", Rule::Exact),
    ("INCRBYFLOAT key float", Rule::Exact),
    ("APPEND key value", Rule::Exact),
    ("STRLEN key", Rule::Exact),
    ("GETRANGE key index index", Rule::Exact),
    ("SUBSTR key index index", Rule::Exact),
    ("SETRANGE key offset value", Rule::Exact),
    ("DEL key key*", Rule::Exact),
    ("UNLINK key key*", Rule::Exact),
    ("EXISTS key key*", Rule::Exact),
    ("TOUCH key key*", Rule::Exact),
    ("TYPE key", Rule::Exact),
    ("RENAME key key", Rule::Exact),
    ("RENAMENX key key", Rule::Exact),
    ("COPY key key copy-option*", Rule::Exact),
    ("EXPIRE key ex condition*", Rule::Exact),
    ("PEXPIRE key px condition*", Rule::Exact),
    ("EXPIREAT key exat condition*", Rule::Exact),
    ("PEXPIREAT key pxat condition*", Rule::Exact),
    ("PERSIST key", Rule::Exact),
    ("TTL key", Rule::Seconds),
    ("PTTL key", Rule::Milliseconds),
    ("EXPIRETIME key", Rule::Seconds),
    ("PEXPIRETIME key", Rule::Milliseconds),
    ("PING", Rule::Exact),
    ("ECHO value", Rule::Exact),
];

/// Commands that read or change a whole database, or the connection. The large `COUNT` makes one
/// page of a scan complete.
const WIDE_SYNTAX: &[(&str, Rule)] = &[
    ("KEYS glob", Rule::Unordered),
    ("KEYS glob", Rule::Unordered),
    ("KEYS glob", Rule::Unordered),
    ("SCAN 0 COUNT 1000 scan-option*", Rule::Unordered),
    ("SCAN 0 COUNT 1000 scan-option*", Rule::Unordered),
    ("SELECT database", Rule::Exact),
    ("SELECT database", Rule::Exact),
    ("CLIENT SETNAME value", Rule::Exact),
    ("CLIENT GETNAME", Rule::Exact),
    ("NOSUCHCOMMAND key*", Rule::Exact),
];

/// A source of random commands.
#[derive(Debug)]
pub(super) struct Commands {
    pub(super) rng: Rng,
    /// The Unix time in seconds, from which absolute expiries are counted.
    now: u64,
    used_expiries: BTreeSet<u64>,
}

impl Commands {
    pub(super) fn new(seed: u64, now: u64) -> Self {
        Self {
            rng: Rng::new(seed),
            now,
            used_expiries: BTreeSet::new(),
        }
    }

    /// Returns a command on named keys.
    pub(super) fn on_keys(&mut self) -> Command {
        self.one_of(SYNTAX)
    }

    /// Returns any command but those of transactions and scripts.
    pub(super) fn any(&mut self) -> Command {
        let wide = self.rng.one_in(7);
        self.one_of(if wide { WIDE_SYNTAX } else { SYNTAX })
    }

    fn one_of(&mut self, table: &[(&str, Rule)]) -> Command {
        let (syntax, rule) = table[self.rng.index(table.len())];
        let mut args = self.expand(syntax);
        // Arguments keep their positions, so that no value becomes a short TTL.
        match self.rng.below(30) {
            0 if !syntax.starts_with("SCAN") => args.truncate(1 + self.rng.index(args.len())),
            1 => args.push(self.word(JUNK).into()),
            _ => {}
        }
        Command { args, rule }
    }

    /// Returns random arguments for a line of syntax.
    pub(super) fn expand(&mut self, syntax: &str) -> Vec<Vec<u8>> {
        let mut args = Vec::new();
        for word in syntax.split(' ') {
            let (word, count) = match word.strip_suffix('*') {
                Some(word) => (word, self.rng.below(2) + self.rng.below(3)),
                None => (word, 1),
            };
            for _ in 0..count {
                match alternatives(word) {
                    Some(list) => {
                        let syntax = self.word(list);
                        args.extend(self.expand(syntax));
                    }
                    None => args.push(self.argument(word)),
                }
            }
        }
        args
    }

    fn argument(&mut self, word: &str) -> Vec<u8> {
        let list = match word {
            "key" => {
                let keys = if self.rng.one_in(2) { 3 } else { KEYS.len() };
                return KEYS[self.rng.index(keys)].to_vec();
            }
            "glob" => {
                let parts = (0..self.rng.below(4)).map(|_| self.word(GLOB_PARTS));
                return parts.collect::<String>().into();
            }
            "ex" | "px" | "exat" | "pxat" => return self.expiry(word).into(),
            "integer" => INTEGERS,
            "float" => FLOATS,
            "text" => TEXTS,
            "index" => INDEXES,
            "offset" => OFFSETS,
            "database" => DATABASES,
            _ if self.rng.one_in(4) => return word.to_lowercase().into(),
            _ => word,
        };
        self.word(list).into()
    }

    fn expiry(&mut self, unit: &str) -> String {
        if self.rng.one_in(6) {
            let time = self.word(BAD_EXPIRIES);
            // This one is valid, and Catena shortens a TTL to 100 years.
            if unit != "pxat" || time != i64::MAX.to_string() {
                return time.to_owned();
            }
        }
        let mut slot = 0;
        while slot == 0 || !self.used_expiries.insert(slot) {
            slot = self.rng.below(EXPIRY_SLOTS);
        }
        let mut seconds = slot * EXPIRY_GAP_SECONDS;
        // Without the current time, an absolute expiry is in the past.
        if unit.ends_with("at") && !self.rng.one_in(5) {
            seconds += self.now;
        }
        (seconds * if unit.starts_with('p') { 1000 } else { 1 }).to_string()
    }

    /// Picks one word of a list that is separated by `|`.
    pub(super) fn word<'a>(&mut self, list: &'a str) -> &'a str {
        let words: Vec<&str> = list.split('|').collect();
        words[self.rng.index(words.len())]
    }
}

/// Returns the lines of syntax that `word` stands for.
fn alternatives(word: &str) -> Option<&'static str> {
    Some(match word {
        "value" => "integer|float|text",
        "pair" => "key value",
        "condition" => "NX|XX|GT|LT",
        "set-option" => "NX|XX|GET|GET|KEEPTTL|EX ex|PX px|EXAT exat|PXAT pxat",
        "getex-option" => "PERSIST|EX ex|PX px|EXAT exat|PXAT pxat",
        "copy-option" => "REPLACE|REPLACE|DB database",
        "scan-option" => "MATCH glob|MATCH glob|MATCH glob|TYPE STRING|TYPE HASH|COUNT 0|COUNT X",
        _ => return None,
    })
}
