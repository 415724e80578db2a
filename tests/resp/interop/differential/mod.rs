//! Sends the same random commands to Redis and to Catena, and compares the replies.
//!
//! `CATENA_TEST_SEED` is the first seed and `CATENA_TEST_SEEDS` the number of seeds. Each seed uses
//! two connections, which go to different nodes.

mod commands;
mod compare;
mod steps;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use catena_testkit::{WAIT_TIMEOUT, wait_until};

use self::commands::{Command, Commands, KEYS};
use self::compare::{Rule, agree};
use self::steps::Step;
use crate::harness::daemon::Daemon;
use crate::harness::wire::{self, Connection, Value};
use crate::harness::{Cluster, tools};

const SEEDS_DEFAULT: u64 = 10;
const STEPS_PER_SEED: usize = 250;
/// The number of commands that a failure prints before the one that differs.
const CONTEXT_LINES: usize = 40;
/// The time by which TTLs may differ, beyond the duration of the steps that set and read them.
const TTL_TOLERANCE: Duration = Duration::from_millis(100);

#[test]
#[ignore = "slow"]
fn random_commands_get_the_same_replies_as_from_redis() {
    let Some(mut redis) = tools::redis("redis-server") else {
        return;
    };
    let dir = tempfile::tempdir().expect("a temporary directory");
    // A socket file needs no free port.
    let socket = dir.path().join("redis.sock");
    redis.current_dir(&dir).arg("--unixsocket").arg(&socket);
    redis.args(["--port", "0", "--save", "", "--logfile", "/dev/stderr"]);
    let _redis = Daemon::start(&mut redis, dir.path().join("redis.log"));
    let cluster = Cluster::start_with_resp(3);
    wait_until("Redis listens", || UnixStream::connect(&socket).is_ok());

    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().expect(name));
    let first = number("CATENA_TEST_SEED").unwrap_or(0);
    let mut compared = 0;
    for seed in first..first + number("CATENA_TEST_SEEDS").unwrap_or(SEEDS_DEFAULT) {
        let mut servers = Servers::connect(&socket, &cluster, seed);
        if let Err(difference) = servers.run(seed) {
            let log = &servers.log[servers.log.len().saturating_sub(CONTEXT_LINES)..];
            panic!(
                "seed {seed}:\n{}\n{difference}\nrepeat with: CATENA_TEST_SEED={seed} \
                 CATENA_TEST_SEEDS=1 cargo test --workspace --test main -- --ignored interop::differential",
                log.join("\n")
            );
        }
        compared += servers.log.len();
    }
    println!("compared the replies to {compared} commands");
}

/// Two connections to each server.
struct Servers {
    redis: [Connection<UnixStream>; 2],
    catena: [Connection; 2],
    /// The rules of the commands in each connection's open transaction.
    queued: [Vec<Rule>; 2],
    slowest_step: Duration,
    /// The commands so far, with Redis's replies.
    log: Vec<String>,
}

impl Servers {
    fn connect(redis: &Path, cluster: &Cluster, seed: u64) -> Self {
        let addr = |i: u64| cluster.resp_addr(1 + (seed + i) % 3);
        let unix = |()| {
            let socket = UnixStream::connect(redis).expect("Redis accepts");
            let timeout = socket.set_read_timeout(Some(WAIT_TIMEOUT));
            timeout.expect("the socket is open");
            Connection::over(socket)
        };
        Self {
            redis: [(); 2].map(unix),
            catena: [0, 1].map(|i| Connection::open(addr(i))),
            queued: Default::default(),
            slowest_step: Duration::ZERO,
            log: Vec::new(),
        }
    }

    fn run(&mut self, seed: u64) -> Result<(), String> {
        let now = SystemTime::UNIX_EPOCH
            .elapsed()
            .expect("a clock after 1970");
        self.pipeline(vec![Command::new("FLUSHALL")])?;
        for step in steps::generate(Commands::new(seed, now.as_secs()), STEPS_PER_SEED) {
            self.step(&step)?;
        }
        ["0", "1", "15"]
            .into_iter()
            .try_for_each(|database| self.compare_database(database))
    }

