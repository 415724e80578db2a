//! Deprecated names that catena 0.2 exported. Each forwards to its replacement.
//!
//! New code must not use them.
//!
//! Enums and tuple structs are re-exports, which cannot be deprecated, because a type alias would
//! break `use Enum::*` and constructors.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::op::RequestId;

use crate::plan::routes::{Route, RouteTable};
use crate::plan::session::SessionPlan;
use crate::plan::watch::Cursor;
use crate::{
    Batch, Cause, Client, Error, Expect, NodeId, ScanRange, Seq, Swap, Watch, WatchEvent, Written,
};

pub(crate) mod root {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `BatchResponse`")]
    pub type BatchAnswer = crate::BatchResponse;

    #[doc(hidden)]
    pub use crate::BatchOutcome as BatchDone;

    #[doc(hidden)]
    pub use crate::KeyChange as KeyNow;

    #[doc(hidden)]
    pub use crate::ProcessStatus as Told;
}

pub(crate) mod retry {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `RetryContext`")]
    pub type Moment = crate::plan::retry::RetryContext;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `Attempts`")]
    pub type Tries = crate::plan::retry::Attempts;

    #[doc(hidden)]
    pub use crate::plan::retry::AttemptError as Trouble;
}

pub(crate) mod session {
    #[doc(hidden)]
    pub use crate::plan::session::NoRequestId as NoName;
}

pub(crate) mod watch {
    #[doc(hidden)]
    pub use crate::plan::watch::ClusterTag as TokenOf;
}

impl Batch {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `put_with_ttl`")]
    #[must_use]
    pub fn put_for(self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) -> Self {
        self.put_with_ttl(key, value, ttl)
    }
}

impl Cause {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_transient`")]
    pub const fn is_passing(&self) -> bool {
        self.is_transient()
    }
}

impl Client {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `put_with_ttl`")]
    pub async fn put_for(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Written, Error> {
        self.put_with_ttl(key, value, ttl).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `compare_and_swap_with_ttl`")]
    pub async fn compare_and_swap_for(
        &self,
        key: impl Into<Bytes>,
        expect: Expect,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Swap, Error> {
        self.compare_and_swap_with_ttl(key, expect, value, ttl)
            .await
    }
}

impl ScanRange {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `after`")]
    #[must_use]
    pub fn behind(self, key: &[u8]) -> Self {
        self.after(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `snapshot`")]
    #[must_use]
    pub fn one_moment(self) -> Self {
        self.snapshot()
    }
}

impl Watch {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `token_after`")]
    pub fn token_behind(&self, last: &WatchEvent) -> String {
        self.token_after(last)
    }
}

impl RouteTable {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `route_for`")]
    pub fn of_key(&self, key: &[u8]) -> Option<&Route> {
        self.route_for(key)
    }
}

impl SessionPlan {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `release`")]
    pub fn give_back(&mut self, request: RequestId) {
        self.release(request);
    }
}

impl Cursor {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_candidate`")]
    pub fn may_ask(&self, member: NodeId) -> bool {
        self.is_candidate(member)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `mark_compacted`")]
    pub fn gone_at(
        &mut self,
        member: NodeId,
        oldest: Seq,
        members: impl IntoIterator<Item = NodeId>,
    ) -> Option<Seq> {
        self.mark_compacted(member, oldest, members)
    }
}

// Catena 0.2 had these automatically. The connector that hides them now only caches credentials,
// which a panic cannot leave half changed.
impl std::panic::UnwindSafe for crate::Masters {}
impl std::panic::RefUnwindSafe for crate::Masters {}
