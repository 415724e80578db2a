//! Tests that the testbed's process and network faults take effect, end when healed, and leave
//! nothing behind.
//!
//! Each test re-executes this program and runs its body inside the sandbox. The tests rely on the
//! order of events, not on timing: if the packet sent last arrives first, the earlier ones were
//! dropped.

#![allow(
    clippy::disallowed_methods,
    reason = "a process test: it reads clocks, files and processes directly"
)]

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use catena_jepsen::live::testbed::{
    Delay, Entered, Launch, Link, Member, NetFault, Peer, Sandbox, Testbed, enter_with,
};
use catena_testkit::{WAIT_TIMEOUT, eventually, require};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Exit status of the inner process after a passing test. It differs from 0, which a process that
/// ran no test returns.
const DONE: u8 = 77;
const ONE: Member = Member::Node(1);
const TWO: Member = Member::Node(2);

/// Runs `body` in the sandbox, with hosts for two nodes. `name` must be the calling test's name.
fn inside(name: &str, body: impl AsyncFnOnce(Testbed)) {
    let name = format!("testbed::{name}");
    let again = [&name, "--exact", "--include-ignored", "--nocapture"].map(Into::into);
    match enter_with(again, Stdio::null()).expect("entered") {
        Entered::Outside(status) => {
            assert_eq!(
                status, DONE,
                "the test failed inside the sandbox; see the output above"
            );
        }
        Entered::Inside(sandbox) if sandbox.is_isolated() => {
            on_runtime(async { body(testbed(&sandbox).await).await });
            std::process::exit(DONE.into());
        }
        Entered::Inside(sandbox) => require::skip("namespaces", sandbox.fallback_reason()),
    }
}

fn on_runtime(body: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.expect("a runtime").block_on(body);
}

async fn testbed(sandbox: &Sandbox) -> Testbed {
    Testbed::new(sandbox, &[ONE, TWO]).await.expect("hosts")
}

/// Runs `make` in a member's network namespace. A socket created there stays in it.
fn on_host<T: Send>(member: Member, make: impl FnOnce() -> T + Send) -> T {
    let Member::Node(id) = member else {
        panic!("only nodes here")
    };
    std::thread::scope(|scope| {
        let made = scope.spawn(|| {
            let host = File::open(format!("/run/netns/node{id}")).expect("a namespace");
            move_into_link_name_space(
                std::os::fd::AsFd::as_fd(&host),
                Some(LinkNameSpaceType::Network),
            )
            .expect("moved");
            make()
        });
        made.join().expect("made")
    })
}

/// A UDP socket at a peer.
struct Endpoint {
    socket: UdpSocket,
    addr: SocketAddr,
}

impl Endpoint {
    fn at(testbed: &Testbed, peer: Peer) -> Self {
        let addr = match peer {
            Peer::Clients => "10.77.0.1:7401".parse().expect("an address"),
            Peer::Member(member) => testbed.address(member).grpc,
        };
        let bind = || UdpSocket::bind(addr).expect("bound");
        let socket = match peer {
            Peer::Clients => bind(),
            Peer::Member(member) => on_host(member, bind),
        };
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
        Self { socket, addr }
    }

    fn send(&self, to: &Self, word: &[u8]) {
        // A packet dropped on the clients' own host yields an error; elsewhere the drop is silent.
        let _ = self.socket.send_to(word, to.addr);
    }

    fn receive(&self) -> Vec<u8> {
        let mut word = [0; 2000];
        let (length, _) = self.socket.recv_from(&mut word).expect("something arrives");
        word[..length].to_vec()
    }

    /// Counts the packets that arrive before `last`.
    fn count_until(&self, last: &[u8]) -> usize {
        std::iter::repeat_with(|| self.receive())
            .take_while(|word| word != last)
            .count()
    }
}

