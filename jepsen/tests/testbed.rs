//! The lab does to processes and links what it says, ends it when it says, and leaves nothing behind.
//!
//! Each test runs a second time inside the namespaces of a lab: the first call starts this program again in there.
//! Order of events decides, not time: a packet that was sent last and arrives first came alone.

#![allow(
    clippy::disallowed_methods,
    reason = "a process test: it looks at clocks, files and processes itself"
)]

#[path = "../../tests/harness/require.rs"]
mod require;

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use catena_jepsen::live::testbed::{
    Delay, Entered, Launch, Link, Member, NetFault, Peer, Sandbox, Testbed, enter_with,
};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// How long anything may take that is waited for.
const PATIENCE: Duration = Duration::from_secs(60);
/// How the inner process ends when a test went well: one that ran no test at all ends with 0.
const DONE: u8 = 77;
const ONE: Member = Member::Node(1);
const TWO: Member = Member::Node(2);

/// Runs `body` inside, with hosts for two nodes. `name` is the calling test's own.
fn inside(name: &str, body: impl AsyncFnOnce(Testbed)) {
    let again = [name, "--exact", "--include-ignored", "--nocapture"].map(Into::into);
    match enter_with(again, Stdio::null()).expect("entered") {
        Entered::Outside(status) => {
            assert_eq!(status, DONE, "see above what went wrong inside");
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

/// Makes a socket on a member's host; it stays there, whoever uses it.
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

/// A datagram socket at a peer.
struct End {
    socket: UdpSocket,
    addr: SocketAddr,
}

impl End {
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
        socket.set_read_timeout(Some(PATIENCE)).expect("set");
        Self { socket, addr }
    }

    fn send(&self, to: &Self, word: &[u8]) {
        // A packet that the clients' own kernel drops is an error there; elsewhere it is silence.
        let _ = self.socket.send_to(word, to.addr);
    }

    fn receive(&self) -> Vec<u8> {
        let mut word = [0; 2000];
        let (length, _) = self.socket.recv_from(&mut word).expect("something arrives");
        word[..length].to_vec()
    }

    /// How many arrive before `last` does.
    fn count_until(&self, last: &[u8]) -> usize {
        std::iter::repeat_with(|| self.receive())
            .take_while(|word| word != last)
            .count()
    }
}

#[test]
fn a_one_way_cut_cuts_one_way_and_ends() {
    inside("a_one_way_cut_cuts_one_way_and_ends", async |testbed| {
        let peers = [Peer::Clients, ONE.into(), TWO.into()];
        let ends = peers.map(|peer| End::at(&testbed, peer));
        for (from, a) in ends.iter().enumerate() {
            for (to, b) in ends.iter().enumerate().filter(|(to, _)| *to != from) {
                let cut = NetFault::Cut(Link::new(peers[from], peers[to]));
                let cut = testbed.inject(vec![cut]).await.expect("cut");
                a.send(b, b"lost");
                b.send(a, b"the other way");
                assert_eq!(a.receive(), b"the other way");
                testbed.heal(cut).await.expect("mended");
                a.send(b, b"after");
                assert_eq!(b.receive(), b"after", "{} -> {}", peers[from], peers[to]);
            }
        }
    });
}

#[test]
fn two_cuts_of_one_link_end_each_by_itself() {
    inside("two_cuts_of_one_link_end_each_by_itself", async |testbed| {
        let (a, b) = (End::at(&testbed, ONE.into()), End::at(&testbed, TWO.into()));
        let cut = || vec![NetFault::Cut(Link::new(ONE, TWO))];
        let first = testbed.inject(cut()).await.expect("cut");
        let second = testbed.inject(cut()).await.expect("cut");
        testbed.heal(first).await.expect("mended");
        a.send(&b, b"lost");
        testbed.heal(second).await.expect("mended");
        a.send(&b, b"after");
        assert_eq!(b.receive(), b"after");
    });
}

#[test]
fn a_cut_is_silence_to_a_client_and_no_error() {
    inside(
        "a_cut_is_silence_to_a_client_and_no_error",
        async |testbed| {
            let addr = testbed.address(ONE).grpc;
            let _listener = on_host(ONE, || TcpListener::bind(addr).expect("bound"));
            let cut = Link::both(Peer::Clients, ONE).map(NetFault::Cut);
            let cut = testbed.inject(cut.to_vec()).await.expect("cut");
            let connecting =
                std::thread::spawn(move || TcpStream::connect_timeout(&addr, PATIENCE));
            // The kernel tells of the first packet that was not answered.
            while !std::fs::read_to_string("/proc/net/tcp")
                .expect("sockets")
                .lines()
                .any(|line| line.split_whitespace().nth(3) == Some("02"))
            {
                assert!(!connecting.is_finished(), "it did not wait");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            testbed.heal(cut).await.expect("mended");
            connecting.join().expect("joined").expect("connected");
        },
    );
}

#[test]
fn loss_loses_some() {
    inside("loss_loses_some", async |testbed| {
        let (a, b) = (End::at(&testbed, ONE.into()), End::at(&testbed, TWO.into()));
        let loss = NetFault::Loss(Link::new(ONE, TWO), 50);
        let loss = testbed.inject(vec![loss]).await.expect("lossy");
        for _ in 0..100 {
            a.send(&b, b"maybe");
        }
        testbed.heal(loss).await.expect("mended");
        a.send(&b, b"last");
        // Out of these bounds once in 10^15 runs.
        let arrived = b.count_until(b"last");
        assert!((10..=90).contains(&arrived), "{arrived} of 100 arrived");
    });
}

#[test]
fn a_late_packet_comes_after_those_that_were_sent_later() {
    inside(
        "a_late_packet_comes_after_those_that_were_sent_later",
        async |testbed| {
            let by = Duration::from_millis(300);
            let delay = Delay {
                by,
                jitter: Duration::from_millis(20),
            };
            let peers = [Peer::Clients, ONE.into(), TWO.into()];
            let ends = peers.map(|peer| End::at(&testbed, peer));
            // From a host to a host, from a host to the clients, and from them to a host.
            for (from, to, other) in [(1, 2, 0), (1, 0, 2), (0, 1, 2)] {
                let late = NetFault::Late(Link::new(peers[from], peers[to]), delay);
                let late = testbed.inject(vec![late]).await.expect("late");
                let sent = Instant::now();
                ends[from].send(&ends[to], b"late");
                ends[other].send(&ends[to], b"in time");
                assert_eq!(ends[to].receive(), b"in time");
                assert_eq!(ends[to].receive(), b"late");
                assert!(sent.elapsed() >= by, "after {:?}", sent.elapsed());
                testbed.heal(late).await.expect("mended");
                // A crowded machine is late as well, but not each time.
                let soon = || {
                    let sent = Instant::now();
                    ends[from].send(&ends[to], b"soon");
                    ends[to].receive() == b"soon" && sent.elapsed() < by
                };
                assert!((0..200).any(|_| soon()), "packets are still late");
            }
        },
    );
}

#[test]
fn a_narrow_host_gets_less_through_and_then_all_again() {
    inside(
        "a_narrow_host_gets_less_through_and_then_all_again",
        async |testbed| {
            let (a, b) = (End::at(&testbed, ONE.into()), End::at(&testbed, TWO.into()));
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
                    .heal(narrow.expect("hindered"))
                    .await
                    .expect("mended");
                a.send(&b, b"last");
                arrived + b.count_until(b"last")
            };
            // Either end of the way may be the narrow one.
            for narrow in [ONE, TWO] {
                let arrived = flood(&testbed, Some(narrow)).await;
                assert!((1..=250).contains(&arrived), "{arrived} of 500 arrived");
            }
            assert_eq!(flood(&testbed, None).await, 500);
        },
    );
}

/// A process that says `word` again and again.
fn chatter(log: &std::path::Path, word: &str) -> Launch {
    let script = format!("while :; do {word}; sleep 0.01; done");
    Launch {
        cmd: ["sh", "-c", &script].map(String::from).to_vec(),
        log: log.to_owned(),
    }
}

async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < PATIENCE, "waited in vain: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// What the kernel says that a process does: `T` is stopped.
fn state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

#[test]
fn processes_stop_go_on_die_and_come_back() {
    inside("processes_stop_go_on_die_and_come_back", async |testbed| {
        let dir = tempfile::tempdir().expect("a folder");
        let log = dir.path().join("log");
        let launch = chatter(&log, "echo here");
        testbed.start(ONE, launch).await.expect("started");
        let pid = testbed.pid(ONE).expect("it runs");
        let length = || std::fs::metadata(&log).map_or(0, |file| file.len());
        wait_until("it speaks", || length() > 0).await;
        testbed.stop(ONE);
        wait_until("it is stopped", || state(pid) == Some('T')).await;
        assert_eq!(testbed.pid(ONE), Some(pid));
        testbed.resume(ONE);
        let before = length();
        wait_until("it speaks again", || length() > before).await;
        testbed.stop(ONE);
        testbed.kill(ONE).await;
        assert_eq!((testbed.pid(ONE), state(pid)), (None, None));
        testbed.ensure_running(ONE).await.expect("started again");
        assert_ne!(testbed.pid(ONE), Some(pid));
        let left = testbed.terminate(ONE, PATIENCE).await;
        assert!(left.is_some_and(|status| !status.success()), "{left:?}");
        testbed.ensure_running(ONE).await.expect("started again");
        let other = chatter(&dir.path().join("other"), "echo here");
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

/// Wall clock, `CLOCK_MONOTONIC` as libc has it, and `CLOCK_BOOTTIME`, in seconds.
fn clocks() -> [i64; 3] {
    let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let wall = wall.expect("after 1970").as_secs();
    // An `Instant` tells its reading to nobody, except in its debug text.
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
#[ignore = "the part of the next test that runs in a process of its own"]
fn tell_the_clocks() {
    loop {
        let [wall, monotonic, boot] = clocks();
        println!("clocks {wall} {monotonic} {boot}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_wall_clock_jumps_both_ways_and_the_others_do_not() {
    inside(
        "a_wall_clock_jumps_both_ways_and_the_others_do_not",
        async |testbed| {
            let testbed = match testbed.with_clocks() {
                Ok(testbed) => testbed,
                Err(why) => return require::skip("faketime", &why.to_string()),
            };
            let dir = tempfile::tempdir().expect("a folder");
            let log = dir.path().join("log");
            let program = std::env::current_exe().expect("this program");
            let program = program.display().to_string();
            let words = ["tell_the_clocks", "--exact", "--ignored", "--nocapture"];
            let cmd = std::iter::once(program).chain(words.map(String::from));
            let launch = Launch {
                cmd: cmd.collect(),
                log: log.clone(),
            };
            testbed.start(ONE, launch).await.expect("started");
            // How far each of its clocks is from ours, by its last word.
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
                wait_until("its wall clock jumps", || {
                    ahead().is_some_and(|[wall, ..]| near(wall, offset))
                })
                .await;
                let [_, monotonic, boot] = ahead().expect("clocks");
                assert!(near(monotonic, 0) && near(boot, 0), "{monotonic} {boot}");
            }
        },
    );
}

#[test]
#[ignore = "the part of the next test that is killed"]
fn a_lab_with_work() {
    let name = "a_lab_with_work";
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
            println!("\nready, apart: {}", sandbox.is_isolated());
            if std::env::var_os("CATENA_TEST_HANGS").is_some() {
                // Nobody here hears that the outside is gone: the kernel has to see to it.
                std::future::pending::<()>().await;
            }
            sandbox.stop_requested().await;
        }),
    }
}

/// Processes with that word in their command lines or environments.
fn processes_with(word: &str) -> Vec<String> {
    let folders = std::fs::read_dir("/proc").expect("/proc").flatten();
    let has = |dir: &std::path::Path| {
        ["cmdline", "environ"].iter().any(|file| {
            let text = std::fs::read(dir.join(file)).unwrap_or_default();
            String::from_utf8_lossy(&text).contains(word)
        })
    };
    let found = folders.map(|dir| dir.path());
    let found = found.filter(|path| has(path));
    found.map(|path| path.display().to_string()).collect()
}

#[test]
fn nothing_is_left_of_a_lab_however_its_harness_ends() {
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
        // A number of seconds that nobody else sleeps.
        let marker = format!("86400.{}{number}", std::process::id());
        let mut harness = Command::new(std::env::current_exe().expect("this program"));
        if signal == Signal::KILL {
            harness.env("CATENA_TEST_HANGS", "1");
        }
        let mut harness = harness
            .args(["a_lab_with_work", "--exact", "--ignored", "--nocapture"])
            .env("CATENA_TEST_MARKER", &marker)
            .stdout(Stdio::piped())
            .spawn()
            .expect("started");
        let said = BufReader::new(harness.stdout.take().expect("its words"));
        let mut said = said.lines().map_while(Result::ok);
        // On loopback it has to be true as well.
        let ready = said.find(|line| line.starts_with("ready"));
        // The harness, and two processes.
        let running = processes_with(&marker);
        assert!(running.len() >= 3, "{ready:?}, {running:?}");
        let pid = Pid::from_raw(i32::try_from(harness.id()).expect("a pid"));
        kill_process(pid.expect("a pid"), signal).expect("signalled");
        harness.wait().expect("it ended");
        let began = Instant::now();
        while !processes_with(&marker).is_empty() {
            let left = processes_with(&marker);
            assert!(began.elapsed() < PATIENCE, "{signal:?} left {left:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(traces(), before, "after {signal:?}");
    }
}
