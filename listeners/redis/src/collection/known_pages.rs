//! The rows of pages that a [view](super::View) has.
//!
//! Scattered writes touch other leaves each time, but the same inner pages. A view therefore keeps
//! the two apart, and a flood of leaves does not displace the pages above them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::ELEMENT_OVERHEAD_BYTES;
use super::draft::Part;
use super::page::PageRow;

/// The leaves and the inner pages of a shared view. The latter cover about two million elements.
const SHARED_BYTES_MAX: [usize; 2] = [512 << 10, 1 << 20];

/// Returns the memory of a row, which has no value if it does not exist.
pub(super) fn row_bytes(value: Option<&Bytes>) -> usize {
    ELEMENT_OVERHEAD_BYTES + value.map_or(0, Bytes::len)
}

#[derive(Clone, Debug, Default)]
struct Rows {
    values: BTreeMap<u64, Option<Bytes>>,
    bytes: usize,
}

impl Rows {
    fn insert(&mut self, number: u64, value: Option<Bytes>) {
        self.bytes += row_bytes(value.as_ref());
        if let Some(old) = self.values.insert(number, value) {
            self.bytes -= row_bytes(old.as_ref());
        }
    }

    fn remove(&mut self, number: u64) -> bool {
        let old = self.values.remove(&number);
        old.inspect(|old| self.bytes -= row_bytes(old.as_ref()))
            .is_some()
    }
}

/// The leaves, and the rows that are known to be inner pages.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownPages([Rows; 2]);

impl KnownPages {
    /// Returns the value of a row, or `None` if it has not been read.
    pub(super) fn get(&self, number: u64) -> Option<&Option<Bytes>> {
        self.0.iter().find_map(|rows| rows.values.get(&number))
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(|rows| rows.bytes).sum()
    }

    pub(super) fn learn(&mut self, row: PageRow, value: Option<Bytes>) {
        if self.get(row.number).is_none() {
            self.0[usize::from(row.is_inner)].insert(row.number, value);
        }
    }

    /// Applies the committed edits of the pages. A new page counts as a leaf until it is read.
    pub(super) fn apply(&mut self, part: &Part) {
        for (name, edit) in &part.edits {
            let name = name.first_chunk().expect("a page's name is a number");
            let number = u64::from_be_bytes(*name);
            let held = self.0.iter_mut().position(|rows| rows.remove(number));
            if edit.value.is_some() {
                self.0[held.unwrap_or(0)].insert(number, edit.value.clone());
            }
        }
    }

    /// Returns true if transactions may share the pages after `added` further bytes of each kind.
    pub(super) fn is_shareable(&self, added: [usize; 2]) -> bool {
        (0..2).all(|kind| self.0[kind].bytes + added[kind] <= SHARED_BYTES_MAX[kind])
    }

    /// Returns a copy of those kinds of pages that transactions may share.
    pub(super) fn shareable(&self) -> Self {
        Self([0, 1].map(|kind| match &self.0[kind] {
            rows if rows.bytes <= SHARED_BYTES_MAX[kind] => rows.clone(),
            _ => Rows::default(),
        }))
    }
}
