//! The sequential specification of one key.
//!
//! An [`Action`] is an operation together with its response. [`Action::step`] decides whether that
//! response is possible in a given state, and returns the next state. All of Catena's single-key
//! operations are defined here; the models in `model` are subsets of them.
//!
//! Every write gives its key a higher version, but not every response reports it. A state therefore
//! has an exact version or only a lower bound, which a later read can make exact.

use super::content::{ContentId, Contents};

/// The checker's knowledge of a key's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::check) enum Version {
    /// The history has no versions for this key.
    Untracked,
    /// The key has exactly this version.
    Known(u64),
    /// The key has this version or a higher one.
    AtLeast(u64),
}

impl Version {
    /// Returns the lowest version that the key can have.
    pub(in crate::check) const fn floor(self) -> u64 {
        match self {
            Self::Untracked => 0,
            Self::Known(version) | Self::AtLeast(version) => version,
        }
    }

    /// Returns the version after a write that reported `reported`, or `None` if that is impossible.
    fn written(self, reported: Option<u64>) -> Option<Self> {
        match (self, reported) {
            (Self::Untracked, _) => Some(self),
            (_, Some(reported)) => (reported > self.floor()).then_some(Self::Known(reported)),
            (_, None) => Some(Self::AtLeast(self.floor().saturating_add(1))),
        }
    }

    /// Returns the version after a read that reported `reported`, or `None` if that is impossible.
    fn observed(self, reported: Option<u64>) -> Option<Self> {
        match (self, reported) {
            (Self::Untracked, _) | (_, None) => Some(self),
            (Self::Known(version), Some(reported)) => (version == reported).then_some(self),
            (Self::AtLeast(bound), Some(reported)) => {
                (reported >= bound).then_some(Self::Known(reported))
            }
        }
    }
}

/// The state of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::check) struct KeyState {
    /// The key's interned value, or its absence.
    pub(in crate::check) content: ContentId,
    /// The key's version; for a deleted key, the version of the deletion.
    pub(in crate::check) version: Version,
}

/// The condition of a compare-and-swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::check) enum Condition {
    /// The key has this content, which may be absent.
    Content(ContentId),
    /// The key exists with this version.
    Version(u64),
}

/// The result of a compare-and-swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::check) enum CasResult {
    /// The outcome is unknown.
    Nothing,
    /// The condition held. The field is the key's new version, if reported.
    Matched(Option<u64>),
    /// The condition failed. The field is the key's current version, if reported.
    Mismatch(Option<u64>),
}

/// An operation together with its response. `None` in a field means that it was not reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::check) enum Action {
    /// A read of the key's value.
    Read {
        /// The content that was read.
        content: ContentId,
        /// The version that was read.
        version: Option<u64>,
    },
    /// An unconditional write of the entire value.
    Put {
        /// The content that the operation writes.
        content: ContentId,
        /// The version that the write created.
        version: Option<u64>,
    },
    /// A deletion of the key.
    Delete {
        /// True if the key existed.
        existed: Option<bool>,
        /// The deletion's version.
        version: Option<u64>,
    },
    /// A write of the entire value that happens only if a condition holds.
    Cas {
        /// The condition that the key must meet for the write to happen.
        condition: Condition,
        /// The content that the operation writes.
        content: ContentId,
        /// The reported result: the condition held, failed, or is unknown.
        result: CasResult,
    },
    /// An addition to the value as a decimal integer.
    Incr {
        /// The amount to add, which may be negative.
        by: i64,
        /// The value after the increment, interned in its decimal form.
        sum: Option<ContentId>,
        /// The version that the write created.
        version: Option<u64>,
    },
    /// An append to the end of the value.
    Append {
        /// The appended bytes.
        chunk: ContentId,
        /// The version that the write created.
        version: Option<u64>,
    },
}

