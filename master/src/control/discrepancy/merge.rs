//! The stages of a requested merge.

/// The progress of a merge, from its request to the retirement of the right shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum MergeStage {
    /// The chains are not ready, and nothing is under way that would make them so.
    Waiting,
    /// A chain is changing its members or their order.
    Aligning,
    /// The plan can be published.
    Ready,
    /// The plan is published, and its outcome is unknown.
    Planned,
    /// A node has reported a merged config.
    Committed,
}
