//! Hosts for processes, and the links between them.
//!
//! Where the machine allows it, each process lives in a network namespace of its own, and the harness is the
//! router between them: every packet passes one table there, so that a fault of the network is a rule. All of it lies
//! inside namespaces that end with the harness, however it ends; the kernel cleans up, and no code of ours has to.
//!
//! ```text
//!  harness = router and clients, 10.77.0.1        one `nft` table: cut, lose, mark for the relay
//!    |  veth            |  veth         \  relay  packets that are late, held by the harness (`relay.rs`)
//!  master 1, 10.77.1.1  node 1, 10.77.1.4  …      one process each
//! ```
//!
//! | file | knows |
//! |---|---|
//! | `sandbox` | whether there are namespaces, how the harness gets into them, when it shall stop |
//! | `member` | who is who, and at which address |
//! | `hosts` | namespaces, interfaces, routes |
//! | `trouble` | what is wrong with the links, and the table that makes it so (pure) |
//! | `relay` | packets that come late |
//! | `process` | one process: started, killed, stopped, started again |
//! | `clock` | wall clocks that are wrong |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: bounds how long it waits for a process to leave"
)]

mod clock;
mod hosts;
mod member;
mod net_faults;
mod process;
mod relay;
mod sandbox;
mod tool;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitStatus;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::Signal;

use clock::Clocks;
pub(crate) use clock::library as clock_library;
use hosts::Hosts;
pub use member::{Addresses, Member, Peer};
use net_faults::NetFaultId;
pub use net_faults::{Delay, Link, NetFault};
use process::Process;
pub use process::{Launch, UnexpectedExit};
pub use sandbox::{Entered, Sandbox, enter, enter_with};

/// Why something in the lab did not work.
#[derive(Debug, thiserror::Error)]
pub enum TestbedError {
    /// A tool of the system refused.
    #[error("{what}: {why}")]
    Tool {
        /// The command.
        what: String,
        /// What it said.
        why: String,
    },
    /// The operating system refused.
    #[error("{what}: {why}")]
    System {
        /// What was tried.
        what: String,
        /// What it said.
        why: std::io::Error,
    },
    /// The harness runs on loopback, where nothing can happen to a link.
    #[error("{what} needs network namespaces, and there are none: {why}")]
    NotApart {
        /// What was asked for.
        what: &'static str,
        /// Why there are none.
        why: String,
    },
    /// Nobody of that name was announced to the lab, or it was never started.
    #[error("{0} is not there")]
    Nobody(Member),
}

impl TestbedError {
    fn system(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |why| Self::System { what, why }
    }
}

/// Something wrong with the network, until it is mended.
#[derive(Debug)]
#[must_use = "only `Lab::mend` ends it"]
pub struct NetFaultHandle(NetFaultId);

/// The hosts of a cluster's processes, and the processes.
#[derive(Debug)]
pub struct Testbed {
    sandbox: Sandbox,
    addresses: BTreeMap<Member, Addresses>,
    /// `None` on loopback.
    hosts: Option<tokio::sync::Mutex<Hosts>>,
    clocks: Option<Clocks>,
    spawner: process::Spawner,
    processes: Mutex<BTreeMap<Member, Process>>,
    /// Those that are gone for good.
    retired: Mutex<BTreeSet<Member>>,
    unexpected_exits: process::UnexpectedExits,
}

impl Testbed {
    /// Makes a host for each member. Nothing runs on them yet.
    ///
    /// # Errors
    /// The system refused a namespace, an interface or a rule.
    pub async fn new(sandbox: &Sandbox, members: &[Member]) -> Result<Self, TestbedError> {
        let addresses = member::addresses(members, sandbox.is_isolated());
        let hosts = if sandbox.is_isolated() {
            let hosts = Hosts::make(&addresses).await?;
            Some(tokio::sync::Mutex::new(hosts))
        } else {
            None
        };
        Ok(Self {
            sandbox: sandbox.clone(),
            addresses,
            hosts,
            clocks: None,
            spawner: process::Spawner::start()?,
            processes: Mutex::default(),
            retired: Mutex::default(),
            unexpected_exits: process::UnexpectedExits::default(),
        })
    }

    /// Lets [`Testbed::set_clock`] change the wall clocks of all processes that are started from now on.
    ///
    /// Not by itself: it puts a library between each process and its clock.
    ///
    /// # Errors
    /// There is no such library here, or there are no namespaces to keep its traces in.
    pub fn with_clocks(mut self) -> Result<Self, TestbedError> {
        self.needs_apart("changing clocks")?;
        self.clocks = Some(Clocks::new()?);
        Ok(self)
    }

