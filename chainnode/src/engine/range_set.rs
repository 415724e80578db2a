//! A set of keys that consists of ranges.

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};

/// Returns the range that contains only `key`.
pub(crate) fn single_key(key: &Bytes) -> KeyRange {
    KeyRange {
        start: key.clone(),
        end: Some(key_after(key)),
    }
}

/// Returns true if `part` has keys, and `range` has all of them.
pub(crate) fn includes(range: &KeyRange, part: &KeyRange) -> bool {
    range.overlap(part).as_ref() == Some(part)
}

/// Returns the part of `range` after `covered`, if there is one.
pub(crate) fn rest_after(range: &KeyRange, covered: &KeyRange) -> Option<KeyRange> {
    let start = covered.end.clone()?;
    range.overlap(&KeyRange { start, end: None })
}

/// Ranges in key order. None is empty, and none overlaps or touches another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeSet(Vec<KeyRange>);

impl RangeSet {
    pub(crate) fn ranges(&self) -> &[KeyRange] {
        &self.0
    }

    /// Returns the position of the first range that ends after `key`.
    fn position(&self, key: &[u8]) -> usize {
        self.0
            .partition_point(|own| own.end.as_deref().is_some_and(|end| end <= key))
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.0
            .get(self.position(key))
            .is_some_and(|own| own.contains(key))
    }

    /// Iterates over the parts of the set that lie in `range`.
    pub(super) fn within(&self, range: &KeyRange) -> impl Iterator<Item = KeyRange> {
        let rest = &self.0[self.position(&range.start)..];
        rest.iter().map_while(move |own| own.overlap(range))
    }

    pub(super) fn insert(&mut self, mut range: KeyRange) {
        if range.is_empty() {
            return;
        }
        self.remove(&range);
        let at = self.position(&range.start);
        if self
            .0
            .get(at)
            .is_some_and(|next| Some(&next.start) == range.end.as_ref())
        {
            range.end = self.0.remove(at).end;
        }
        match self.0[..at].last_mut() {
            Some(previous) if previous.end.as_ref() == Some(&range.start) => {
                previous.end = range.end;
            }
            _ => self.0.insert(at, range),
        }
    }

    pub(crate) fn remove(&mut self, range: &KeyRange) {
        let first = self.position(&range.start);
        let positions = first..first + self.within(range).count();
        let old = &self.0[positions.clone()];
        let before = old.first().map(|own| KeyRange {
            start: own.start.clone(),
            end: Some(range.start.clone()),
        });
        let after = old
            .last()
            .zip(range.end.clone())
            .map(|(own, start)| KeyRange {
                start,
                end: own.end.clone(),
            });
        let kept = before.into_iter().chain(after);
        self.0
            .splice(positions, kept.filter(|part| !part.is_empty()));
    }
}

impl Extend<KeyRange> for RangeSet {
    fn extend<I: IntoIterator<Item = KeyRange>>(&mut self, ranges: I) {
        for range in ranges {
            self.insert(range);
        }
    }
}

impl FromIterator<KeyRange> for RangeSet {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(ranges: I) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::rng::Rng;

    use super::*;

    #[test]
    fn the_set_matches_a_list_of_its_keys() {
        let (mut rng, mut set, mut model) = (Rng::new(1), RangeSet::default(), [false; 12]);
        for _ in 0..5000 {
            let (start, end, is_added) = (rng.index(12), rng.index(13), rng.index(2) == 0);
            let range = KeyRange {
                start: vec![start as u8].into(),
                end: (end < 12).then(|| vec![end as u8].into()),
            };
            if is_added {
                set.insert(range);
            } else {
                set.remove(&range);
            }
            model[start..end.max(start)].fill(is_added);
            assert_eq!(
                std::array::from_fn::<_, 12, _>(|key| set.contains(&[key as u8])),
                model
            );
            let stretches = model.split(|is_in| !is_in).filter(|keys| !keys.is_empty());
            assert_eq!(set.ranges().len(), stretches.count());
        }
    }
}
