//! Conversion of damaged ranges, and of the rows that repair them.

use super::state_page::{row_in, row_out};
use super::transaction_record::span_in;
use super::{ParseError, counted};
use crate::config::KeyRange;
use crate::salvage::{DAMAGED_RANGES_MAX, Salvage};
use crate::{limits, wire};

impl From<KeyRange> for wire::KeySpan {
    fn from(range: KeyRange) -> Self {
        Self {
            start_key: range.start,
            end_key: range.end,
        }
    }
}

impl TryFrom<wire::KeySpan> for KeyRange {
    type Error = ParseError;

    fn try_from(from: wire::KeySpan) -> Result<Self, ParseError> {
        span_in(Some(from))
    }
}

pub(super) fn damaged_in(from: Vec<wire::KeySpan>) -> Result<Vec<KeyRange>, ParseError> {
    let spans = counted("damaged", from, DAMAGED_RANGES_MAX)?;
    spans.into_iter().map(KeyRange::try_from).collect()
}

impl From<Salvage> for wire::Salvage {
    fn from(salvage: Salvage) -> Self {
        Self {
            covered: Some(salvage.covered.into()),
            rows: salvage.rows.into_iter().map(row_out).collect(),
            damaged: salvage.damaged.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<wire::Salvage> for Salvage {
    type Error = ParseError;

    fn try_from(from: wire::Salvage) -> Result<Self, ParseError> {
        let rows = counted("rows", from.rows, limits::SCAN_PAGE_ROWS_MAX)?;
        Ok(Self {
            covered: span_in(from.covered)?,
            rows: rows.into_iter().map(row_in).collect::<Result<_, _>>()?,
            damaged: damaged_in(from.damaged)?,
        })
    }
}
