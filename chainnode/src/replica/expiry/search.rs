//! Requests to search the expiry index, and their results.

use std::ops::Range;

use bytes::Bytes;
use catena_proto::ids::{Epoch, LogTime, Seq};

/// A position in a shard's expiry index, which is ordered by deadline and then by key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExpiryPosition {
    /// The deadline.
    pub expires: LogTime,
    /// The row's key.
    pub key: Bytes,
}

impl ExpiryPosition {
    /// Returns the position before all keys with this deadline.
    #[must_use]
    pub const fn first_at(expires: LogTime) -> Self {
        let key = Bytes::new();
        Self { expires, key }
    }
}

/// One bounded step through a part of the expiry index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpirySearch {
    /// The part of the index to search.
    pub span: Range<ExpiryPosition>,
    /// True to start at the span's end.
    pub newest_first: bool,
    /// Maximum number of live keys to return. The search stops before the next one.
    pub keys_max: usize,
}

/// The result of an [`ExpirySearch`], read from one snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpirySearchResult {
    /// The shard's applied position in the snapshot that was searched.
    pub as_of: Seq,
    /// Key, version and deadline of each live row, the earliest first.
    pub keys: Vec<(Bytes, Seq, LogTime)>,
    /// The part of the span that was not searched.
    pub rest: Option<Range<ExpiryPosition>>,
    /// A lower bound of the deadlines after the span; `None` if there are none.
    pub next: Option<LogTime>,
    /// Entries that the search removed from the index: stale ones, and those handed over.
    pub removed: usize,
}

/// A head's request for expired keys. A head has at most one in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiryRequest {
    /// The head's epoch.
    pub epoch: Epoch,
    /// The head's log time. No key with a later deadline is found.
    pub until: LogTime,
    /// See [`ExpirySearch::span`].
    pub span: Range<ExpiryPosition>,
    /// See [`ExpirySearch::newest_first`].
    pub newest_first: bool,
    /// See [`ExpirySearch::keys_max`].
    pub keys_max: usize,
}

impl ExpiryRequest {
    /// Returns the search for the engine to run.
    #[must_use]
    pub fn search(&self) -> ExpirySearch {
        let end = ExpiryPosition::first_at(self.until.plus_ms(1));
        ExpirySearch {
            span: self.span.start.clone()..end.min(self.span.end.clone()),
            newest_first: self.newest_first,
            keys_max: self.keys_max,
        }
    }

    /// Builds the response from the engine's result, which is `None` if the engine failed.
    #[must_use]
    pub fn response(&self, found: Option<ExpirySearchResult>) -> ExpiryResponse {
        let failed = found.is_none();
        let found = found.unwrap_or_default();
        ExpiryResponse {
            epoch: self.epoch,
            failed,
            as_of: found.as_of,
            keys: found.keys,
            rest: found.rest.map(Box::new),
            next: found.next,
        }
    }
}

/// The response to an [`ExpiryRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiryResponse {
    /// The epoch of the request.
    pub epoch: Epoch,
    /// True if the search failed in the engine. The remaining fields are then empty.
    pub failed: bool,
    /// See [`ExpirySearchResult::as_of`].
    pub as_of: Seq,
    /// See [`ExpirySearchResult::keys`].
    pub keys: Vec<(Bytes, Seq, LogTime)>,
    /// See [`ExpirySearchResult::rest`].
    pub rest: Option<Box<Range<ExpiryPosition>>>,
    /// See [`ExpirySearchResult::next`].
    pub next: Option<LogTime>,
}
