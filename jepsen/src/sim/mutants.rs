//! Mutants: deliberate bugs in the replica, the control plane or the client, which show that the
//! simulation's checks detect them.

use std::fmt;
use std::str::FromStr;

use catena_chainnode::control::acceptor;
use catena_chainnode::replica::Mutant;
use catena_client::plan::Mutant as ClientMutant;
use catena_master::leader;
use catena_master::state::Mutant as MasterMutant;
use catena_proto::named::UnknownName;

catena_proto::named! {
    /// A mutant of the leader or of a node's config acceptor: one rule is disabled or weakened.
    pub enum ControlMutant {
        /// A report from a node's previous incarnation counts for the current one.
        OlderIncarnationCounts = "older-incarnation-counts",
        /// C1: a node accepts the snapshot in the store even if it is older.
        StoreRolledBack = "store-rolled-back",
        /// A node accepts a snapshot of another cluster.
        ForeignSnapshot = "foreign-snapshot",
        /// A leader pushes uncommitted changes.
        UnappliedPushed = "unapplied-pushed",
        /// M1, S1: a tail is appended while another joins, and an unsynced joiner forwards.
        AppendWhileJoining = "append-while-joining",
        /// A new subscription resets the deadline of a stale node.
        StaleDeadlineReset = "stale-deadline-reset",
        /// C6: a second process takes over the subscription of a running node.
        CopyAdmitted = "copy-admitted",
        /// The masters do not notice nodes that are ahead of them.
        RollbackIgnored = "rollback-ignored",
        /// A node whose next push waits for the rate limit is never stale.
        WaitingNodeExcused = "waiting-node-excused",
        /// A node is stale although its push waits for the rate limit.
        WaitingNodeBlamed = "waiting-node-blamed",
        /// Under the rate limit, the nodes that a change concerns do not go first.
        PushesUnordered = "pushes-unordered",
        /// A node that needs a change only for routing waits while any other push is due.
        RoutingStarved = "routing-starved",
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
            Self::WaitingNodeExcused => Some(leader::Mutant::WaitingNodeExcused),
            Self::WaitingNodeBlamed => Some(leader::Mutant::WaitingNodeBlamed),
            Self::PushesUnordered => Some(leader::Mutant::PushesUnordered),
            Self::RoutingStarved => Some(leader::Mutant::RoutingStarved),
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

/// A mutant of any component; the value of `--mutant`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AnyMutant {
    /// A deliberate bug in the replica code, enabled on every node.
    Replica(Mutant),
    /// A deliberate bug in the masters' state machine or control loop.
    Master(MasterMutant),
    /// A deliberate bug in the leader or in the nodes' config acceptor.
    Control(ControlMutant),
    /// A deliberate bug in the SDK, enabled in every client.
    Client(ClientMutant),
}

impl AnyMutant {
    /// Returns all mutants, in the order of `--list-mutants`.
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

    /// Returns the name used on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Replica(mutant) => mutant.name(),
            Self::Master(mutant) => mutant.name(),
            Self::Control(control_mutant) => control_mutant.name(),
            Self::Client(mutant) => mutant.name(),
        }
    }

    /// Returns a one-sentence description of the disabled or weakened rule.
    #[must_use]
    pub const fn about(self) -> &'static str {
        match self {
            Self::Replica(mutant) => mutant.about(),
            Self::Master(mutant) => mutant.about(),
            Self::Control(control_mutant) => control_mutant.about(),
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
            Self::Control(control_mutant) => Some(control_mutant),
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
