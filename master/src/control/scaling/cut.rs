//! The choice of a split key from sampled keys, and the reasons why there may be none.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use catena_proto::range::KeyRange;

use crate::control::observe::RequestSamples;
use crate::state::KeepTogether;

/// The number of request samples that a split needs. Their median has a standard error of 3 %.
const REQUEST_SAMPLES_MIN: usize = 256;
/// The smallest share of a shard's requests that is worth a shard of its own. It ends the splitting
/// around a hot key.
const REQUEST_SHARE_MIN: f64 = 0.07;
/// The bytes of a sampled key that a split key keeps beyond the first one that tells it from the
/// previous sample. Every client sees the bounds of shards, so they reveal no more of a user's key
/// than an accurate split needs.
const EXTRA_KEY_BYTES: usize = 2;

/// The reason why a shard cannot be split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// One key has most of the requests or of the data. Samples are truncated, so it may also be
    /// the common start of long keys.
    SingleKey(Bytes),
    /// The keep-together group with this prefix has most of the requests or of the data.
    KeepTogether(Bytes),
    /// The requests move through the keys, as with timestamps, so one half would get all of them.
    SequentialKeys,
    /// The head has not sent enough samples.
    NoSamples,
    /// The shard has recently served batches that may not span shards, and that a split could make
    /// fail.
    SingleShardBatches,
}

impl Obstacle {
    /// Returns the name of the kind, for JSON output.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::SingleKey(_) => "single-key",
            Self::KeepTogether(_) => "keep-together",
            Self::SequentialKeys => "sequential-keys",
            Self::NoSamples => "no-samples",
            Self::SingleShardBatches => "single-shard-batches",
        }
    }
}

/// Returns the key that best halves the data, given sorted keys that divide it into equal parts.
pub(super) fn by_size(
    sorted: &[Bytes],
    range: &KeyRange,
    groups: &KeepTogether,
) -> Result<Bytes, Obstacle> {
    if sorted.is_empty() {
        return Err(Obstacle::NoSamples);
    }
    let samples = Samples {
        sorted,
        range,
        groups,
    };
    let cut = samples.nearest_cut(&[sorted.len() / 2], 1);
    cut.ok_or_else(|| samples.obstacle())
}

/// Returns the key that leaves `share` of the requests on one of its sides, or as close to that as
/// possible.
pub(super) fn by_requests(
    requests: &RequestSamples,
    share: f64,
    range: &KeyRange,
    groups: &KeepTogether,
) -> Result<Bytes, Obstacle> {
    let sorted = sorted(requests).ok_or(Obstacle::NoSamples)?;
    let samples = Samples {
        sorted,
        range,
        groups,
    };
    let count = |share: f64| (share * sorted.len() as f64) as usize;
    let cut = samples.nearest_cut(
        &[count(1.0 - share), count(share)],
        count(REQUEST_SHARE_MIN),
    );
    let cut = cut.ok_or_else(|| samples.obstacle())?;
    match is_steady(requests.by_age(), &cut) {
        true => Ok(cut),
        false => Err(Obstacle::SequentialKeys),
    }
}

/// Returns the key that gets more than half of the requests, if there is one.
pub(super) fn dominant_key(requests: &RequestSamples) -> Option<Bytes> {
    let sorted = sorted(requests)?;
    let median = &sorted[sorted.len() / 2];
    (2 * run_of(sorted, median).len() > sorted.len()).then(|| median.clone())
}

/// Returns the samples in order, if there are enough.
fn sorted(requests: &RequestSamples) -> Option<&[Bytes]> {
    (requests.by_age().len() >= REQUEST_SAMPLES_MIN).then(|| requests.sorted())
}

/// Returns the positions of the samples that equal `key`.
fn run_of(sorted: &[Bytes], key: &Bytes) -> Range<usize> {
    sorted.partition_point(|it| it < key)..sorted.partition_point(|it| it <= key)
}

/// Returns true if each side of `cut` got a similar number of the older and of the newer requests.
fn is_steady(requests: &VecDeque<Bytes>, cut: &Bytes) -> bool {
    let half = requests.len() / 2;
    let below = |skipped: usize| {
        let keys = requests.iter().skip(skipped).take(half);
        keys.filter(|key| *key < cut).count()
    };
    let (older, newer) = (below(0), below(half));
    let is_similar = |a: usize, b: usize| 3 * a.min(b) >= a.max(b);
    is_similar(older, newer) && is_similar(half - older, half - newer)
}

