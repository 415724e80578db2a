//! Random commands from the grammars in `syntax/`.
//!
//! A line `name = words | words` adds alternatives to a name. Each family defines `fill`, which
//! gives a key new contents, `command`, which may run anywhere, and `direct`, which runs outside
//! transactions and scripts.
//!
//! | Word | Meaning |
//! |---|---|
//! | `name` | A random alternative |
//! | `$name` | The same alternative throughout one action |
//! | `word?`, `name*`, `word{n}` | The word at most once, at most three times, or `n` times |
//! | `a&b`, `a^n` | One argument of two parts, or of `n` copies |
//! | `1..9` | A number in this range, inclusive |
//! | `position`, `serial` | A number that counts from 0 in each action, or from 1000 in each seed |
//! | `ex`, `px`, `exat`, `pxat` | An expiry |
//! | `;` | The start of another command |
//! | `!` | The arguments so far are never left out |
//! | `=>rule` | The [`Rule`] of the command |
//! | ``` `text <name>` ``` | One argument, which may have quotes, with an alternative for each name |
//! | Others, and `"quoted text"` | Themselves, with `%XX` for a byte. Keywords get a random case |
//!
//! No reply may depend on when a command runs. So an expiry is in the past or far in the future,
//! and any two expiries are far apart.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use catena_proto::rng::Rng;

use super::command::Command;
use super::compare::Rule;
use crate::resp::interop::path;

/// The gap between any two expiries, far longer than the run of one seed.
const EXPIRY_GAP_SECONDS: u64 = 1000;
/// Many more than the expiries of one seed. The longest TTL is about three years.
const EXPIRY_SLOTS: u64 = 100_000;

/// A source of the random commands of one family.
#[derive(Debug)]
pub(super) struct Grammar {
    pub(super) rng: Rng,
    alternatives: BTreeMap<String, Vec<Rc<[String]>>>,
    /// The Unix time in seconds, from which absolute expiries are counted.
    now: u64,
    used_expiries: BTreeSet<u64>,
    serial: u64,
    position: u64,
    /// The choice for each `$name` in the current action.
    chosen: BTreeMap<String, Vec<u8>>,
}

impl Grammar {
    pub(super) fn new(family: &str, seed: u64, now: u64) -> Self {
        let mut alternatives: BTreeMap<String, Vec<Rc<[String]>>> = BTreeMap::new();
        for file in ["shared", family] {
            let text = std::fs::read_to_string(path(&format!("differential/syntax/{file}.txt")));
            for line in text.expect("the family has a grammar").lines() {
                if !line.is_empty() && !line.starts_with('#') {
                    let (name, rest) = line.split_once(" = ").expect(line);
                    let known = alternatives.entry(name.into()).or_default();
                    known.extend(words(rest).split(|word| word == "|").map(Rc::from));
                }
            }
        }
        Self {
            rng: Rng::new(seed),
            alternatives,
            now,
            used_expiries: BTreeSet::new(),
            serial: 1000,
            position: 0,
            chosen: BTreeMap::new(),
        }
    }

    pub(super) fn defines(&self, name: &str) -> bool {
        self.alternatives.contains_key(name)
    }

    /// Returns the commands of one action, which must not be separated.
    pub(super) fn action(&mut self, syntax: &str) -> Vec<Command> {
        self.position = 0;
        self.chosen.clear();
        let mut commands = vec![Command::default()];
        for word in words(syntax) {
            self.expand(&word, &mut commands);
        }
        commands
    }

    /// Like [`Self::action`], but a single command may get too few or too many arguments.
    pub(super) fn faulty_action(&mut self, syntax: &str) -> Vec<Command> {
        let mut commands = self.action(syntax);
        if let [Command { args, kept, .. }] = &mut commands[..] {
            // Arguments keep their positions, so that no value becomes a short TTL.
            match self.rng.below(30) {
                0 => args.truncate((1 + self.rng.index(args.len())).max(*kept)),
                1 => args.push(self.argument("junk")),
                _ => {}
            }
        }
        commands
    }

