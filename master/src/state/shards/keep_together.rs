//! Keep-together prefixes: groups of keys that no automatic split divides, so that batches within a
//! group stay in one shard.
//!
//! A *pattern* is a key prefix in which a path segment may be `*`, such as `tenant/*/`. Each prefix
//! that matches it, such as `tenant/acme/`, is a *group*.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_proto::keep_together::{SEPARATOR, WILDCARD, prefix_length};
use catena_proto::listener_rows::ETCD_NAMESPACES;
use catena_proto::range::{KeyRange, printable};
use serde::{Deserialize, Serialize};

use crate::state::MasterState;
use crate::state::command::{Applied, Command, Refused};

/// The maximum number of patterns. Every candidate for a split key is matched against all of them.
pub const PATTERNS_MAX: usize = 256;
/// The maximum length of a pattern. It fits into the subject of an event.
pub const PATTERN_BYTES_MAX: usize = 256;
/// The pattern of every new or upgraded cluster. A Redis transaction or script is one batch, and may
/// use any key of its database.
pub const REDIS_DATABASES: &str = "resp/*/";

/// The patterns of the groups that must stay within one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeepTogether(BTreeSet<Bytes>);

impl Default for KeepTogether {
    fn default() -> Self {
        Self::only(Bytes::from_static(REDIS_DATABASES.as_bytes()))
    }
}

impl FromIterator<Bytes> for KeepTogether {
    fn from_iter<I: IntoIterator<Item = Bytes>>(patterns: I) -> Self {
        Self(patterns.into_iter().collect())
    }
}

impl KeepTogether {
    /// Returns the groups of a single pattern.
    #[must_use]
    pub fn only(pattern: Bytes) -> Self {
        Self(BTreeSet::from([pattern]))
    }

    /// Returns the patterns in ascending order.
    pub fn patterns(&self) -> impl Iterator<Item = &Bytes> {
        self.0.iter()
    }

    /// Returns the widest group that a split at `key` would divide. Its start is its prefix.
    ///
    /// Each etcd namespace is a group whatever the patterns are, because a divided one can never be
    /// served again.
    #[must_use]
    pub fn group_of(&self, key: &[u8]) -> Option<KeyRange> {
        let declared = self.0.iter().map(|pattern| &pattern[..]);
        widest_group(declared.chain([ETCD_NAMESPACES.as_bytes()]), key)
    }

    /// Like [`Self::group_of`], for the stored patterns alone. Only they may decide a command:
    /// masters of every release must apply it alike.
    pub(in crate::state) fn declared_group_of(&self, key: &[u8]) -> Option<KeyRange> {
        widest_group(self.0.iter().map(|pattern| &pattern[..]), key)
    }

    /// Returns a key at which `range` can be split without dividing a group: `key` itself, else the
    /// start of its group, else the end. Returns `None` if that would leave an empty range.
    #[must_use]
    pub fn safe_cut(&self, key: &[u8], range: &KeyRange) -> Option<Bytes> {
        self.safe_cuts(key, range).next()
    }

    /// Returns the safe split key that divides the ascending `samples` of a shard's keys most
    /// evenly. The edge of a group qualifies only with samples on both sides, since a half without
    /// data or load gains nothing.
    #[must_use]
    pub fn median_cut(&self, samples: &[Bytes], range: &KeyRange) -> Option<Bytes> {
        let cuts = samples.iter().flat_map(|key| self.safe_cuts(key, range));
        let rated = cuts.filter_map(|cut| {
            let below = samples.partition_point(|key| *key < cut);
            let above = samples.len() - samples.partition_point(|key| *key <= cut);
            let is_sample = below + above < samples.len();
            (is_sample || below.min(above) > 0).then(|| (below.abs_diff(above), cut))
        });
        rated.min().map(|(_, cut)| cut)
    }

    /// Returns the safe split keys next to `key` that lie inside `range`. The edges of the widest
    /// group are safe, because a group that contained one would also contain `key` and be wider.
    fn safe_cuts(&self, key: &[u8], range: &KeyRange) -> impl Iterator<Item = Bytes> {
        let cuts = match self.group_of(key) {
            None => [Some(Bytes::copy_from_slice(key)), None],
            Some(group) => [Some(group.start), group.end],
        };
        let cuts = cuts.into_iter().flatten();
        cuts.filter(move |cut| range.contains(cut) && *cut != range.start)
    }