#[test]
fn a_one_way_partition_drops_one_direction_until_healed() {
    inside(
        "a_one_way_partition_drops_one_direction_until_healed",
        async |testbed| {
            let peers = [Peer::Clients, ONE.into(), TWO.into()];
            let ends = peers.map(|peer| Endpoint::at(&testbed, peer));
            for (from, a) in ends.iter().enumerate() {
                for (to, b) in ends.iter().enumerate().filter(|(to, _)| *to != from) {
                    let cut = NetFault::Cut(Link::new(peers[from], peers[to]));
                    let cut = testbed.inject(vec![cut]).await.expect("cut");
                    a.send(b, b"lost");
                    b.send(a, b"the other way");
                    assert_eq!(a.receive(), b"the other way");
                    testbed.heal(cut).await.expect("healed");
                    a.send(b, b"after");
                    assert_eq!(b.receive(), b"after", "{} -> {}", peers[from], peers[to]);
                }
            }
        },
    );
}

#[test]
fn two_partitions_of_one_link_heal_independently() {
    inside(
        "two_partitions_of_one_link_heal_independently",
        async |testbed| {
            let (a, b) = (
                Endpoint::at(&testbed, ONE.into()),
                Endpoint::at(&testbed, TWO.into()),
            );
            let cut = || vec![NetFault::Cut(Link::new(ONE, TWO))];
            let first = testbed.inject(cut()).await.expect("cut");
            let second = testbed.inject(cut()).await.expect("cut");
            testbed.heal(first).await.expect("healed");
            a.send(&b, b"lost");
            testbed.heal(second).await.expect("healed");
            a.send(&b, b"after");
            assert_eq!(b.receive(), b"after");
        },
    );
}