    fn expand(&mut self, word: &str, commands: &mut Vec<Command>) {
        let command = commands.last_mut().expect("a command");
        if word == ";" {
            commands.push(Command::default());
        } else if word == "!" {
            command.kept = command.args.len();
        } else if let Some(rule) = word.strip_prefix("=>") {
            command.rule = Rule::named(rule);
        } else if let Some((word, count)) = self.repetition(word) {
            (0..count).for_each(|_| self.expand(word, commands));
        } else if let Some(words) = self.choose(word) {
            words.iter().for_each(|word| self.expand(word, commands));
        } else {
            command.args.push(self.argument(word));
        }
    }

    fn choose(&mut self, name: &str) -> Option<Rc<[String]>> {
        let alternatives = self.alternatives.get(name)?;
        Some(Rc::clone(&alternatives[self.rng.index(alternatives.len())]))
    }

    fn repetition<'a>(&mut self, word: &'a str) -> Option<(&'a str, usize)> {
        let is_name = |name: &&str| self.alternatives.contains_key(*name);
        if let Some(name) = word.strip_suffix('*').filter(is_name) {
            return Some((name, self.rng.index(2) + self.rng.index(3)));
        }
        if let Some(word) = word.strip_suffix('?').filter(|word| !word.is_empty()) {
            return Some((word, self.rng.index(2)));
        }
        let (word, count) = word.strip_suffix('}')?.split_once('{')?;
        Some((word, self.number(count)?))
    }

    fn number(&mut self, word: &str) -> Option<usize> {
        String::from_utf8(self.argument(word)).ok()?.parse().ok()
    }

    /// Returns the bytes for a word that stands for one argument.
    fn argument(&mut self, word: &str) -> Vec<u8> {
        if word.starts_with('"') {
            return unescape(word.trim_matches('"'));
        }
        if let Some(template) = word.strip_prefix('`') {
            let parts = template.trim_end_matches('`').split(['<', '>']).enumerate();
            let part = |(index, text): (usize, &str)| match index % 2 {
                0 => text.into(),
                _ => self.argument(text),
            };
            return Vec::from_iter(parts.map(part)).concat();
        }
        if let Some((first, rest)) = word.split_once('&') {
            return [self.argument(first), self.argument(rest)].concat();
        }
        if let Some((part, count)) = word.split_once('^')
            && let Some(count) = self.number(count)
        {
            return self.argument(part).repeat(count);
        }
        if let Some(name) = word.strip_prefix('$').filter(|name| !name.is_empty()) {
            let choice = self.argument(name);
            return self.chosen.entry(name.into()).or_insert(choice).clone();
        }
        if let Some(words) = self.choose(word) {
            assert_eq!(words.len(), 1, "`{word}` is not one argument");
            return self.argument(&words[0]);
        }
        if let Some((low, high)) = word.split_once("..") {
            let [low, high] = [low, high].map(|bound| bound.parse::<u64>().expect(word));
            return (low + self.rng.below(high - low + 1)).to_string().into();
        }
        let next = |counter: &mut u64| std::mem::replace(counter, *counter + 1).to_string();
        let is_keyword = word.starts_with(|first: char| first.is_ascii_uppercase());
        match word {
            "position" => next(&mut self.position).into(),
            "serial" => next(&mut self.serial).into(),
            "ex" | "px" | "exat" | "pxat" => self.expiry(word),
            _ if is_keyword && self.rng.one_in(4) => word.to_lowercase().into(),
            _ => unescape(word),
        }
    }

    fn expiry(&mut self, unit: &str) -> Vec<u8> {
        if self.rng.one_in(6) {
            let time = self.argument("bad-expiry");
            // This one is valid, and Catena shortens a TTL to 100 years.
            if unit != "pxat" || time != i64::MAX.to_string().as_bytes() {
                return time;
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
        let time = seconds * if unit.starts_with('p') { 1000 } else { 1 };
        time.to_string().into()
    }
}

/// Splits a line at the spaces outside quotes and backticks.
fn words(line: &str) -> Vec<String> {
    let mut quote = None;
    let words = line.split(|letter| {
        match quote {
            None if matches!(letter, '"' | '`') => quote = Some(letter),
            Some(opening) if letter == opening => quote = None,
            _ => {}
        }
        letter == ' ' && quote.is_none()
    });
    words.map(String::from).collect()
}

fn unescape(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let (digits, rest) = part.split_at(2);
        bytes.push(u8::from_str_radix(digits, 16).expect(text));
        bytes.extend(rest.as_bytes());
    }
    bytes
}
