//! Names that catena 0.2 exported and that have since been renamed.
//!
//! Each module here is re-exported by the module of the same name. New code must not use them.

/// The former name of [`crate::stats`].
pub mod figures {
    pub use crate::stats::{LATENCY_BUCKETS as LATENCY_STEPS, Latencies, RequestStats as Figures};
}

pub(crate) mod call {
    pub use crate::call::{
        CallResponse as Answer, GetResponse as GetAnswer, WriteResponse as WriteAnswer,
    };
}

pub(crate) mod conversion_config {
    pub use crate::conversion::config::protocol_range as speaks;
}

pub(crate) mod conversion_frames {
    pub use crate::conversion::frames::{
        CallBodyRef as Ask, FrameItem as Part, Responses as Answers, put_response as put_answer,
    };
}

pub(crate) mod conversion_pipe {
    pub use crate::conversion::pipe::parse_response as answer;
}

pub(crate) mod level {
    pub use crate::level::{IncompatibleProtocol as Foreign, ProtocolRange as Speaks};
}

pub(crate) mod limits {
    pub use crate::limits::{
        EXPIRY_BATCH_KEYS_MAX as EXPIRED_AT_ONCE_MAX, LOG_CACHE_BYTES_MAX as KEPT_BYTES_MAX,
        LOG_CACHE_BYTES_PER_NODE_MAX as KEPT_BYTES_PER_NODE_MAX,
        LOG_TIME_TICK_MS as LOG_TIME_REST_MS, PIPE_RESPONSES_BYTES_MAX as PIPE_ANSWERS_BYTES_MAX,
        PREV_VALUES_BYTES_MAX as EARLIER_BYTES_MAX, RESTORE_FENCE_DURATION as TESTIMONY,
        RETRY_INTERVAL as RETRY_EVERY, SNAPSHOT_SCANS_PER_NODE_MAX as MOMENTS_PER_NODE_MAX,
        WATCH_OUT_OF_DATE_MAX as WATCH_BLIND_MAX, WATCH_PROGRESS_INTERVAL as WATCH_MARK_EVERY,
    };
}

pub(crate) mod record {
    pub use crate::record::AppendDelta as Longer;
}

pub(crate) mod repair {
    pub use crate::repair::{Comparison as Compared, ReplicaRef as CopyOf, RowDigest as Print};
}

pub(crate) mod report {
    pub use crate::report::{PeerLatency as Pace, ReplicaRole as Standing};
}

#[cfg(feature = "testing")]
pub(crate) mod settings {
    pub use crate::settings::InjectedFaults as Harm;
}

pub(crate) mod watch {
    pub use crate::watch::KeyChange as KeyNow;
}

impl crate::config::ChainConfig {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `recovered_member`")]
    pub fn decreed(&self) -> Option<&crate::config::Member> {
        self.recovered_member()
    }
}

impl crate::level::ProtocolRange {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `of_this_build`")]
    pub fn as_program(version: &str) -> Self {
        Self::of_this_build(version)
    }
}

impl crate::record::AppendDelta {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `apply_to`")]
    pub fn after(&self, base: bytes::Bytes, version: crate::ids::Seq) -> Option<bytes::Bytes> {
        self.apply_to(base, version)
    }
}

impl crate::stats::Latencies {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `bucket`")]
    pub fn step(took: std::time::Duration) -> usize {
        Self::bucket(took)
    }
}