    /// Compares the values and TTLs of all keys, and a scan in small pages.
    fn compare_database(&mut self, database: &str) -> Result<(), String> {
        let mut commands = vec![Command::new("SELECT").with([database])];
        for key in KEYS {
            commands.push(Command::new("GET").with([key]));
            commands.push(
                Command::new("PTTL")
                    .with([key])
                    .compared(Rule::Milliseconds),
            );
        }
        self.pipeline(commands)?;
        let (redis, catena) = (scan(&mut self.redis[0]), scan(&mut self.catena[0]));
        if redis != catena || catena.is_none() {
            return Err(format!("SCAN\n  Redis:  {redis:?}\n  Catena: {catena:?}"));
        }
        Ok(())
    }

    fn pipeline(&mut self, commands: Vec<Command>) -> Result<(), String> {
        self.step(&Step {
            connection: 0,
            commands,
            inline: false,
        })
    }

    fn step(&mut self, step: &Step) -> Result<(), String> {
        let started = Instant::now();
        let redis = exchange(&mut self.redis[step.connection], step);
        let catena = exchange(&mut self.catena[step.connection], step);
        self.slowest_step = self.slowest_step.max(started.elapsed());
        let tolerance = TTL_TOLERANCE + 2 * self.slowest_step;
        let queued = &mut self.queued[step.connection];

        for (index, command) in step.commands.iter().enumerate() {
            let (redis, catena) = (&redis[index], &catena[index]);
            let is = |name: &str| command.args[0].eq_ignore_ascii_case(name.as_bytes());
            let agrees = match (redis, catena) {
                (Value::Array(redis), Value::Array(catena)) if is("EXEC") => {
                    let mut replies = queued.iter().zip(redis).zip(catena);
                    [redis.len(), catena.len()] == [queued.len(); 2]
                        && replies.all(|((rule, a), b)| agree(*rule, a, b, tolerance))
                }
                _ => agree(command.rule, redis, catena, tolerance),
            };
            if *redis == Value::simple("QUEUED") {
                queued.push(command.rule);
            } else if is("MULTI") && *redis == Value::ok() {
                queued.clear();
            }
            // `|` marks a command that was sent together with the one before it.
            let prompt = if index == 0 { '>' } else { '|' };
            let sent = format!("{}{prompt} {}", step.connection, command.inline());
            if !agrees {
                let form = if step.inline { " (inline)" } else { "" };
                return Err(format!(
                    "{sent}{form}\n  Redis:  {redis:?}\n  Catena: {catena:?}"
                ));
            }
            self.log.push(format!("{sent}  => {redis:?}"));
        }
        Ok(())
    }
}

/// Sends a step's commands in one write, and returns their replies.
fn exchange(connection: &mut Connection<impl Read + Write>, step: &Step) -> Vec<Value> {
    let encode = |command: &Command| {
        if step.inline {
            (command.inline() + "\r\n").into_bytes()
        } else {
            wire::encode(&command.args)
        }
    };
    connection.send_raw(&Vec::from_iter(step.commands.iter().flat_map(encode)));
    // A missing reply becomes a difference, so that the failure names its seed.
    let missing = |error| Value::Error(format!("(no reply: {error})"));
    let read = |_| connection.try_read().unwrap_or_else(missing);
    step.commands.iter().map(read).collect()
}

/// Returns the keys of a complete scan, or `None` if it fails or does not end.
fn scan(connection: &mut Connection<impl Read + Write>) -> Option<BTreeSet<Value>> {
    let (mut keys, mut cursor) = (BTreeSet::new(), "0".to_owned());
    // Redis visits each bucket of its table, which has a few times more buckets than keys.
    for _ in 0..8 * KEYS.len() {
        let Value::Array(reply) = connection.call(&["SCAN", &cursor, "COUNT", "2"]) else {
            return None;
        };
        keys.extend(reply.get(1)?.items().iter().cloned());
        cursor = reply[0].text();
        if cursor == "0" {
            return Some(keys);
        }
    }
    None
}