impl Action {
    /// Returns the state after this action, or `None` if its response is impossible in `state`.
    pub(in crate::check) fn step(
        &self,
        state: KeyState,
        contents: &mut Contents,
    ) -> Option<KeyState> {
        let written = |content, reported| {
            let version = state.version.written(reported)?;
            Some(KeyState { content, version })
        };
        let observed = |reported| {
            let version = state.version.observed(reported)?;
            Some(KeyState {
                content: state.content,
                version,
            })
        };
        match *self {
            Self::Read { content, version } if content == state.content => observed(version),
            Self::Read { .. } => None,
            Self::Put { content, version } => written(content, version),
            Self::Delete { existed, version } => {
                let exists = state.content != ContentId::ABSENT;
                match (existed.unwrap_or(exists) == exists, exists) {
                    (false, _) => None,
                    (true, true) => written(ContentId::ABSENT, version),
                    (true, false) => Some(state),
                }
            }
            Self::Cas {
                condition,
                content,
                result,
            } => match result {
                CasResult::Mismatch(version) => condition
                    .can_fail(state)
                    .then(|| observed(version))
                    .flatten(),
                CasResult::Nothing | CasResult::Matched(_) => {
                    let version = match result {
                        CasResult::Matched(version) => version,
                        _ => None,
                    };
                    let known = condition.can_hold(state)?;
                    Some(KeyState {
                        content,
                        version: known.written(version)?,
                    })
                }
            },
            Self::Incr { by, sum, version } => {
                let value = contents.integer_of(state.content)?.checked_add(by)?;
                let content = contents.integer(value);
                if sum.is_some_and(|sum| sum != content) {
                    None
                } else {
                    written(content, version)
                }
            }
            Self::Append { chunk, version } => {
                written(contents.append(state.content, chunk), version)
            }
        }
    }

    /// Returns the same action with an unknown outcome, or `None` if the action changes nothing.
    pub(in crate::check) const fn with_unknown_outcome(&self) -> Option<Self> {
        match *self {
            Self::Read { .. }
            | Self::Cas {
                result: CasResult::Mismatch(_),
                ..
            }
            | Self::Delete {
                existed: Some(false),
                ..
            } => None,
            Self::Put { content, .. } => Some(Self::Put {
                content,
                version: None,
            }),
            Self::Delete { .. } => Some(Self::Delete {
                existed: None,
                version: None,
            }),
            Self::Cas {
                condition, content, ..
            } => Some(Self::Cas {
                condition,
                content,
                result: CasResult::Nothing,
            }),
            Self::Incr { by, .. } => Some(Self::Incr {
                by,
                sum: None,
                version: None,
            }),
            Self::Append { chunk, .. } => Some(Self::Append {
                chunk,
                version: None,
            }),
        }
    }

    /// Returns true if the action is an *observation*: a read, a failed compare-and-swap, or a
    /// deletion of an absent key. An observation never changes the key's content.
    pub(in crate::check) const fn is_observation(&self) -> bool {
        self.with_unknown_outcome().is_none()
    }

    /// Returns the version in the action's response. Reported versions order the key's history.
    pub(in crate::check) const fn reported_version(&self) -> Option<u64> {
        match *self {
            Self::Read { version, .. }
            | Self::Put { version, .. }
            | Self::Delete { version, .. }
            | Self::Incr { version, .. }
            | Self::Append { version, .. } => version,
            Self::Cas {
                result: CasResult::Matched(version) | CasResult::Mismatch(version),
                ..
            } => version,
            Self::Cas {
                result: CasResult::Nothing,
                ..
            } => None,
        }
    }

    /// Returns true if the action reports a version or has a version condition.
    pub(in crate::check) const fn tracks_versions(&self) -> bool {
        self.reported_version().is_some()
            || matches!(
                self,
                Self::Cas {
                    condition: Condition::Version(_),
                    ..
                }
            )
    }
}

impl Condition {
    /// Returns the version that the key has if the condition holds in `state`, or `None` if it
    /// cannot hold.
    fn can_hold(self, state: KeyState) -> Option<Version> {
        match self {
            Self::Content(content) => (content == state.content).then_some(state.version),
            Self::Version(_) if state.content == ContentId::ABSENT => None,
            Self::Version(version) => state.version.observed(Some(version)),
        }
    }

    fn can_fail(self, state: KeyState) -> bool {
        match self {
            Self::Content(content) => content != state.content,
            Self::Version(version) => {
                state.content == ContentId::ABSENT || state.version != Version::Known(version)
            }
        }
    }
}
