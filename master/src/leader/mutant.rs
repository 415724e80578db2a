//! Mutants of the leader: deliberate bugs that show that the simulation detects them.

/// A deliberate bug. It has an effect only in builds with the `mutants` feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mutant {
    /// Reports of a node's previous incarnation count for the new one.
    OlderIncarnationCounts,
    /// Commands are pushed before they are committed.
    UnappliedPushed,
    /// A new subscription restarts the deadline of a stale node.
    StaleDeadlineReset,
    /// A second process takes over the subscription of a running node.
    CopyAdmitted,
    /// Nodes that are ahead of the masters go unnoticed.
    RollbackIgnored,
    /// A node whose next push waits for the rate limit is never stale.
    WaitingNodeExcused,
    /// A node is stale although its push waits for the rate limit.
    WaitingNodeBlamed,
    /// Under the rate limit, the nodes that a change concerns do not go first.
    PushesUnordered,
    /// A node that needs a change only for routing waits while any other push is due.
    RoutingStarved,
}
