//! The testbed: a host for each process of a cluster, and a network with fault injection between
//! them.
//!
//! Where the machine allows it, each process runs in its own network namespace and the harness
//! routes between them. Every packet passes through one nftables table, so a network fault is a
//! rule. Everything lives in namespaces that end with the harness, however it exits, so the kernel
//! does all cleanup.
//!
//! ```text
//!  harness = router and clients, 10.77.0.1        one `nft` table: drop, or mark for the relay
//!    |  veth            |  veth         \  relay  holds delayed packets (`relay.rs`)
//!  master 1, 10.77.1.1  node 1, 10.77.1.4  …      one process each
//! ```
//!
//! | module | job |
//! |---|---|
//! | `sandbox` | enters the namespaces or falls back to loopback; stop requests |
//! | `member` | member names and addresses |
//! | `hosts` | namespaces, interfaces, routes |
//! | `net_faults` | the active network faults and their nftables rules (pure) |
//! | `relay` | packet delays |
//! | `process` | starts, signals and reaps one process |
//! | `clock` | wall-clock skew |
//! | `credentials` | the connectors of the harness's own clients |
//! | `tool` | runs `ip`, `nft` and `tc` |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: limits the wait for a process to exit"
)]

mod clock;
mod credentials;
mod hosts;
pub(crate) mod member;
mod net_faults;
mod process;
mod relay;
mod sandbox;
mod tool;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitStatus;
use std::time::Duration;

use catena_client::{Connector, Masters};
use catena_proto::ids::ClusterId;
use parking_lot::Mutex;
use rustix::process::Signal;

use clock::Clocks;
pub(crate) use clock::library as clock_library;
pub(crate) use credentials::Credentials;
use hosts::Hosts;
pub use member::etcd_address;
pub use member::{Addresses, Member, Peer, resp_address};
use net_faults::NetFaultId;
pub use net_faults::{Delay, Link, NetFault};
use process::Process;
pub use process::{Launch, UnexpectedExit};
pub use sandbox::{Entered, Sandbox, enter, enter_with};

/// A failure of the testbed itself.
#[derive(Debug, thiserror::Error)]
pub enum TestbedError {
    /// An external tool failed.
    #[error("{what}: {why}")]
    Tool {
        /// The command line of the tool.
        what: String,
        /// The cause of the failure.
        why: String,
    },
    /// A system call failed.
    #[error("{what}: {why}")]
    System {
        /// The operation that the testbed attempted.
        what: String,
        /// The cause of the failure.
        why: std::io::Error,
    },
    /// The operation needs network namespaces, but the harness runs on loopback.
    #[error("{what} needs network namespaces, which are unavailable: {why}")]
    NotApart {
        /// The requested operation.
        what: &'static str,
        /// The reason why namespaces are unavailable.
        why: String,
    },
    /// The member is not part of the testbed, or was never started.
    #[error("{0} is unknown to the testbed or was never started")]
    Nobody(Member),
}

impl TestbedError {
    fn system(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |why| Self::System { what, why }
    }
}

/// A handle to injected network faults, which last until they are healed.
#[derive(Debug)]
#[must_use = "the faults last until `Testbed::heal`"]
pub struct NetFaultHandle(NetFaultId);

/// The hosts and processes of a test cluster.
#[derive(Debug)]
pub struct Testbed {
    sandbox: Sandbox,
    addresses: BTreeMap<Member, Addresses>,
    /// The members' network namespaces; `None` if the testbed runs on loopback.
    hosts: Option<tokio::sync::Mutex<Hosts>>,
    clocks: Option<Clocks>,
    credentials: Credentials,
    spawner: process::Spawner,
    processes: Mutex<BTreeMap<Member, Process>>,
    /// Members that were removed permanently.
    retired: Mutex<BTreeSet<Member>>,
    unexpected_exits: process::UnexpectedExits,
}

impl Testbed {
    /// Creates a host for each member, without starting any process.
    ///
    /// # Errors
    /// A namespace, interface or rule cannot be created.
    pub async fn new(sandbox: &Sandbox, members: &[Member]) -> Result<Self, TestbedError> {
        let addresses = member::addresses(members, sandbox.is_isolated());
        let hosts = if sandbox.is_isolated() {
            let hosts = Hosts::create(&addresses).await?;
            Some(tokio::sync::Mutex::new(hosts))
        } else {
            None
        };
        Ok(Self {
            sandbox: sandbox.clone(),
            addresses,
            hosts,
            clocks: None,
            credentials: Credentials::default(),
            spawner: process::Spawner::start()?,
            processes: Mutex::default(),
            retired: Mutex::default(),
            unexpected_exits: process::UnexpectedExits::default(),
        })
    }