    /// What the lab stands on.
    #[must_use]
    pub const fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// Everybody there is a host for, in order, but for those that are gone for good.
    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        let retired = self.retired.lock().clone();
        let members = self.addresses.keys().copied();
        members.filter(move |member| !retired.contains(member))
    }

    /// Kills members, and counts them no more.
    pub async fn retire(&self, members: &[Member]) {
        self.retired.lock().extend(members);
        self.kill_all(members).await;
    }

    /// Where a member listens; the same for the lab's whole life.
    ///
    /// # Panics
    /// When the member was not announced to [`Testbed::new`].
    #[must_use]
    pub fn address(&self, member: Member) -> Addresses {
        self.addresses[&member]
    }

    /// Starts a member's process on its host. One that runs already is killed first.
    ///
    /// # Errors
    /// There is no host for it, or the system started nothing.
    pub async fn start(&self, member: Member, launch: Launch) -> Result<(), TestbedError> {
        if !self.addresses.contains_key(&member) {
            return Err(TestbedError::Nobody(member));
        }
        self.kill(member).await;
        let mut words = Vec::new();
        if self.hosts.is_some() {
            words.extend(hosts::prefix(member));
        }
        if let Some(clocks) = &self.clocks {
            words.extend(clocks.prefix(member)?);
        }
        words.extend(launch.cmd.iter().cloned());
        let bound = !self.sandbox.is_isolated();
        let child = self.spawner.spawn(words, &launch.log, bound).await?;
        let process = Process::attend(member, child, launch, self.unexpected_exits.clone());
        self.processes.lock().insert(member, process);
        Ok(())
    }

    /// Starts a member's process as it was started last. One that runs already is left alone.
    ///
    /// # Errors
    /// It was never started, or the system started nothing.
    pub async fn ensure_running(&self, member: Member) -> Result<(), TestbedError> {
        if self.pid(member).is_some() {
            return Ok(());
        }
        let launch = self.with(member, |process| process.launch().clone());
        self.start(member, launch.ok_or(TestbedError::Nobody(member))?)
            .await
    }

    /// Changes how a member is started the next time; the process that runs is left alone.
    pub fn set_launch(&self, member: Member, launch: Launch) {
        self.with(member, |process| process.set_launch(launch));
    }

    /// SIGKILL; returns when the process is gone.
    pub async fn kill(&self, member: Member) {
        self.end(member, Signal::KILL).await;
    }

    /// Kills several at once, as a power cut does: none outlives another by more than a few system calls.
    pub async fn kill_all(&self, members: &[Member]) {
        // Each has its signal before anybody is waited for.
        let end = |member: &Member| self.with(*member, |process| process.end(Signal::KILL));
        let ends: Vec<_> = members.iter().filter_map(end).collect();
        for ended in ends {
            ended.await;
        }
    }

    /// SIGTERM, and SIGKILL for one that has not left after `patience`. Says how it ended, if it ran.
    pub async fn terminate(&self, member: Member, patience: Duration) -> Option<ExitStatus> {
        let ended = self.end(member, Signal::TERM);
        if let Ok(status) = tokio::time::timeout(patience, ended).await {
            return status;
        }
        self.end(member, Signal::KILL).await
    }

    /// SIGSTOP: it holds everything it has and does nothing.
    pub fn stop(&self, member: Member) {
        self.with(member, |process| process.signal(Signal::STOP));
    }

    /// SIGCONT: it goes on, and does not know that it was stopped.
    pub fn resume(&self, member: Member) {
        self.with(member, |process| process.signal(Signal::CONT));
    }

    /// The process id of a member that runs, or is stopped.
    #[must_use]
    pub fn pid(&self, member: Member) -> Option<u32> {
        self.with(member, |process| process.pid()).flatten()
    }

    /// Waits until a member's process has ended by itself; says how, if there was one.
    pub async fn wait_for_exit(&self, member: Member) -> Option<ExitStatus> {
        let ended = self.with(member, |process| process.ended())?;
        ended.await
    }

    /// Every process that ended without having been told to, in the order of their ends.
    ///
    /// A fault may be the reason (a failed disk ends a node with status 4); a panic never is a good one.
    #[must_use]
    pub fn unexpected_exits(&self) -> Vec<UnexpectedExit> {
        self.unexpected_exits.lock().clone()
    }

    /// Makes the network worse, all of it at once.
    ///
    /// # Errors
    /// There are no namespaces, or a tool refused.
    pub async fn inject(&self, troubles: Vec<NetFault>) -> Result<NetFaultHandle, TestbedError> {
        self.needs_apart("a fault of the network")?;
        let hosts = self.hosts.as_ref().ok_or_else(|| self.not_apart(""))?;
        hosts.lock().await.begin(troubles).await.map(NetFaultHandle)
    }

    /// Ends what [`Testbed::inject`] began; what others began stays.
    ///
    /// # Errors
    /// A tool refused.
    pub async fn heal(&self, hindrance: NetFaultHandle) -> Result<(), TestbedError> {
        match &self.hosts {
            Some(hosts) => hosts.lock().await.end(hindrance.0).await,
            None => Ok(()),
        }
    }

    /// Ends everything that is wrong with the network.
    ///
    /// # Errors
    /// A tool refused.
    pub async fn heal_all(&self) -> Result<(), TestbedError> {
        match &self.hosts {
            Some(hosts) => hosts.lock().await.end_all().await,
            None => Ok(()),
        }
    }

    /// Puts a member's wall clock ahead of ours by so many seconds, or behind. Monotonic clocks stay right.
    ///
    /// The process may see it up to a second later.
    ///
    /// # Errors
    /// [`Testbed::with_clocks`] was not called, or the offset could not be written.
    pub fn set_clock(&self, member: Member, ahead_s: i64) -> Result<(), TestbedError> {
        let clocks = self.clocks.as_ref();
        clocks
            .ok_or_else(|| self.not_apart("changing clocks"))?
            .set(member, ahead_s)
    }

    async fn end(&self, member: Member, signal: Signal) -> Option<ExitStatus> {
        let ended = self.with(member, |process| process.end(signal))?;
        ended.await
    }

    fn with<T>(&self, member: Member, act: impl FnOnce(&mut Process) -> T) -> Option<T> {
        self.processes.lock().get_mut(&member).map(act)
    }

    fn needs_apart(&self, what: &'static str) -> Result<(), TestbedError> {
        if self.sandbox.is_isolated() {
            Ok(())
        } else {
            Err(self.not_apart(what))
        }
    }

    fn not_apart(&self, what: &'static str) -> TestbedError {
        let why = self.sandbox.fallback_reason().to_owned();
        TestbedError::NotApart { what, why }
    }
}
