//! Scans of keys, which seek past the other rows of Redis collections.

use bytes::Bytes;
use catena_composite::Seal;
use catena_proto::limits::SHORT_SCAN_ROWS_MAX;
use catena_proto::range::{KeyRange, key_after};

use crate::{Client, Error, Scan, ScanRange, ScanRow};

/// The fewest rows that a scan reads after a seek. They cost less than the request itself.
const WINDOW_ROWS_MIN: u64 = 64;
/// The factor by which scans grow while they find keys.
const WINDOW_GROWTH: u64 = 8;

/// A scan in which a collection is only its header.
#[derive(Debug)]
pub struct Walk {
    client: Client,
    /// The rows that have been neither read nor skipped, and the limit on their keys.
    rest: ScanRange,
    /// The open scan, and the rows that remain of its limit.
    scan: Option<(Scan, u64)>,
    /// The limit of the next scan.
    window_rows: u64,
}

/// The result of one read of a [`Walk`].
#[derive(Debug)]
pub struct WalkPage {
    /// The keys, of which there may be none.
    pub keys: Vec<ScanRow>,
    /// The number of other rows that were read with them.
    pub skipped: usize,
    /// The last row that was read, of either kind.
    pub last: Bytes,
}

impl Walk {
    /// Creates a walk that leaves the values empty, and starts with a short scan.
    #[must_use]
    pub fn keys(client: &Client, range: KeyRange) -> Self {
        Self::new(client, range, false)
    }

    /// Creates a walk that starts with a short scan.
    #[must_use]
    pub fn new(client: &Client, range: KeyRange, has_values: bool) -> Self {
        let mut range = ScanRange::between(range.start, range.end);
        range.keys_only = !has_values;
        Self {
            window_rows: SHORT_SCAN_ROWS_MAX,
            ..Self::of_scan(client, range)
        }
    }

    /// Creates a walk that is one scan of `range`, until that meets a collection.
    #[must_use]
    pub fn of_scan(client: &Client, range: ScanRange) -> Self {
        Self {
            client: client.clone(),
            rest: range,
            scan: None,
            window_rows: u64::MAX,
        }
    }

    /// Returns the next keys, of which there may be none, or `None` at the end.
    ///
    /// # Errors
    /// Those of a scan. Calling again continues the walk.
    pub async fn next_keys(&mut self) -> Result<Option<Vec<ScanRow>>, Error> {
        Ok(self.next_page(u64::MAX).await?.map(|page| page.keys))
    }

    /// Returns the next page. If that takes a new scan, the scan reads at most `rows_max` rows.
    ///
    /// # Errors
    /// As [`Self::next_keys`].
    pub async fn next_page(&mut self, rows_max: u64) -> Result<Option<WalkPage>, Error> {
        let rest = &mut self.rest;
        if rest.limit == Some(0) {
            return Ok(None);
        }
        let (scan, rows_left) = self.scan.get_or_insert_with(|| {
            let rows = rest.limit.unwrap_or(u64::MAX);
            let rows = rows.min(self.window_rows).min(rows_max);
            let mut range = rest.clone();
            range.limit = (rows < u64::MAX).then_some(rows);
            (self.client.scan(range), rows)
        });
        let mut keys = Box::pin(scan.next_page()).await?.unwrap_or_default();
        let Some(last) = keys.last().map(|row| row.key.clone()) else {
            (rest.limit, self.scan) = (Some(0), None);
            return Ok(None);
        };
        let (seal, read) = (Seal::new(self.client.cluster().to_bytes()), keys.len());
        keys.retain(|row| !seal.is_swept(&row.key));
        *rows_left -= read as u64;
        rest.limit = rest.limit.map(|limit| limit - keys.len() as u64);
        let element = seal.element(&last).filter(|_| seal.is_swept(&last));
        if element.is_some() || *rows_left == 0 {
            if rest.reverse {
                rest.end = Some(last.slice_ref(element.map_or(&last[..], |row| row.prefix)));
            } else {
                rest.start = element.map_or_else(|| key_after(&last), |row| row.generation_end());
            }
            self.window_rows = match element {
                Some(_) => WINDOW_ROWS_MIN.max(keys.len() as u64 * WINDOW_GROWTH),
                None => self.window_rows.saturating_mul(WINDOW_GROWTH),
            };
            self.scan = None;
        }
        let skipped = read - keys.len();
        Ok(Some(WalkPage {
            keys,
            skipped,
            last,
        }))
    }
}