    /// Enables [`Testbed::set_clock`] for processes started from now on.
    ///
    /// This is opt-in, because it preloads a library into each process.
    ///
    /// # Errors
    /// libfaketime is not installed, or there are no namespaces to contain its files.
    pub fn with_clocks(mut self) -> Result<Self, TestbedError> {
        self.require_isolation("changing clocks")?;
        self.clocks = Some(Clocks::new()?);
        Ok(self)
    }

    /// Returns the sandbox that the testbed runs in.
    #[must_use]
    pub const fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// Returns the connector with which the harness inspects and operates the cluster.
    #[must_use]
    pub fn connector(&self) -> Connector {
        self.credentials.operator()
    }

    pub(crate) const fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Returns a client for the masters of `cluster`.
    pub(crate) fn masters(&self, cluster: ClusterId) -> Masters {
        let masters = self.members().filter(|m| matches!(m, Member::Master(_)));
        let addrs = masters.map(|master| self.address(master).grpc.to_string());
        Masters::new_with(self.connector(), addrs.collect(), cluster)
    }

    /// Returns the members in order, except retired ones.
    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        let retired = self.retired.lock().clone();
        let members = self.addresses.keys().copied();
        members.filter(move |member| !retired.contains(member))
    }

    /// Kills members and removes them from [`Self::members`] permanently.
    pub async fn retire(&self, members: &[Member]) {
        self.retired.lock().extend(members);
        self.kill_all(members).await;
    }

    /// Returns a member's listen addresses, which never change.
    ///
    /// # Panics
    /// If the member was not passed to [`Testbed::new`].
    #[must_use]
    pub fn address(&self, member: Member) -> Addresses {
        self.addresses[&member]
    }

    /// Starts a member's process on its host, killing a running one first.
    ///
    /// # Errors
    /// The member has no host, or the process cannot be spawned.
    pub async fn start(&self, member: Member, launch: Launch) -> Result<(), TestbedError> {
        if !self.addresses.contains_key(&member) {
            return Err(TestbedError::Nobody(member));
        }
        self.kill(member).await;
        let mut argv = Vec::new();
        if self.hosts.is_some() {
            argv.extend(hosts::prefix(member));
        }
        if let Some(clocks) = &self.clocks {
            argv.extend(clocks.prefix(member)?);
        }
        argv.extend(launch.cmd.iter().cloned());
        let bound = !self.sandbox.is_isolated();
        let child = self.spawner.spawn(argv, &launch.log, bound).await?;
        let process = Process::supervise(member, child, launch, self.unexpected_exits.clone());
        self.processes.lock().insert(member, process);
        Ok(())
    }

    /// Restarts a member's process with its latest [`Launch`], unless it is running.
    ///
    /// # Errors
    /// The member was never started, or the process cannot be spawned.
    pub async fn ensure_running(&self, member: Member) -> Result<(), TestbedError> {
        if self.pid(member).is_some() {
            return Ok(());
        }
        let launch = self.launch(member).ok_or(TestbedError::Nobody(member))?;
        self.start(member, launch).await
    }

    /// Returns the command for the member's next start, or `None` if it was never started.
    pub(crate) fn launch(&self, member: Member) -> Option<Launch> {
        self.with(member, |process| process.launch().clone())
    }

    /// Sets the command for the member's next start. A running process is not affected.
    pub fn set_launch(&self, member: Member, launch: Launch) {
        self.with(member, |process| process.set_launch(launch));
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&self, member: Member) {
        self.end(member, Signal::KILL).await;
    }

    /// Kills several processes within a few system calls of each other, like a power cut.
    pub async fn kill_all(&self, members: &[Member]) {
        // Send all signals before waiting for any process.
        let end = |member: &Member| self.with(*member, |process| process.end(Signal::KILL));
        let ends: Vec<_> = members.iter().filter_map(end).collect();
        for ended in ends {
            ended.await;
        }
    }

    /// Sends SIGTERM, then SIGKILL if the process has not exited after `grace`. Returns its exit
    /// status, or `None` if it was never started.
    pub async fn terminate(&self, member: Member, grace: Duration) -> Option<ExitStatus> {
        let ended = self.end(member, Signal::TERM);
        if let Ok(status) = tokio::time::timeout(grace, ended).await {
            return status;
        }
        self.end(member, Signal::KILL).await
    }

    /// Pauses a process with SIGSTOP. It keeps its locks and connections.
    pub fn stop(&self, member: Member) {
        self.with(member, |process| process.signal(Signal::STOP));
    }

    /// Resumes a paused process with SIGCONT.
    pub fn resume(&self, member: Member) {
        self.with(member, |process| process.signal(Signal::CONT));
    }

    /// Makes a process reload its files with SIGHUP.
    pub(crate) fn hang_up(&self, member: Member) {
        self.with(member, |process| process.signal(Signal::HUP));
    }

    /// Returns the pid of a running or paused member.
    #[must_use]
    pub fn pid(&self, member: Member) -> Option<u32> {
        self.with(member, |process| process.pid()).flatten()
    }

    /// Waits for a member's process to exit. Returns its status, or `None` if it was never started.
    pub async fn wait_for_exit(&self, member: Member) -> Option<ExitStatus> {
        let ended = self.with(member, |process| process.ended())?;
        ended.await
    }

    /// Returns every exit that the testbed did not request, in order.
    ///
    /// A fault can justify one (a node exits with status 4 when its disk fails). Nothing justifies
    /// a panic.
    #[must_use]
    pub fn unexpected_exits(&self) -> Vec<UnexpectedExit> {
        self.unexpected_exits.lock().clone()
    }

    /// Injects network faults, all at once.
    ///
    /// # Errors
    /// There are no namespaces, or a tool failed.
    pub async fn inject(&self, faults: Vec<NetFault>) -> Result<NetFaultHandle, TestbedError> {
        self.require_isolation("a network fault")?;
        let hosts = self.hosts.as_ref().ok_or_else(|| self.not_isolated(""))?;
        hosts.lock().await.begin(faults).await.map(NetFaultHandle)
    }

    /// Ends the faults of one [`Testbed::inject`] call. Other faults stay in effect.
    ///
    /// # Errors
    /// A tool failed.
    pub async fn heal(&self, handle: NetFaultHandle) -> Result<(), TestbedError> {
        match &self.hosts {
            Some(hosts) => hosts.lock().await.end(handle.0).await,
            None => Ok(()),
        }
    }

    /// Returns the number of [`Testbed::inject`] calls whose faults are in effect.
    pub(super) async fn net_fault_count(&self) -> usize {
        match &self.hosts {
            Some(hosts) => hosts.lock().await.fault_count(),
            None => 0,
        }
    }

    /// Ends all network faults.
    ///
    /// # Errors
    /// A tool failed.
    pub async fn heal_all(&self) -> Result<(), TestbedError> {
        match &self.hosts {
            Some(hosts) => hosts.lock().await.end_all().await,
            None => Ok(()),
        }
    }

    /// Sets a member's wall clock `ahead_s` seconds ahead of the harness's, or behind if negative.
    /// Monotonic clocks are not affected.
    ///
    /// The change can take a second to reach the process.
    ///
    /// # Errors
    /// [`Testbed::with_clocks`] was not called, or the offset cannot be written.
    pub fn set_clock(&self, member: Member, ahead_s: i64) -> Result<(), TestbedError> {
        let clocks = self.clocks.as_ref();
        clocks
            .ok_or_else(|| self.not_isolated("changing clocks"))?
            .set(member, ahead_s)
    }

    async fn end(&self, member: Member, signal: Signal) -> Option<ExitStatus> {
        let ended = self.with(member, |process| process.end(signal))?;
        ended.await
    }

    fn with<T>(&self, member: Member, act: impl FnOnce(&mut Process) -> T) -> Option<T> {
        self.processes.lock().get_mut(&member).map(act)
    }

    fn require_isolation(&self, what: &'static str) -> Result<(), TestbedError> {
        if self.sandbox.is_isolated() {
            Ok(())
        } else {
            Err(self.not_isolated(what))
        }
    }

    fn not_isolated(&self, what: &'static str) -> TestbedError {
        let why = self.sandbox.fallback_reason().to_owned();
        TestbedError::NotApart { what, why }
    }
}
