//! The comparisons of a transaction.

use std::cmp::Ordering;

use crate::index::Record;
use crate::wire::Compare;
use crate::wire::compare::{CompareResult, CompareTarget, TargetUnion};

pub(super) fn needs_value(compare: &Compare) -> bool {
    compare.target == CompareTarget::Value as i32
}

/// Evaluates a comparison on a range without keys.
pub(super) fn holds_without_keys(compare: &Compare) -> bool {
    // As in etcd, the numbers of a missing key are zero, but no comparison of its value holds.
    !needs_value(compare) && holds(compare, &Record::default(), &[])
}

/// Evaluates a comparison on one key. An operand of another kind than the target counts as zero.
pub(super) fn holds(compare: &Compare, record: &Record, value: &[u8]) -> bool {
    use {CompareTarget as Target, TargetUnion as Operand};
    let order = match (Target::try_from(compare.target), &compare.target_union) {
        (Ok(Target::Version), Some(Operand::Version(to))) => record.version.cmp(to),
        (Ok(Target::Version), _) => record.version.cmp(&0),
        (Ok(Target::Create), Some(Operand::CreateRevision(to))) => record.created.cmp(to),
        (Ok(Target::Create), _) => record.created.cmp(&0),
        (Ok(Target::Mod), Some(Operand::ModRevision(to))) => record.modified.cmp(to),
        (Ok(Target::Mod), _) => record.modified.cmp(&0),
        (Ok(Target::Lease), Some(Operand::Lease(to))) => record.lease.cmp(to),
        (Ok(Target::Lease), _) => record.lease.cmp(&0),
        (Ok(Target::Value), Some(Operand::Value(to))) => value.cmp(to),
        (Ok(Target::Value), _) => value.cmp(&[]),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
