//! `catena lock` and `catena elect`: statuses, signals, and the end of the command.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use catena_platform::process::Process;
use catena_testkit::{WAIT_TIMEOUT, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::one_node;
use crate::harness::{self, Cluster, is_alive, signal};

/// A command that survives SIGTERM and reports it. Its orphaned child in another session ignores
/// SIGTERM. It prints both pids and its token.
const STUBBORN: &str = "trap 'echo term' TERM
    orphan=$(trap '' TERM; setsid sleep 100 >/dev/null 2>&1 & echo $!)
    echo $$ $orphan $CATENA_LOCK_TOKEN
    for n in $(seq 100); do sleep 1 & wait; done";

/// A process in the background, which is killed on drop.
struct Background {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Background {
    fn start(cluster: &Cluster, args: &[&str]) -> Self {
        let mut command = cluster.command(args);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn().expect("it starts");
        let stdout = BufReader::new(child.stdout.take().expect("a pipe"));
        let (to, lines) = mpsc::channel();
        std::thread::spawn(move || {
            stdout
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| to.send(line))
        });
        Self { child, lines }
    }

    /// Starts [`STUBBORN`], and returns its pids and its token.
    fn stubborn(cluster: &Cluster, name: &str, flags: [&str; 2]) -> (Self, [u32; 2], u32) {
        let args = [&["lock", name], &flags[..], &["--", "sh", "-c", STUBBORN]].concat();
        let holder = Self::start(cluster, &args);
        let line = holder.line();
        let numbers: Vec<u32> = line.split(' ').map(|word| word.parse().unwrap()).collect();
        (holder, [numbers[0], numbers[1]], numbers[2])
    }

    #[track_caller]
    fn line(&self) -> String {
        self.lines.recv_timeout(WAIT_TIMEOUT).expect("a line")
    }

    #[track_caller]
    fn json(&self) -> Value {
        serde_json::from_str(&self.line()).expect("JSON")
    }

    fn signal(&self, kind: Signal) {
        signal(self.child.id(), kind);
    }

    /// Asserts the exit status, and returns stderr.
    #[track_caller]
    fn ended(&mut self, status: i32) -> String {
        wait_until("it exits", || self.child.try_wait().unwrap().is_some());
        let (mut stderr, mut pipe) = (String::new(), self.child.stderr.take().expect("a pipe"));
        pipe.read_to_string(&mut stderr).expect("text");
        assert_eq!(self.child.wait().unwrap().code(), Some(status), "{stderr}");
        stderr
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn wait_for_waiters(cluster: &Cluster, name: &str, count: usize) {
    wait_until("the queue has its length", || {
        waiters(cluster, name) == count
    });
}

fn waiters(cluster: &Cluster, name: &str) -> usize {
    let scan = cluster.run(&["scan", "--prefix", &format!("{name}/"), "--output", "json"]);
    scan.ended(0).text().matches("/.waiters/").count()
}

#[test]
#[ignore = "slow"]
fn lock_and_elect_run_commands_and_stop_them_in_time() {
    let cluster = one_node();
    let scenarios: [fn(&Cluster); 8] = [
        the_command_gets_the_token_and_stdin_and_sets_the_status,
        the_command_can_use_the_terminal,
        a_taken_lock_is_waited_for_or_refused,
        a_lost_lock_stops_the_command_with_sigterm_and_then_kill,
        |cluster| the_command_is_gone_before_the_next_holder_starts(cluster, Signal::STOP),
        |cluster| the_command_is_gone_before_the_next_holder_starts(cluster, Signal::KILL),
        the_command_does_not_outlive_its_guard,
        candidates_lead_in_turn_and_are_followed,
    ];
    std::thread::scope(|scope| {
        for scenario in scenarios {
            let cluster = &cluster;
            scope.spawn(move || scenario(cluster));
        }
    });
}

fn the_command_gets_the_token_and_stdin_and_sets_the_status(cluster: &Cluster) {
    let script = "read line; echo $line $CATENA_LOCK_NAME $CATENA_LOCK_TOKEN; exit 42";
    let args = ["lock", "run", "--output", "json", "--", "sh", "-c", script];
    let run = harness::finish(&mut cluster.command(&args), b"hello\n").ended(42);
    let events = run
        .stderr
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    let events: Vec<Value> = events.collect();
    assert_eq!(run.text(), format!("hello run {}\n", events[0]["token"]));
    assert!(events[0]["type"] == "acquired" && events[1]["type"] == "released");

    let run =
        |command: &[&str]| cluster.run(&[&["lock", "run", "--no-wait", "--"], command].concat());
    run(&["sh", "-c", "kill -9 $$"]).ended(137);
    assert!(
        run(&["no-such-program"])
            .ended(127)
            .stderr
            .contains("no-such-program")
    );
    run(&["/dev/null"]).ended(126);
    let left = run(&["sh", "-c", "sleep 100 >/dev/null 2>&1 & echo $!"]).ended(0);
    assert!(!is_alive(left.text().trim().parse().unwrap()));
    cluster.run(&["lock", "run", "--ttl", "1ms"]).ended(2);
    cluster
        .run(&["lock", "run", "--grace", "9s", "--", "true"])
        .ended(2);

    let script = "trap 'exit 9' USR1; echo ready; sleep 100 & wait";
    let mut holder = Background::start(cluster, &["lock", "run", "--", "sh", "-c", script]);
    assert_eq!(holder.line(), "ready");
    holder.signal(Signal::USR1);
    holder.ended(9);
    cluster.run(&["get", "run"]).ended(3);
}

/// `script` belongs to util-linux, like `setsid`. A background job could not read the terminal.
fn the_command_can_use_the_terminal(cluster: &Cluster) {
    let (program, endpoints) = (env!("CARGO_BIN_EXE_catena"), cluster.endpoints());
    let inner = "read line </dev/tty; echo got-$line";
    let line = format!("'{program}' --endpoints {endpoints} lock tty -- sh -c '{inner}'");
    let mut script = Command::new("script");
    script.args(["-qec", &line, "/dev/null"]);
    script.env("CATENA_PROFILES_FILE", "/dev/null");
    let run = harness::finish(&mut script, b"typed\n").ended(0);
    assert!(run.text().contains("got-typed"), "{run:?}");
}

fn a_taken_lock_is_waited_for_or_refused(cluster: &Cluster) {
    let hold = ["lock", "taken", "--ttl", "1h", "--output", "json"];
    let mut holder = Background::start(cluster, &hold);
    let token = holder.json()["token"].as_u64();
    for flag in ["--no-wait", "--wait=100ms"] {
        let run = cluster.run(&[&hold[..], &[flag, "--", "echo", "ran"]].concat());
        assert!(run.stdout.is_empty());
        assert_eq!(run.ended(75).error()["code"], "not_acquired");
    }
    let mut impatient = Background::start(cluster, &hold);
    wait_for_waiters(cluster, "taken", 1);
    let mut waiter = Background::start(cluster, &hold);
    wait_for_waiters(cluster, "taken", 2);
    impatient.signal(Signal::TERM);
    impatient.ended(143);
    wait_for_waiters(cluster, "taken", 1);
    assert!(waiter.lines.try_recv().is_err(), "the lock is still taken");

    holder.signal(Signal::TERM);
    holder.ended(0);
    assert_eq!(holder.json()["type"], "released");
    assert!(waiter.json()["token"].as_u64() > token);
    cluster.run(&["del", "taken"]).ended(0);
    assert!(waiter.ended(76).contains("lock_lost"));
}

fn a_lost_lock_stops_the_command_with_sigterm_and_then_kill(cluster: &Cluster) {
    let (mut holder, pids, _) = Background::stubborn(cluster, "lost", ["--ttl=1h", "--grace=2s"]);
    cluster.run(&["del", "lost"]).ended(0);
    assert_eq!(holder.line(), "term");
    assert!(holder.ended(76).contains("its key was removed"));
    assert!(!pids.into_iter().any(is_alive));
}

fn the_command_is_gone_before_the_next_holder_starts(cluster: &Cluster, fault: Signal) {
    let name = format!("fault-{}", fault.as_raw());
    let (mut holder, pids, token) = Background::stubborn(cluster, &name, ["--ttl", "4s"]);
    let [command, orphan] = pids;
    let script = format!(
        "test ! -e /proc/{command} -a ! -e /proc/{orphan} -a $CATENA_LOCK_TOKEN -gt {token}"
    );
    let mut next = Background::start(cluster, &["lock", &name, "--", "sh", "-c", &script]);
    wait_for_waiters(cluster, &name, 1);
    holder.signal(fault);
    next.ended(0);
    if fault == Signal::STOP {
        holder.signal(Signal::CONT);
        assert!(holder.ended(76).contains("not renewed in time"));
    }
}

fn the_command_does_not_outlive_its_guard(cluster: &Cluster) {
    let guard_of = |command| Process::with_id(command).parent_id().expect("a parent");
    let (mut holder, pids, _) = Background::stubborn(cluster, "guard", ["--ttl", "1h"]);
    signal(guard_of(pids[0]), Signal::KILL);
    assert!(holder.ended(137).contains("guard"));
    assert!(!pids.into_iter().any(is_alive));

    let script = "echo $$; exec sleep 100";
    let holder = Background::start(cluster, &["lock", "guard", "--", "sh", "-c", script]);
    let command = holder.line().parse().expect("a pid");
    holder.signal(Signal::STOP);
    signal(guard_of(command), Signal::KILL);
    wait_until("the kernel kills the command", || !is_alive(command));
}

fn candidates_lead_in_turn_and_are_followed(cluster: &Cluster) {
    let show = || cluster.run(&["elect", "boss", "--show"]);
    show().ended(3);
    cluster.run(&["elect", "boss"]).ended(2);
    let follower = Background::start(cluster, &["elect", "boss", "--follow", "--output", "json"]);
    let none = json!({"type": "none", "name": "boss"});
    assert_eq!(follower.json(), none);
    let mut alice = Background::start(cluster, &["elect", "boss", "alice"]);
    let first = follower.json();
    assert_eq!(alice.line(), format!("acquired: token {}", first["token"]));
    assert_eq!(show().ended(0).text(), "alice\n");
    let mut bob = Background::start(cluster, &["elect", "boss", "bob", "--", "true"]);
    wait_for_waiters(cluster, "boss", 1);
    alice.signal(Signal::TERM);
    alice.ended(0);
    bob.ended(0);
    let [between, second, after] = [(); 3].map(|()| follower.json());
    assert!(first["value"] == "alice" && second["value"] == "bob");
    assert!(second["token"].as_u64() > first["token"].as_u64());
    assert!(between == none && after == none);
}
