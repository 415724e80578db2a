//! Bugs that can be planted in a simulated cluster: in the replica, or in the control plane.

use std::fmt;
use std::str::FromStr;

use catena_chainnode::control::acceptor;
use catena_chainnode::replica::Mutant;
use catena_client::plan::Mutant as ClientMutant;
use catena_master::leader;
use catena_master::state::Mutant as MasterMutant;
use catena_proto::named::UnknownName;

catena_proto::named! {
    /// A bug in the leader or in a node's config acceptor: one rule left out or weakened.
    pub enum ControlMutant {
        /// §4.3: what an older start of a node has reported counts for the newer one.
        OlderIncarnationCounts = "older-incarnation-counts",
        /// C1: whatever the store holds is taken, newer or not.
        StoreRolledBack = "store-rolled-back",
        /// FAULTS 25: a snapshot of another cluster is taken.
        ForeignSnapshot = "foreign-snapshot",
        /// §4.1: a leader pushes what is not committed.
        UnappliedPushed = "unapplied-pushed",
        /// M1, S1: the next one is appended while another joins, and the joiner hands over before it is in sync (either alone suffices).
        AppendWhileJoining = "append-while-joining",
        /// A new subscription restarts the deadline of a stale node.
        StaleDeadlineReset = "stale-deadline-reset",
        /// C6: a second process takes over the subscription of a running node.
        CopyAdmitted = "copy-admitted",
        /// Nodes that are ahead of the masters go unnoticed.
        RollbackIgnored = "rollback-ignored",
    }
}

impl ControlMutant {
    pub(super) const fn leader(self) -> Option<leader::Mutant> {
        match self {
            Self::OlderIncarnationCounts => Some(leader::Mutant::OlderIncarnationCounts),
            Self::UnappliedPushed => Some(leader::Mutant::UnappliedPushed),
            Self::StaleDeadlineReset => Some(leader::Mutant::StaleDeadlineReset),
            Self::CopyAdmitted => Some(leader::Mutant::CopyAdmitted),
            Self::RollbackIgnored => Some(leader::Mutant::RollbackIgnored),
            Self::StoreRolledBack | Self::ForeignSnapshot | Self::AppendWhileJoining => None,
        }
    }

    pub(super) const fn acceptor(self) -> Option<acceptor::Mutant> {
        match self {
            Self::StoreRolledBack => Some(acceptor::Mutant::OlderAccepted),
            Self::ForeignSnapshot => Some(acceptor::Mutant::ForeignAccepted),
            _ => None,
        }
    }
}

/// What is planted in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AnyMutant {
    /// In every replica.
    Replica(Mutant),
    /// In the masters' state or loop.
    Master(MasterMutant),
    /// In what a master or a node does around them.
    Control(ControlMutant),
    /// In every client.
    Client(ClientMutant),
}

impl AnyMutant {
    /// All of them, in the order of the tables in `docs/internals/testing.md`.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let replica = Mutant::ALL.iter().copied().map(Self::Replica);
        let masters = MasterMutant::ALL.iter().copied().map(Self::Master);
        let control = ControlMutant::ALL.iter().copied().map(Self::Control);
        let clients = ClientMutant::ALL.iter().copied().map(Self::Client);
        replica
            .chain(masters)
            .chain(control)
            .chain(clients)
            .collect()
    }

    /// The name used on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Replica(mutant) => mutant.name(),
            Self::Master(mutant) => mutant.name(),
            Self::Control(bug) => bug.name(),
            Self::Client(mutant) => mutant.name(),
        }
    }

    /// The rule that is left out or weakened, in one sentence.
    #[must_use]
    pub const fn about(self) -> &'static str {
        match self {
            Self::Replica(mutant) => mutant.about(),
            Self::Master(mutant) => mutant.about(),
            Self::Control(bug) => bug.about(),
            Self::Client(mutant) => mutant.about(),
        }
    }

    pub(super) const fn replica(self) -> Option<Mutant> {
        match self {
            Self::Replica(mutant) => Some(mutant),
            Self::Control(ControlMutant::AppendWhileJoining) => Some(Mutant::UnsyncedSource),
            _ => None,
        }
    }

    pub(super) const fn master(self) -> Option<MasterMutant> {
        match self {
            Self::Master(mutant) => Some(mutant),
            _ => None,
        }
    }

    pub(super) const fn control(self) -> Option<ControlMutant> {
        match self {
            Self::Control(bug) => Some(bug),
            _ => None,
        }
    }

    pub(super) const fn client(self) -> Option<ClientMutant> {
        match self {
            Self::Client(mutant) => Some(mutant),
            _ => None,
        }
    }
}

impl fmt::Display for AnyMutant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for AnyMutant {
    type Err = UnknownName;

    fn from_str(text: &str) -> Result<Self, UnknownName> {
        let named = Self::all().into_iter().find(|one| one.name() == text);
        named.ok_or_else(|| UnknownName(text.to_owned()))
    }
}
