//! Samples of a range's rows, each with bounded work.
//!
//! Neighboring keys are often of the same age, so one page would be a poor sample. A sweep divides
//! the range into *sections* of about equal size, and a sample reads on in all of them. A *lap* ends
//! once every section has been read to its end.

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};

use crate::replica::{PageLimit, ReadPage};

/// The number of sections.
pub(crate) const SECTIONS: usize = 16;
/// The pages after which a sample ends, even if they held only deleted keys.
const PAGES_MAX: usize = 4 * SECTIONS;

/// One lap through a range.
#[derive(Clone, Debug)]
pub(crate) struct Sweep(Vec<Section>);

#[derive(Clone, Debug)]
struct Section {
    range: KeyRange,
    /// The key at which the next page starts.
    cursor: Bytes,
    has_reached_end: bool,
}

impl Sweep {
    /// Starts a lap through `range`, divided at the ascending keys `boundaries`.
    pub(crate) fn new<'a>(range: &KeyRange, boundaries: impl Iterator<Item = &'a Bytes>) -> Self {
        let mut starts = vec![&range.start];
        for key in boundaries.filter(|key| range.contains(key)) {
            starts.push(key);
        }
        starts.dedup();
        let ends = starts[1..].iter().map(|key| Some(Bytes::clone(key)));
        let bounds = starts.iter().zip(ends.chain([range.end.clone()]));
        let sections = bounds.map(|(&start, end)| Section {
            range: KeyRange {
                start: start.clone(),
                end,
            },
            cursor: start.clone(),
            has_reached_end: false,
        });
        Self(sections.collect())
    }

    /// Returns true if the samples have covered the entire range.
    pub(crate) fn is_finished(&self) -> bool {
        self.0.iter().all(|section| section.has_reached_end)
    }

    /// Takes a sample of about `size`, by calling `read_page` for the first pages of some ranges. No
    /// key is read twice, and a range that is smaller than `size` is read entirely.
    pub(crate) fn sample(
        &mut self,
        size: PageLimit,
        mut read_page: impl FnMut(&KeyRange, PageLimit) -> ReadPage,
    ) {
        let limit = PageLimit {
            rows: size.rows.div_ceil(SECTIONS),
            bytes: size.bytes.div_ceil(SECTIONS),
        };
        let mut unread = Vec::from_iter(self.0.iter().map(Section::ranges_to_read));
        let (mut rows, mut bytes, mut pages) = (0, 0, 0);
        while rows < size.rows
            && bytes < size.bytes
            && pages < PAGES_MAX
            && unread.iter().any(|ranges| !ranges.is_empty())
        {
            for (section, ranges) in self.0.iter_mut().zip(&mut unread) {
                let Some(mut range) = ranges.pop() else {
                    continue;
                };
                let page = read_page(&range, limit);
                let sizes = page
                    .rows
                    .iter()
                    .map(|(key, row)| key.len() + row.value.len());
                bytes += sizes.sum::<usize>();
                rows += page.rows.len();
                pages += 1;
                if let Some(last) = page.resume {
                    range.start = key_after(&last);
                    section.cursor = range.start.clone();
                    ranges.push(range);
                } else {
                    section.cursor = section.range.start.clone();
                    section.has_reached_end = true;
                }
            }
        }
    }
}

impl Section {
    /// Returns the keys before and from the cursor, to be read in the opposite order. A section starts
    /// over at its end, or the last samples of a lap could consist of hot keys only.
    fn ranges_to_read(&self) -> Vec<KeyRange> {
        let (mut before, mut after) = (self.range.clone(), self.range.clone());
        before.end = Some(self.cursor.clone());
        after.start = self.cursor.clone();
        if before.is_empty() {
            vec![after]
        } else {
            vec![before, after]
        }
    }
}