    pub(in crate::state) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

fn widest_group<'a>(patterns: impl Iterator<Item = &'a [u8]>, key: &[u8]) -> Option<KeyRange> {
    let lengths = patterns.filter_map(|pattern| prefix_length(pattern, key));
    // A split at the prefix itself leaves the whole group on the upper side.
    let length = lengths.min().filter(|length| *length < key.len())?;
    Some(KeyRange::prefix(Bytes::copy_from_slice(&key[..length])))
}

/// Shortens a split key that is one of the ascending `samples` to the shortest key between that
/// sample and its neighbor. Every user can read the shard boundaries, so they must reveal as little
/// of a stored key as possible. The result divides no group unless `cut` does.
#[must_use]
pub fn shorten_cut(cut: Bytes, samples: &[Bytes], groups: &KeepTogether) -> Bytes {
    // The key before the first sample is unknown, so a prefix of that could leave no row below.
    let Some(at) = samples.binary_search(&cut).ok().map(|at| at.max(1)) else {
        return cut;
    };
    let Some((lower, upper)) = samples.get(at - 1).zip(samples.get(at)) else {
        return cut;
    };
    let common = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
    let length = upper.len().min(common + 1);
    // Text stays valid UTF-8.
    let length = std::str::from_utf8(upper).map_or(length, |text| text.ceil_char_boundary(length));
    let short = upper.slice(..length);
    match groups.group_of(&short) {
        None => short,
        Some(_) => cut,
    }
}

fn check_pattern(pattern: &[u8]) -> Result<(), String> {
    if pattern.is_empty() || pattern.len() > PATTERN_BYTES_MAX {
        return Err(format!(
            "a pattern has 1 to {PATTERN_BYTES_MAX} bytes, and this one has {}: use a key prefix \
             such as `account/`",
            pattern.len()
        ));
    }
    let mut segments = pattern.split_inclusive(|byte| *byte == SEPARATOR);
    if segments.any(|segment| segment.contains(&WILDCARD) && segment != [WILDCARD, SEPARATOR]) {
        return Err(format!(
            "invalid pattern `{}`: `*` must be a whole path segment followed by `/`; use \
             `tenant/*/` for one group per tenant, or `tenant/` for a single group",
            printable(pattern)
        ));
    }
    Ok(())
}

impl MasterState {
    /// Returns the groups of keys that no automatic split divides.
    #[must_use]
    pub const fn keep_together(&self) -> &KeepTogether {
        &self.keep_together
    }

    pub(in crate::state) fn add_keep_together(
        &mut self,
        command: &Command,
        pattern: &Bytes,
    ) -> Result<Applied, Refused> {
        self.check_supports_splits()?;
        check_pattern(pattern).map_err(Refused::Invalid)?;
        let patterns = &mut self.keep_together.0;
        if patterns.contains(pattern) {
            return Ok(Applied::Kept);
        }
        if patterns.len() >= PATTERNS_MAX {
            return Err(Refused::Invalid(format!(
                "the cluster already has the maximum of {PATTERNS_MAX} patterns: remove one, or \
                 replace several with one that uses `*`"
            )));
        }
        patterns.insert(pattern.clone());
        Ok(self.finish_pattern_change(command, "add-keep-together", pattern))
    }

    pub(in crate::state) fn remove_keep_together(
        &mut self,
        command: &Command,
        pattern: &Bytes,
    ) -> Result<Applied, Refused> {
        self.check_supports_splits()?;
        if !self.keep_together.0.remove(pattern) {
            return Ok(Applied::Kept);
        }
        Ok(self.finish_pattern_change(command, "remove-keep-together", pattern))
    }

    fn finish_pattern_change(
        &mut self,
        command: &Command,
        action: &str,
        pattern: &[u8],
    ) -> Applied {
        let applied = self.publish_split_policy();
        self.log(command, action, &format!("pattern {}", printable(pattern)));
        applied
    }
}
