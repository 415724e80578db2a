//! Random sequences of commands for two connections: pipelines, transactions and scripts.

use super::commands::{Command, Commands, KEYS};
use super::compare::Rule;

/// Scripts that run the command in `ARGV` and return its reply.
const CALLING_SCRIPTS: &[&str] = &[
    "return redis.call(unpack(ARGV))",
    "return redis.pcall(unpack(ARGV))",
    "redis.setresp(3) return redis.pcall(unpack(ARGV))",
    "redis.call('append', KEYS[1], '1') return redis.call(unpack(ARGV))",
];

/// Scripts with one key and one argument.
const SCRIPTS: &[&str] = &[
    "return {KEYS[1], ARGV[1], #KEYS, #ARGV}",
    "return {1, 2.9, -2.9, 'x', true, false, {ok = 'fine'}, {err = 'BAD thing'}, nil, 3}",
    "return type(redis.call('get', KEYS[1]))",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('persist', KEYS[1]) end",
    "redis.call('set', KEYS[1], 10 / 2) return redis.call('incrby', KEYS[1], 2 ^ 3)",
    "redis.call('set', KEYS[1], ARGV[1]) return redis.error_reply('MY error')",
    "redis.call('select', 1) return redis.call('getset', KEYS[1], ARGV[1])",
    "return redis.status_reply(redis.sha1hex(ARGV[1]))",
    "return {{map = {a = 1}}, {set = {a = true}}, {double = 1.5}}",
];

/// Commands that one connection sends together, before it reads their replies.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) connection: usize,
    pub(super) commands: Vec<Command>,
    /// Sends lines of text instead of arrays.
    pub(super) inline: bool,
}

/// Returns at least `count` steps. Afterwards no connection is in a transaction.
pub(super) fn generate(source: Commands, count: usize) -> Vec<Step> {
    let mut script = Generator {
        source,
        steps: Vec::new(),
    };
    script.send(1, vec![Command::new("HELLO 3").compared(Rule::Hello)]);
    while script.steps.len() < count {
        script.scenario();
    }
    script.steps
}

struct Generator {
    source: Commands,
    steps: Vec<Step>,
}

impl Generator {
    fn scenario(&mut self) {
        let connection = self.source.rng.index(2);
        match self.source.rng.below(20) {
            0..3 => self.transaction(connection),
            3..6 => self.watched_transaction(connection),
            6 => {
                let rare = "HELLO 2|HELLO 3|HELLO 4|HELLO X|RESET|EXEC|DISCARD|UNWATCH|WATCH|\
                    EVALSHA ABC 0|EVAL X 1|EVAL X -1|EVAL X X|SCAN X|SCRIPT EXISTS ABC";
                let command = self.command(rare);
                self.send(connection, vec![command.compared(Rule::Hello)]);
            }
            _ => {
                let commands = self.commands(12);
                self.send(connection, commands);
            }
        }
    }

    fn transaction(&mut self, connection: usize) {
        let mut commands = vec![Command::new("MULTI")];
        commands.extend(self.queued(5));
        if self.source.rng.one_in(6) {
            commands.push(self.command("MULTI|WATCH key|UNWATCH"));
        }
        self.send(connection, commands);
        let meanwhile = self.commands(2);
        self.send(1 - connection, meanwhile);
        let end = self.command("EXEC|EXEC|EXEC|EXEC|DISCARD");
        self.send(connection, vec![end]);
    }

    fn watched_transaction(&mut self, connection: usize) {
        let (watch, meanwhile) = if self.source.rng.one_in(2) {
            let key = self.source.expand("key");
            let set = Command::new("SET").with(&key).with(["1"]);
            (vec![set, Command::new("WATCH").with(key)], self.commands(6))
        } else {
            (vec![self.command("WATCH key key key*")], self.commands(6))
        };
        self.send(connection, watch);
        let writer = self.source.rng.index(2);
        self.send(writer, meanwhile);
        let mut commands = Vec::new();
        if self.source.rng.one_in(8) {
            commands.push(Command::new("UNWATCH"));
        }
        commands.push(Command::new("MULTI"));
        commands.extend(self.queued(3));
        commands.push(self.command("EXEC|EXEC|EXEC|EXEC|DISCARD"));
        self.send(connection, commands);
    }

    /// Returns fewer than `bound` random actions, most of which are one command.
    fn commands(&mut self, bound: u64) -> Vec<Command> {
        let mut commands = Vec::new();
        for _ in 0..self.source.rng.below(bound) {
            match self.source.rng.below(200) {
                0 => commands.push(self.command("FLUSHDB|FLUSHALL|FLUSHDB SYNC|FLUSHALL X")),
                // Redis counts an expired key until a command reads it.
                1..4 => {
                    commands.extend([Command::new("EXISTS").with(KEYS), Command::new("DBSIZE")])
                }
                4..24 => commands.push(self.script()),
                _ => commands.push(self.source.any()),
            }
        }
        commands
    }

    /// Returns fewer than `bound` commands for a transaction. Catena allows none there that covers a
    /// whole database.
    fn queued(&mut self, bound: u64) -> Vec<Command> {
        let count = self.source.rng.below(bound);
        let command = |_| match self.source.rng.below(20) {
            0 => self.command("SELECT database|SELECT database|NOSUCHCOMMAND"),
            1..3 => self.script(),
            _ => self.source.on_keys(),
        };
        (0..count).map(command).collect()
    }

    fn script(&mut self) -> Command {
        let eval = Command::new(self.source.word("EVAL|EVAL|EVAL|EVAL_RO"));
        let key = self.source.expand("1 key");
        if self.source.rng.one_in(3) {
            let script = self.source.rng.pick(SCRIPTS);
            return eval
                .with(script)
                .with(key)
                .with(self.source.expand("value"));
        }
        let called = self.source.on_keys();
        let eval = eval.with(self.source.rng.pick(CALLING_SCRIPTS));
        eval.with(key).with(called.args).compared(called.rule)
    }

    /// Returns a command for one of these lines of syntax, which are separated by `|`.
    fn command(&mut self, list: &str) -> Command {
        let syntax = self.source.word(list);
        Command {
            args: self.source.expand(syntax),
            rule: Rule::Exact,
        }
    }

    /// Sends the commands as one pipeline, or one at a time.
    fn send(&mut self, connection: usize, commands: Vec<Command>) {
        let depth = if self.source.rng.one_in(2) {
            1
        } else {
            usize::MAX
        };
        for commands in commands.chunks(depth) {
            self.steps.push(Step {
                connection,
                commands: commands.to_vec(),
                inline: self.source.rng.one_in(6),
            });
        }
    }
}
