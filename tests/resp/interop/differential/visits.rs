//! Visits: connections that run a few commands, and then end at a random point.
//!
//! What a client has not sent completely, or has sent behind a pop that still waits, has no effect.
//! Both servers get such a visit, and must then have the same contents.
//!
//! A complete command whose reply the client does not read may take effect or not. Only Catena gets
//! such a visit. Redis then runs its *units*, which are commands or blocks, one at a time until it has
//! the same contents. So any first few units may take effect, once and atomically. That must happen
//! before the connection has left `CLIENT LIST`: a later effect makes later replies differ.
//!
//! A family with visits defines these names:
//!
//! | Name | Commands |
//! |---|---|
//! | `visit` | Those whose replies the client reads first |
//! | `visit-unit`, `visit-unfinished` | A unit that it sends completely, or in part |
//! | `visit-wait` | One that empties a key, a pop that waits for that key, and a push to it |

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use catena_testkit::poll_until;
use socket2::SockRef;

use super::command::Command;
use super::compare::{Rule, difference, disagreement};
use super::grammar::Grammar;
use super::steps::Step;
use super::{Servers, connect_to_redis, exchange, is_timeout, read_all, replies};
use crate::harness::wire::{self, Connection, Value};

/// The number of a visit's connection in steps and reports.
const VISITOR: usize = 2;
/// The longest time for which a client waits for replies before it gives up: that of a few commits.
const PATIENCE_MICROS_MAX: u64 = 5_000;
/// The number of times that a server is asked about a connection before the test pauses.
const POLLS_PER_PAUSE: usize = 20;

#[derive(Debug)]
pub(super) struct Visit {
    /// The lasting connection whose node the visitor uses.
    beside: usize,
    /// The lasting connection that sends commands during the visit.
    other: usize,
    confirmed: Vec<Command>,
    /// The number of confirmed commands that the client sends before it reads their replies.
    depth: usize,
    ending: Ending,
    exit: Exit,
}

/// What a client sends after its confirmed commands.
#[derive(Debug)]
enum Ending {
    Nothing,
    /// The client stops within a unit, while another one sends commands.
    Stops {
        unit: Vec<Command>,
        sent_bytes: usize,
        meanwhile: Vec<Command>,
        /// The client then sends the rest, and reads the replies.
        resumes: bool,
    },
    /// The first unit is a pop that blocks.
    Waits {
        units: Vec<Vec<Command>>,
        push: Command,
        /// The push comes just before the client leaves, instead of after it.
        is_race: bool,
    },
    /// The client does not wait for the replies to these units.
    Unread(Vec<Vec<Command>>),
}

/// The way in which a client leaves.
#[derive(Clone, Copy, Debug)]
enum Exit {
    Close,
    Reset,
    /// The client ends its output, and leaves it to the server to close the connection.
    Shutdown,
    /// The client discards replies until none has come for this time, and closes the connection.
    Timeout(Duration),
}

impl Visit {
    pub(super) fn generate(source: &mut Grammar) -> Self {
        let mut confirmed = source.action("visit");
        let units = |source: &mut Grammar| {
            let count = 1 + source.rng.below(3);
            Vec::from_iter((0..count).map(|_| source.action("visit-unit")))
        };
        let ending = match source.rng.below(8) {
            0 => Ending::Nothing,
            1..4 => {
                let unit = source.action("visit-unfinished");
                let (all, last) = (encode(&unit).len(), encode(&unit[unit.len() - 1..]).len());
                let missing = match source.rng.below(4) {
                    0 => 1 + source.rng.index(all),
                    1 if unit.len() > 1 => last,
                    _ => 1 + source.rng.index(last.min(20)),
                };
                Ending::Stops {
                    unit,
                    sent_bytes: all - missing,
                    meanwhile: source.action("command ; command"),
                    resumes: source.rng.one_in(4),
                }
            }
            4..6 => {
                let commands = <[Command; 3]>::try_from(source.action("visit-wait"));
                let [emptying, pop, push] = commands.expect("`visit-wait` has three commands");
                confirmed.push(emptying);
                Ending::Waits {
                    units: [vec![vec![pop]], units(source)].concat(),
                    push,
                    is_race: source.rng.one_in(2),
                }
            }
            _ => Ending::Unread(units(source)),
        };
        let patience = Duration::from_micros(1 + source.rng.below(PATIENCE_MICROS_MAX));
        let exits = [
            Exit::Close,
            Exit::Reset,
            Exit::Shutdown,
            Exit::Timeout(patience),
        ];
        Self {
            beside: source.rng.index(2),
            other: source.rng.index(2),
            confirmed,
            depth: if source.rng.one_in(3) { usize::MAX } else { 1 },
            ending,
            exit: source.rng.pick(&exits).expect("an exit"),
        }
    }

