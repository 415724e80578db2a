//! Removing many elements from the ends of a list or a stream.

use crate::collection::{Collection, Direction, Section, Span};
use crate::limits::UNIT_OPS_MAX;

/// A number of removals that leaves room in a batch for long keys and for other commands.
pub(super) const REMOVALS_MAX: u64 = UNIT_OPS_MAX as u64 / 3;

/// Returns true if the kept elements should be copied to a new generation. A copy needs space, so a
/// trim that fits a batch removes elements one by one, which also works on a full disk.
pub(super) const fn should_copy(removed: u64, kept: u64) -> bool {
    removed > UNIT_OPS_MAX as u64 && removed > kept
}

/// Empties a collection except for the sections `kept`, without reading any others.
pub(super) fn clear_except(collection: &mut Collection<'_, '_>, kept: &[Section]) {
    let read = |section: &Section| {
        collection.range(*section, &Span::all(), Direction::Forward, 0, u64::MAX)
    };
    let contents: Vec<_> = kept.iter().map(read).collect();
    collection.clear();
    for (section, elements) in kept.iter().zip(contents) {
        for element in elements {
            collection.insert_new(*section, element.name, element.value);
        }
    }
}
