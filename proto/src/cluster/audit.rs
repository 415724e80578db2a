//! Range deletes and restores as nodes record them: their text, and the ones that a bounded list
//! keeps. Nodes, masters, backups and the command line share it.

use crate::range::{KeyRange, printable};
use crate::wire::{OperationKind, RecordedOperation};

/// The action of a range delete in the event log.
pub const DELETE_RANGE: &str = "delete-range";
/// The action of a restore of keys in the event log. `restore` is that of the masters.
pub const RESTORE_KEYS: &str = "restore-keys";
/// The end of the description of an operation that has failed or still runs. `catena backup restore`
/// looks for this text in the events, so it must not change.
pub const UNFINISHED: &str = "; unfinished";
/// Maximum size of an operation's `source`, in bytes.
pub const SOURCE_BYTES_MAX: usize = 256;
/// The part of a range's bound that is recorded, in bytes.
const KEY_BYTES_MAX: usize = 64;

/// Describes a range of keys, such as `prefix user/`.
#[must_use]
pub fn describe_range(range: &KeyRange) -> String {
    let shown = |key: &[u8]| match key.split_at_checked(KEY_BYTES_MAX) {
        Some((start, [_, ..])) => printable(start) + "…",
        _ => printable(key),
    };
    if *range == KeyRange::all() {
        return "all keys".to_owned();
    }
    if *range == KeyRange::prefix(range.start.clone()) {
        return format!("prefix {}", shown(&range.start));
    }
    let end = range.end.as_deref().map_or_else(|| "end".into(), shown);
    format!("keys [{}, {end})", shown(&range.start))
}

/// Returns the action of an operation in the event log.
#[must_use]
pub fn action(operation: &RecordedOperation) -> &'static str {
    match operation.kind() {
        OperationKind::Restore => RESTORE_KEYS,
        OperationKind::DeleteRange | OperationKind::Unspecified => DELETE_RANGE,
    }
}

/// Describes the effect of an operation, such as `deleted 500 keys`.
#[must_use]
pub fn describe(operation: &RecordedOperation) -> String {
    let keys = match (operation.complete, operation.keys) {
        (true, 1) => "1 key".to_owned(),
        (true, keys) => format!("{keys} keys"),
        (false, keys) => format!("{keys} or more keys"),
    };
    let effect = match operation.kind() {
        OperationKind::Restore => format!("restored {keys} from {}", operation.source),
        OperationKind::DeleteRange | OperationKind::Unspecified => format!("deleted {keys}"),
    };
    if operation.complete {
        return effect;
    }
    effect + UNFINISHED
}

/// Shortens a list, oldest first, to `count_max` entries. It keeps the newest half and the largest
/// of the rest, so that an application's routine deletes do not push out a large mistake.
pub fn trim<T>(list: &mut Vec<T>, count_max: usize, keys: impl Fn(&T) -> u64) {
    while list.len() > count_max {
        let older = 0..list.len() - count_max / 2;
        let smallest = older.min_by_key(|at| keys(&list[*at]));
        list.remove(smallest.unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_large_operation_outlives_many_small_ones() {
        let mut list = vec![3, 9000, 2];
        for keys in 1..100 {
            list.push(keys);
            trim(&mut list, 4, |keys| *keys);
        }
        assert_eq!(list, [9000, 97, 98, 99]);
    }

    #[test]
    fn a_range_is_described_in_bounded_printable_text() {
        let between = |start: &str, end: &str| KeyRange {
            start: start.to_owned().into(),
            end: Some(end.to_owned().into()),
        };
        assert_eq!(describe_range(&KeyRange::all()), "all keys");
        assert_eq!(describe_range(&between("a/", "a0")), "prefix a/");
        assert_eq!(describe_range(&between("a\n", "m")), "keys [a\\n, m)");
        let long = KeyRange::prefix(Bytes::from(vec![1; 4096]));
        assert!(describe_range(&long).len() < 400);
    }
}