    /// Returns `None` if Catena has timed out, or after a difference from which later ones would follow.
    pub(super) fn run(&self, servers: &mut Servers<'_>) -> Option<()> {
        let started = Instant::now();
        let mut redis = Visitor::open(|| connect_to_redis(servers.socket));
        let mut catena = Visitor::open(|| Connection::open(servers.listeners[self.beside]));
        for commands in self.confirmed.chunks(self.depth) {
            let step = Step::pipeline(VISITOR, commands.to_vec());
            let from_redis = exchange(&mut redis.connection, &step);
            servers.check(&step, from_redis, exchange(&mut catena.connection, &step))?;
        }

        let unread = self.send_ending(servers, &mut redis, &mut catena)?;
        let exit = Command::new(&format!("({:?})", self.exit));
        servers.note(&[exit], "the visit ends");
        let Some(mut catena) = catena.leave(self.exit) else {
            servers.report("the end of a visit", "  Catena keeps its connection");
            return None;
        };
        let mut redis = redis.leave(self.exit).expect("Redis ends the connection");
        if let Ending::Waits {
            push,
            is_race: false,
            ..
        } = &self.ending
        {
            servers.step(&Step::pipeline(self.other, vec![push.clone()]))?;
        }

        let keys = self.words();
        let actual = contents(&mut catena, &keys)?;
        let (mut unread, mut outcomes) = (unread.iter(), Vec::new());
        loop {
            let permitted = contents(&mut redis, &keys)?;
            // The servers may have set a TTL at the two ends of the visit.
            servers.slowest_step = servers.slowest_step.max(started.elapsed());
            if agree(&permitted, &actual, servers.ttl_tolerance()) {
                return Some(());
            }
            outcomes.push(permitted);
            let Some(unit) = unread.next() else { break };
            exchange(&mut redis, &Step::pipeline(VISITOR, unit.clone()));
        }
        for (count, permitted) in outcomes.iter().enumerate() {
            let subject = format!("the keys after a visit, if {count} unread units take effect");
            servers.report(
                &subject,
                &describe(permitted, &actual, servers.ttl_tolerance()),
            );
        }
        None
    }

    /// Returns the units that only Catena has got, and that may take effect.
    fn send_ending(
        &self,
        servers: &mut Servers<'_>,
        redis: &mut Visitor<UnixStream>,
        catena: &mut Visitor<TcpStream>,
    ) -> Option<&[Vec<Command>]> {
        match &self.ending {
            Ending::Nothing => Some(&[]),
            Ending::Stops {
                unit,
                sent_bytes,
                meanwhile,
                resumes,
            } => {
                let bytes = encode(unit);
                let (sent, rest) = bytes.split_at(*sent_bytes);
                redis.connection.send_raw(sent);
                catena.connection.send_raw(sent);
                servers.note(unit, &format!("the last {} bytes are not sent", rest.len()));
                servers.step(&Step::pipeline(self.other, meanwhile.clone()))?;
                if *resumes {
                    redis.connection.send_raw(rest);
                    catena.connection.send_raw(rest);
                    let from_redis = replies(&mut redis.connection, unit);
                    let from_catena = replies(&mut catena.connection, unit);
                    servers.check(
                        &Step::pipeline(VISITOR, unit.clone()),
                        from_redis,
                        from_catena,
                    )?;
                }
                Some(&[])
            }
            Ending::Waits {
                units,
                push,
                is_race,
            } => {
                let commands = units.concat();
                catena.connection.send_raw(&encode(&commands));
                servers.note(&commands, "waits");
                if !*is_race {
                    redis.connection.send_raw(&encode(&commands));
                    return Some(&[]);
                }
                if !is_listed_as(&mut catena.onlooker, &catena.id, |line| {
                    line.contains("flags=b")
                }) {
                    servers.report(&commands[0].inline(), "  Catena does not block");
                    return None;
                }
                servers.step(&Step::pipeline(self.other, vec![push.clone()]))?;
                Some(units)
            }
            Ending::Unread(units) => {
                let commands = units.concat();
                catena.connection.send_raw(&encode(&commands));
                servers.note(&commands, "not read");
                Some(units)
            }
        }
    }