#[test]
fn a_partition_is_silent_to_a_client() {
    inside("a_partition_is_silent_to_a_client", async |testbed| {
        let addr = testbed.address(ONE).grpc;
        let _listener = on_host(ONE, || TcpListener::bind(addr).expect("bound"));
        let cut = Link::both(Peer::Clients, ONE).map(NetFault::Cut);
        let cut = testbed.inject(cut.to_vec()).await.expect("cut");
        let connecting =
            std::thread::spawn(move || TcpStream::connect_timeout(&addr, WAIT_TIMEOUT));
        // Wait until the kernel shows the connection in SYN_SENT.
        while !std::fs::read_to_string("/proc/net/tcp")
            .expect("sockets")
            .lines()
            .any(|line| line.split_whitespace().nth(3) == Some("02"))
        {
            assert!(
                !connecting.is_finished(),
                "the connection attempt ended during the partition"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        testbed.heal(cut).await.expect("healed");
        connecting.join().expect("joined").expect("connected");
    });
}

#[test]
fn a_blocked_port_silences_only_the_connections_dialed_to_it() {
    inside(
        "a_blocked_port_silences_only_the_connections_dialed_to_it",
        async |testbed| {
            let listen = |host| on_host(host, || TcpListener::bind(testbed.address(host).grpc));
            let [one, two] = [ONE, TWO].map(|host| listen(host).expect("bound"));
            let dial = |from, to: &TcpListener| {
                let addr = to.local_addr().expect("an address");
                let near = on_host(from, || TcpStream::connect_timeout(&addr, WAIT_TIMEOUT));
                [near.expect("connected"), to.accept().expect("accepted").0]
            };
            let send = |mut end: &TcpStream| end.write_all(b"x").expect("sent");
            let receive = |mut end: &TcpStream| {
                end.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
                end.read_exact(&mut [0]).expect("received");
            };
            let silent = dial(ONE, &two);
            let block = vec![NetFault::Block(Link::new(ONE, TWO))];
            let block = testbed.inject(block).await.expect("blocked");
            silent.iter().for_each(send);
            let working = dial(TWO, &one);
            working.iter().for_each(send);
            working.iter().for_each(receive);
            for end in &silent {
                end.set_nonblocking(true).expect("set");
                assert!(end.peek(&mut [0]).is_err(), "data passed the block");
                end.set_nonblocking(false).expect("set");
            }
            testbed.heal(block).await.expect("healed");
            silent.iter().for_each(receive);
        },
    );
}

#[test]
fn packet_loss_drops_some_packets() {
    inside("packet_loss_drops_some_packets", async |testbed| {
        let (a, b) = (
            Endpoint::at(&testbed, ONE.into()),
            Endpoint::at(&testbed, TWO.into()),
        );
        let loss = NetFault::Loss(Link::new(ONE, TWO), 50);
        let loss = testbed.inject(vec![loss]).await.expect("lossy");
        for _ in 0..100 {
            a.send(&b, b"maybe");
        }
        testbed.heal(loss).await.expect("healed");
        a.send(&b, b"last");
        // The count falls outside these bounds once in 10^15 runs.
        let arrived = b.count_until(b"last");
        assert!((10..=90).contains(&arrived), "{arrived} of 100 arrived");
    });
}

#[test]
fn a_delayed_packet_is_overtaken_by_later_ones() {
    inside(
        "a_delayed_packet_is_overtaken_by_later_ones",
        async |testbed| {
            let by = Duration::from_millis(300);
            let delay = Delay {
                by,
                jitter: Duration::from_millis(20),
            };
            let peers = [Peer::Clients, ONE.into(), TWO.into()];
            let ends = peers.map(|peer| Endpoint::at(&testbed, peer));
            // Host to host, host to clients, and clients to host.
            for (from, to, other) in [(1, 2, 0), (1, 0, 2), (0, 1, 2)] {
                let late = NetFault::Late(Link::new(peers[from], peers[to]), delay);
                let late = testbed.inject(vec![late]).await.expect("late");
                let sent = Instant::now();
                ends[from].send(&ends[to], b"late");
                ends[other].send(&ends[to], b"in time");
                assert_eq!(ends[to].receive(), b"in time");
                assert_eq!(ends[to].receive(), b"late");
                assert!(sent.elapsed() >= by, "after {:?}", sent.elapsed());
                testbed.heal(late).await.expect("healed");
                // A busy machine also delays packets, but not every one.
                let soon = || {
                    let sent = Instant::now();
                    ends[from].send(&ends[to], b"soon");
                    ends[to].receive() == b"soon" && sent.elapsed() < by
                };
                assert!((0..200).any(|_| soon()), "packets are still delayed");
            }
        },
    );
}

#[test]
fn a_bandwidth_limit_drops_packets_until_healed() {
    inside(
        "a_bandwidth_limit_drops_packets_until_healed",
        async |testbed| {
            let (a, b) = (
                Endpoint::at(&testbed, ONE.into()),
                Endpoint::at(&testbed, TWO.into()),
            );
            let flood = async |testbed: &Testbed, narrow: Option<Member>| {
                let narrow = narrow.map(|member| NetFault::Narrow(member, 10_000));
                let narrow = testbed.inject(narrow.into_iter().collect()).await;
                b.socket.set_nonblocking(true).expect("set");
                let mut arrived = 0;
                for _ in 0..500 {
                    a.send(&b, &[0; 1400]);
                    arrived += usize::from(b.socket.recv_from(&mut [0; 2000]).is_ok());
                }
                b.socket.set_nonblocking(false).expect("set");
                testbed
                    .heal(narrow.expect("injected"))
                    .await
                    .expect("healed");
                a.send(&b, b"last");
                arrived + b.count_until(b"last")
            };
            // The limit applies whether it is on the sender or the receiver.
            for narrow in [ONE, TWO] {
                let arrived = flood(&testbed, Some(narrow)).await;
                assert!((1..=250).contains(&arrived), "{arrived} of 500 arrived");
            }
            assert_eq!(flood(&testbed, None).await, 500);
        },
    );
}

/// Returns a process that runs `command` in a loop.
fn looping(log: &std::path::Path, command: &str) -> Launch {
    let script = format!("while :; do {command}; sleep 0.01; done");
    Launch {
        cmd: ["sh", "-c", &script].map(String::from).to_vec(),
        log: log.to_owned(),
    }
}

/// Returns the kernel's state letter for a process; `T` is stopped.
fn state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

#[test]
fn processes_pause_resume_exit_and_restart() {
    inside("processes_pause_resume_exit_and_restart", async |testbed| {
        let dir = tempfile::tempdir().expect("a directory");
        let log = dir.path().join("log");
        let launch = looping(&log, "echo here");
        testbed.start(ONE, launch).await.expect("started");
        let pid = testbed.pid(ONE).expect("it runs");
        let length = || std::fs::metadata(&log).map_or(0, |file| file.len());
        eventually("it writes to its log", async || length() > 0).await;
        testbed.stop(ONE);
        eventually("it is stopped", async || state(pid) == Some('T')).await;
        assert_eq!(testbed.pid(ONE), Some(pid));
        testbed.resume(ONE);
        let before = length();
        eventually("it writes to its log again", async || length() > before).await;
        testbed.stop(ONE);
        testbed.kill(ONE).await;
        assert_eq!((testbed.pid(ONE), state(pid)), (None, None));
        testbed.ensure_running(ONE).await.expect("started again");
        assert_ne!(testbed.pid(ONE), Some(pid));
        let left = testbed.terminate(ONE, WAIT_TIMEOUT).await;
        assert!(left.is_some_and(|status| !status.success()), "{left:?}");
        testbed.ensure_running(ONE).await.expect("started again");
        let other = looping(&dir.path().join("other"), "echo here");
        testbed.start(TWO, other).await.expect("started");
        testbed.kill_all(&[ONE, TWO]).await;
        assert_eq!((testbed.pid(ONE), testbed.pid(TWO)), (None, None));
        assert_eq!(
            testbed.unexpected_exits().len(),
            0,
            "{:?}",
            testbed.unexpected_exits()
        );

        let cmd = ["sh", "-c", "echo the disk is gone; exit 4"];
        let cmd = cmd.map(String::from).to_vec();
        let launch = Launch { cmd, log };
        testbed.start(TWO, launch).await.expect("started");
        let status = testbed.wait_for_exit(TWO).await.expect("it ended");
        let unexpected_exits = testbed.unexpected_exits();
        assert_eq!((unexpected_exits.len(), status.code()), (1, Some(4)));
        assert_eq!(
            (unexpected_exits[0].member, unexpected_exits[0].status),
            (TWO, status)
        );
        assert!(
            unexpected_exits[0]
                .last_words
                .ends_with("the disk is gone\n")
        );
    });
}

/// Returns the wall clock, libc's `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME`, in seconds.
fn clocks() -> [i64; 3] {
    let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let wall = wall.expect("after 1970").as_secs();
    // An `Instant` exposes its value only through `Debug`.
    let monotonic = format!("{:?}", Instant::now());
    let monotonic = monotonic.split_once("tv_sec: ").expect("a reading").1;
    let monotonic = monotonic.split(',').next().expect("seconds");
    let boot = rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec;
    [
        i64::try_from(wall).expect("small"),
        monotonic.parse().expect("a number"),
        boot,
    ]
}

#[test]
#[ignore = "a helper process of the next test"]
fn helper_prints_clocks() {
    loop {
        let [wall, monotonic, boot] = clocks();
        println!("clocks {wall} {monotonic} {boot}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
#[ignore = "slow"]
fn only_the_wall_clock_jumps() {
    inside("only_the_wall_clock_jumps", async |testbed| {
        let testbed = match testbed.with_clocks() {
            Ok(testbed) => testbed,
            Err(why) => return require::skip("faketime", &why.to_string()),
        };
        let dir = tempfile::tempdir().expect("a directory");
        let log = dir.path().join("log");
        let program = std::env::current_exe().expect("this program");
        let program = program.display().to_string();
        let words = [
            "testbed::helper_prints_clocks",
            "--exact",
            "--ignored",
            "--nocapture",
        ];
        let cmd = std::iter::once(program).chain(words.map(String::from));
        let launch = Launch {
            cmd: cmd.collect(),
            log: log.clone(),
        };
        testbed.start(ONE, launch).await.expect("started");
        // The offset of each of the process's clocks from ours, from its last log line.
        let ahead = || {
            let text = std::fs::read_to_string(&log).ok()?;
            let whole = text.rsplit_once('\n')?.0;
            let line = whole.rsplit_once("clocks ")?.1;
            let theirs: Vec<i64> = line.split(' ').map_while(|n| n.parse().ok()).collect();
            let ours = clocks();
            let ahead = theirs.iter().zip(ours).map(|(theirs, ours)| theirs - ours);
            <[i64; 3]>::try_from(ahead.collect::<Vec<_>>()).ok()
        };
        for offset in [0, 7_200, -86_400, 0] {
            testbed.set_clock(ONE, offset).expect("set");
            let near = |ahead: i64, offset: i64| (ahead - offset).abs() < 600;
            eventually("its wall clock jumps", async || {
                ahead().is_some_and(|[wall, ..]| near(wall, offset))
            })
            .await;
            let [_, monotonic, boot] = ahead().expect("clocks");
            assert!(near(monotonic, 0) && near(boot, 0), "{monotonic} {boot}");
        }
    });
}

#[test]
#[ignore = "a helper process that the next test kills"]
fn helper_runs_a_testbed_until_stopped() {
    let name = "testbed::helper_runs_a_testbed_until_stopped";
    let again = [name, "--exact", "--include-ignored", "--nocapture"].map(Into::into);
    match enter_with(again, Stdio::inherit()).expect("entered") {
        Entered::Outside(_) => {}
        Entered::Inside(sandbox) => on_runtime(async {
            let testbed = testbed(&sandbox).await;
            let marker = std::env::var("CATENA_TEST_MARKER").expect("a marker");
            for member in [ONE, TWO] {
                let launch = Launch {
                    cmd: vec!["sleep".into(), marker.clone()],
                    log: "/dev/null".into(),
                };
                testbed.start(member, launch).await.expect("started");
            }
            println!("\nready, isolated: {}", sandbox.is_isolated());
            if std::env::var_os("CATENA_TEST_HANGS").is_some() {
                // Ignore the lifeline, so that the kernel has to do the cleanup.
                std::future::pending::<()>().await;
            }
            sandbox.stop_requested().await;
        }),
    }
}

/// Returns the processes whose command line or environment contains `word`.
fn processes_with(word: &str) -> Vec<String> {
    let dirs = std::fs::read_dir("/proc").expect("/proc").flatten();
    let has = |dir: &std::path::Path| {
        ["cmdline", "environ"].iter().any(|file| {
            let text = std::fs::read(dir.join(file)).unwrap_or_default();
            String::from_utf8_lossy(&text).contains(word)
        })
    };
    let found = dirs.map(|dir| dir.path());
    let found = found.filter(|path| has(path));
    found.map(|path| path.display().to_string()).collect()
}

#[test]
fn a_testbed_leaves_nothing_behind_however_its_harness_exits() {
    let traces = || {
        let names = std::fs::read_dir("/run/netns").into_iter().flatten();
        let names: Vec<_> = names.flatten().map(|name| name.file_name()).collect();
        let mounts = std::fs::read_to_string("/proc/self/mounts").expect("mounts");
        (names, mounts)
    };
    let before = traces();
    for (number, signal) in [Signal::KILL, Signal::INT, Signal::TERM]
        .into_iter()
        .enumerate()
    {
        // A sleep duration that no other process uses.
        let marker = format!("86400.{}{number}", std::process::id());
        let mut harness = Command::new(std::env::current_exe().expect("this program"));
        if signal == Signal::KILL {
            harness.env("CATENA_TEST_HANGS", "1");
        }
        let mut harness = harness
            .args([
                "testbed::helper_runs_a_testbed_until_stopped",
                "--exact",
                "--ignored",
                "--nocapture",
            ])
            .env("CATENA_TEST_MARKER", &marker)
            .stdout(Stdio::piped())
            .spawn()
            .expect("started");
        let lines = BufReader::new(harness.stdout.take().expect("its stdout"));
        let mut lines = lines.lines().map_while(Result::ok);
        // The guarantee also holds on loopback.
        let ready = lines.find(|line| line.starts_with("ready"));
        // The harness and its two processes.
        let running = processes_with(&marker);
        assert!(running.len() >= 3, "{ready:?}, {running:?}");
        let pid = Pid::from_raw(i32::try_from(harness.id()).expect("a pid"));
        kill_process(pid.expect("a pid"), signal).expect("signalled");
        harness.wait().expect("it ended");
        let began = Instant::now();
        while !processes_with(&marker).is_empty() {
            let left = processes_with(&marker);
            assert!(began.elapsed() < WAIT_TIMEOUT, "{signal:?} left {left:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(traces(), before, "after {signal:?}");
    }
}
