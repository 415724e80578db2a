//! Scans of Redis keys, which seek past the element rows of collections.

use bytes::Bytes;
use catena_client::internal::delete_listed;
use catena_client::{Client, Error, Scan, ScanRange, ScanRow};
use catena_proto::internal::SHORT_SCAN_ROWS_MAX;
use catena_proto::range::{KeyRange, key_after};
use futures::{StreamExt, stream};

use crate::generations::seal_of;

/// The fewest rows that a scan reads after a seek. They cost less than the request itself.
const WINDOW_ROWS_MIN: u64 = 64;
/// The factor by which scans grow while they find keys.
const WINDOW_GROWTH: u64 = 8;

/// An ascending scan of the strings and headers in a range.
#[derive(Debug)]
pub struct Walk {
    client: Client,
    /// The rows that have been neither read nor skipped, or `None` at the end.
    rest: Option<ScanRange>,
    /// The open scan, and the rows that remain of its limit.
    scan: Option<(Scan, u64)>,
    /// The limit of the next scan.
    window_rows: u64,
}

/// The result of one read of a [`Walk`].
#[derive(Debug)]
pub(crate) struct Page {
    /// The strings and headers, of which there may be none.
    pub(crate) keys: Vec<ScanRow>,
    /// The number of element rows that were read with them.
    pub(crate) skipped: usize,
    /// The last row that was read, of either kind.
    pub(crate) last: Bytes,
}

impl Walk {
    /// Creates a walk that leaves the values empty.
    #[must_use]
    pub fn keys(client: &Client, range: KeyRange) -> Self {
        Self::new(client, range, false)
    }

    pub(crate) fn new(client: &Client, range: KeyRange, has_values: bool) -> Self {
        let mut rest = ScanRange::between(range.start, range.end);
        rest.keys_only = !has_values;
        Self {
            client: client.clone(),
            rest: Some(rest),
            scan: None,
            window_rows: SHORT_SCAN_ROWS_MAX,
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
    pub(crate) async fn next_page(&mut self, rows_max: u64) -> Result<Option<Page>, Error> {
        let Some(rest) = &mut self.rest else {
            return Ok(None);
        };
        let (scan, rows_left) = self.scan.get_or_insert_with(|| {
            let limit = self.window_rows.min(rows_max);
            (self.client.scan(rest.clone().limited(limit)), limit)
        });
        let mut keys = Box::pin(scan.next_page()).await?.unwrap_or_default();
        let Some(last) = keys.last().map(|row| row.key.clone()) else {
            (self.rest, self.scan) = (None, None);
            return Ok(None);
        };
        let (seal, read) = (seal_of(&self.client), keys.len());
        keys.retain(|row| seal.element(&row.key).is_none());
        *rows_left -= read as u64;
        if let Some(element) = seal.element(&last) {
            (rest.start, self.scan) = (element.generation_end(), None);
            self.window_rows = WINDOW_ROWS_MIN.max(keys.len() as u64 * WINDOW_GROWTH);
        } else if *rows_left == 0 {
            (rest.start, self.scan) = (key_after(&last), None);
            self.window_rows = self.window_rows.saturating_mul(WINDOW_GROWTH);
        }
        let skipped = read - keys.len();
        Ok(Some(Page {
            keys,
            skipped,
            last,
        }))
    }
}

/// Deletes the strings and headers in `range`, as [`Client::delete_range_with_progress`] does with
/// all rows. Element rows are left to the sweeper, because they may belong to a header that was
/// written after the scan had passed its key.
///
/// # Errors
/// The error of the request that failed. The keys reported to `progress` stay deleted.
pub async fn delete_keys(
    client: &Client,
    range: KeyRange,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<u64, Error> {
    let pages = stream::try_unfold(Walk::keys(client, range.clone()), |mut walk| async move {
        Ok(walk.next_keys().await?.map(|keys| (keys, walk)))
    });
    Box::pin(delete_listed(client, range, pages.boxed(), progress)).await
}
