//! Eviction of Redis collections. Only a header is a candidate, and it stands for all its rows.

use bytes::Bytes;
use catena_composite::{ELEMENT_OVERHEAD_BYTES, Seal};
use catena_proto::batch::{Batch, Change, ChangeOp};
use catena_proto::config::{KeyRange, key_after};
use catena_proto::op::{Command, Row};

use super::candidate::{Candidate, local_command};
use crate::replica::ReadPage;

/// Removes the element rows from a page of `range`. If it ends among them, it resumes after them.
pub(crate) fn skip_elements(seal: Seal, range: &KeyRange, page: &mut ReadPage) {
    page.rows.retain(|(key, _)| seal.element(key).is_none());
    if let Some(element) = page.resume.as_ref().and_then(|last| seal.element(last)) {
        let end = element.generation_end();
        page.resume = range.contains(&key_after(&end)).then_some(end);
    }
}

/// Returns the size of a row, together with the element rows that it names.
pub(crate) fn entire_bytes(seal: Seal, key: &[u8], row: &Row) -> u64 {
    let header = seal.open(key, &row.value);
    let elements = header
        .and_then(|header| header.extent())
        .map_or(0, |extent| {
            let prefix_bytes = (key.len() + ELEMENT_OVERHEAD_BYTES) as u64;
            extent
                .rows
                .saturating_mul(prefix_bytes)
                .saturating_add(extent.bytes)
        });
    elements.saturating_add((key.len() + row.value.len()) as u64)
}

/// Adds the element rows that its `row` names to a candidate.
pub(crate) fn with_elements(seal: Seal, mut candidate: Candidate, row: &Row) -> Candidate {
    let header = seal.open(&candidate.key, &row.value);
    if let Some(generation) = header.and_then(|header| header.generation) {
        candidate.bytes = entire_bytes(seal, &candidate.key, row);
        candidate.elements = Some(seal.element_prefix(&candidate.key, generation));
    }
    candidate
}

/// Returns the command that deletes element rows of evicted headers. It needs no condition, because
/// no header names their generation again.
pub(crate) fn element_deletion(rows: &[Bytes]) -> Command {
    let delete = |key: &Bytes| Change {
        key: key.clone(),
        op: ChangeOp::Delete,
    };
    local_command(Batch {
        changes: rows.iter().map(delete).collect(),
        ..Batch::default()
    })
}

#[cfg(test)]
mod tests {
    use catena_composite::{Extent, Generation};
    use catena_proto::ids::Seq;
    use catena_proto::quota::Policy;
    use catena_proto::time::Mono;

    use super::*;

    #[test]
    fn a_sample_has_the_header_with_the_size_of_its_elements_and_continues_after_them() {
        let (seal, key) = (Seal::default(), Bytes::from("resp/0/k"));
        let extent = Extent {
            rows: 10,
            bytes: 5000,
        };
        let row = Row {
            value: seal.header(&key, Some(Generation(1)), &extent.to_bytes()),
            version: Seq::ZERO,
            ttl: None,
        };
        let prefix = seal.element_prefix(&key, Generation(1));
        let elements = KeyRange::prefix(prefix.clone());
        for (end, resume) in [(None, elements.end.clone()), (elements.end, None)] {
            let mut page = ReadPage {
                rows: vec![
                    (key.clone(), row.clone()),
                    (key_after(&prefix), row.clone()),
                ],
                resume: Some(key_after(&prefix)),
            };
            skip_elements(
                seal,
                &KeyRange {
                    start: key.clone(),
                    end,
                },
                &mut page,
            );
            assert_eq!((page.rows.len(), page.resume), (1, resume));
        }
        let alone = Candidate::of(&key, &row, Policy::Lru, Mono::ZERO).expect("a candidate");
        let complete = with_elements(seal, alone.clone(), &row);
        assert_eq!(
            complete.bytes - alone.bytes,
            5000 + 10 * prefix.len() as u64
        );
        assert_eq!(complete.elements, Some(prefix));
        assert_eq!(
            with_elements(Seal::new([1; 16]), alone.clone(), &row),
            alone
        );
    }
}