    /// Returns the arguments of the visitor's commands, which include all keys that it may change.
    fn words(&self) -> BTreeSet<&[u8]> {
        let units = match &self.ending {
            Ending::Nothing => &[],
            Ending::Stops { unit, .. } => std::slice::from_ref(unit),
            Ending::Waits { units, .. } | Ending::Unread(units) => &units[..],
        };
        let commands = self.confirmed.iter().chain(units.iter().flatten());
        commands
            .flat_map(|command| &command.args)
            .map(Vec::as_slice)
            .collect()
    }
}

impl Servers<'_> {
    /// Logs commands of a visitor that get no reply.
    fn note(&mut self, commands: &[Command], why: &str) {
        let line =
            |command: &Command| (VISITOR, command.clone(), Value::simple(&format!("({why})")));
        self.log.extend(commands.iter().map(line));
    }
}

/// A visit's connection to one server, and another one that looks on.
struct Visitor<S> {
    connection: Connection<S>,
    id: String,
    onlooker: Connection<S>,
}

impl<S: Read + Write + AsFd> Visitor<S> {
    fn open(connect: impl Fn() -> Connection<S>) -> Self {
        let mut connection = connect();
        Self {
            id: connection.run("CLIENT ID").integer().to_string(),
            connection,
            onlooker: connect(),
        }
    }

    /// Returns the onlooker once the server has ended the connection, or `None` if it does not.
    fn leave(mut self, exit: Exit) -> Option<Connection<S>> {
        let socket = SockRef::from(&*self.connection.stream());
        let prepared = match exit {
            Exit::Close => Ok(()),
            Exit::Reset => socket.set_linger(Some(Duration::ZERO)),
            Exit::Shutdown => socket.shutdown(Shutdown::Write),
            Exit::Timeout(patience) => socket.set_read_timeout(Some(patience)),
        };
        prepared.expect("the socket is open");
        while matches!(exit, Exit::Timeout(_)) && self.connection.try_read().is_ok() {}
        if !matches!(exit, Exit::Shutdown) {
            drop(self.connection);
        }
        is_listed_as(&mut self.onlooker, &self.id, str::is_empty).then_some(self.onlooker)
    }
}

/// Waits until the line of a connection in `CLIENT LIST` meets the condition.
fn is_listed_as(
    onlooker: &mut Connection<impl Read + Write>,
    id: &str,
    condition: impl Fn(&str) -> bool,
) -> bool {
    let mut poll = |_| condition(&onlooker.call(&["CLIENT", "LIST", "ID", id]).text());
    poll_until(|| (0..POLLS_PER_PAUSE).any(&mut poll))
}

fn encode(commands: &[Command]) -> Vec<u8> {
    Vec::from_iter(commands.iter().map(|command| wire::encode(&command.args))).concat()
}

/// The rule and the reply of each command that reads a key or its TTL, by the command's text.
type Contents = BTreeMap<String, (Rule, Value)>;

/// Reads those of the `keys` that exist. Returns `None` if the server has timed out.
fn contents(
    server: &mut Connection<impl Read + Write>,
    keys: &BTreeSet<&[u8]>,
) -> Option<Contents> {
    let all = Some(server.run("KEYS *")).filter(|reply| !is_timeout(reply))?;
    let mut commands = Vec::new();
    for key in all.items() {
        if let Value::Bulk(key) = key
            && keys.contains(&key[..])
        {
            commands.push(read_all(server, key));
            commands.push(
                Command::new("PTTL")
                    .with([key])
                    .compared(Rule::Milliseconds),
            );
        }
    }
    let step = Step::pipeline(VISITOR, commands);
    let entry = |(command, reply): (&Command, Value)| {
        (!is_timeout(&reply)).then(|| (command.inline(), (command.rule, reply)))
    };
    step.commands
        .iter()
        .zip(exchange(server, &step))
        .map(entry)
        .collect()
}

fn agree(redis: &Contents, catena: &Contents, tolerance: Duration) -> bool {
    let mut pairs = redis.values().zip(catena.values());
    redis.keys().eq(catena.keys())
        && pairs.all(|((rule, redis), (_, catena))| {
            disagreement(*rule, redis, catena, tolerance).is_none()
        })
}

fn describe(redis: &Contents, catena: &Contents, tolerance: Duration) -> String {
    let missing = (Rule::Exact, Value::simple("(no such key)"));
    let commands = BTreeSet::from_iter(redis.keys().chain(catena.keys()));
    let lines = commands.into_iter().filter_map(|command| {
        let [(rule, redis), (_, catena)] =
            [redis, catena].map(|all| all.get(command).unwrap_or(&missing));
        Some(format!(
            " {command}\n{}",
            difference(*rule, redis, catena, tolerance)?
        ))
    });
    Vec::from_iter(lines).join("\n")
}