/// The samples of one shard; never empty.
struct Samples<'a> {
    sorted: &'a [Bytes],
    range: &'a KeyRange,
    groups: &'a KeepTogether,
}

impl Samples<'_> {
    /// Returns the cut for which the number of smaller samples is closest to one of `targets`. It
    /// divides no group, and leaves at least `side_min` samples on each side.
    fn nearest_cut(&self, targets: &[usize], side_min: usize) -> Option<Bytes> {
        let (sorted, len) = (self.sorted, self.sorted.len());
        let options = targets.iter().flat_map(|target| {
            let run = run_of(sorted, &sorted[(*target).min(len - 1)]);
            let gaps = [run.start, run.end].into_iter();
            let gaps = gaps.filter(|at| (1..len).contains(at));
            gaps.flat_map(|at| self.outside_groups(separator(&sorted[at - 1], &sorted[at])))
                .map(move |cut| (sorted.partition_point(|it| *it < cut), *target, cut))
        });
        let valid = options.filter(|(below, _, cut)| {
            (*below).min(len - below) >= side_min
                && *cut > self.range.start
                && self.range.contains(cut)
                && self.groups.group_of(cut).is_none()
        });
        let best = valid.min_by_key(|(below, target, _)| below.abs_diff(*target));
        best.map(|(_, _, cut)| cut)
    }

    /// Returns `cut`, or the bounds of the group that it would divide.
    fn outside_groups(&self, cut: Bytes) -> Vec<Bytes> {
        match self.groups.group_of(&cut) {
            Some(group) => [group.start].into_iter().chain(group.end).collect(),
            None => vec![cut],
        }
    }

    /// Returns the key or the group in the middle of samples that have no cut.
    fn obstacle(&self) -> Obstacle {
        let median = &self.sorted[self.sorted.len() / 2];
        let is_dominant = 2 * run_of(self.sorted, median).len() > self.sorted.len();
        match self.groups.group_of(median) {
            Some(group) if !is_dominant => Obstacle::KeepTogether(group.start),
            _ => Obstacle::SingleKey(median.clone()),
        }
    }
}

/// Returns a short prefix of `upper` that is greater than `lower`.
fn separator(lower: &Bytes, upper: &Bytes) -> Bytes {
    let common = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
    let mut len = upper.len().min(common + 1 + EXTRA_KEY_BYTES);
    // Text stays valid UTF-8.
    if let Ok(text) = std::str::from_utf8(upper) {
        len = text.ceil_char_boundary(len);
    }
    upper.slice(..len)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(keys: impl Iterator<Item = String>, share: f64) -> Result<Bytes, Obstacle> {
        let requests = keys.map(Bytes::from).collect();
        by_requests(&requests, share, &KeyRange::all(), &KeepTogether::default())
    }

    /// Returns the numbers below 1,000 in a scattered order.
    fn scattered() -> impl Iterator<Item = u32> {
        (0..1_000).map(|no| no * 617 % 1_000)
    }

    #[test]
    fn a_cut_leaves_the_share_above_it_and_omits_the_end_of_the_key() {
        let keys = || scattered().map(|no| format!("user/{no:03}/secret"));
        assert_eq!(cut(keys(), 0.5), Ok("user/500".into()));
        assert_eq!(cut(keys(), 0.25), Ok("user/750/".into()));
        assert_eq!(cut(keys().take(100), 0.5), Err(Obstacle::NoSamples));
        assert_eq!(separator(&"a".into(), &"bcéd".into()), "bcé");
    }

    #[test]
    fn the_keys_next_to_a_hot_key_are_split_off_only_while_they_matter() {
        let keys = |cold: u32| {
            scattered().map(move |no| match no < cold {
                true => format!("a{no:03}"),
                false => "counter".to_owned(),
            })
        };
        assert_eq!(cut(keys(300), 0.5), Ok("cou".into()));
        let single = Obstacle::SingleKey("counter".into());
        assert_eq!(cut(keys(50), 0.5), Err(single));
    }

    #[test]
    fn ascending_keys_have_no_cut() {
        for share in [0.1, 0.3, 0.5] {
            let keys = (0..1_000).map(|no| format!("log/{no:06}"));
            assert_eq!(cut(keys, share), Err(Obstacle::SequentialKeys));
        }
    }
}
