//! The text of a finding for operators: what is the matter, and what they can do.
//!
//! It may quote a sampled key, which is user data. It goes only to callers who may read the status,
//! and never into an event, a log line or a metric.

use std::fmt;

use catena_proto::level::Level;
use catena_proto::load::SAMPLE_KEY_BYTES_MAX;
use catena_proto::range::printable;

use super::batch_marks::PROTECTED_DAYS;
use super::{Finding, Obstacle};
use crate::control::discrepancy::SplitReason;
use crate::state::{MasterState, SCALING};

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {} {}", self.shard, self.reason)?;
        let share = match self.reason {
            SplitReason::TooLarge { .. } => "most of its data is in",
            SplitReason::Hot { .. } => "most of its requests are for",
        };
        let percent = self.spanning_percent.unwrap_or_default();
        match &self.cut {
            Ok(_) if percent == 0 => Ok(()),
            Ok(_) => write!(
                f,
                "; after a split, about {percent} % of its requests would span shards"
            ),
            Err(Obstacle::SpanningBatches(_)) => write!(
                f,
                ": even at the best key, about {percent} % of its requests would span shards, which \
                 would cost more than a split gains"
            ),
            Err(Obstacle::SingleKey(key)) if key.len() >= SAMPLE_KEY_BYTES_MAX => {
                write!(f, ": {share} keys that start with `{}`", printable(key))
            }
            Err(Obstacle::SingleKey(key)) => write!(f, ": {share} the key `{}`", printable(key)),
            Err(Obstacle::KeepTogether(prefix)) => {
                let prefix = printable(prefix);
                write!(f, ": {share} the keep-together group `{prefix}`")
            }
            Err(Obstacle::SequentialKeys) => {
                f.write_str(": its requests move through the keys, so one half would get them all")
            }
            Err(Obstacle::Regression) => {
                f.write_str(": a recent split of its keys caused a regression, and was undone")
            }
            Err(Obstacle::NoSamples) => f.write_str(": its head has sent no keys to split it at"),
            Err(Obstacle::SingleShardBatches) => f.write_str(
                ": it serves batches of clients that cannot span shards, which a split could make \
                 fail",
            ),
        }
    }
}

impl Finding {
    /// Returns the action that an operator can take, or `None` if the controller will act.
    #[must_use]
    pub fn advice(&self, desired: &MasterState) -> Option<String> {
        let shard = self.shard;
        let manual = match (&self.cut, self.reason) {
            (Ok(key), SplitReason::Hot { .. }) if is_plain(key) => {
                format!("`catena chain split {shard} --at {}`", printable(key))
            }
            _ => format!("`catena chain split {shard}`"),
        };
        Some(match &self.cut {
            Ok(_) if desired.is_scaling() => return None,
            Ok(_) if desired.scaling().enabled => {
                format!("run `catena controller resume {SCALING}`, or {manual}")
            }
            Ok(_) if desired.config().is_some_and(|config| config.level >= Level::RELEASE_0_4) => {
                format!("turn on automatic splitting with `catena scaling enable`, or run {manual}")
            }
            Ok(_) => format!(
                "turn on automatic splitting with `catena scaling enable`, or run {manual}; a \
                 batch cannot span shards"
            ),
            Err(Obstacle::SingleKey(key)) if key.len() >= SAMPLE_KEY_BYTES_MAX => {
                format!("if these are several keys, run `catena chain split {shard} --at KEY`")
            }
            Err(Obstacle::SingleKey(_)) => {
                "a key cannot be split: spread its use over several keys".to_owned()
            }
            Err(Obstacle::KeepTogether(_)) => {
                "a group is never split automatically: declare smaller ones with `catena chain keep-together add PATTERN`".to_owned()
            }
            Err(Obstacle::SequentialKeys) => {
                "start the keys with something that varies, such as a hash".to_owned()
            }
            Err(Obstacle::SpanningBatches(_)) => {
                "give the keys of each batch a common prefix, and a shared key a copy under each prefix".to_owned()
            }
            Err(Obstacle::Regression) => format!(
                "the event `split-regression` has the measurements, and the wait before the next \
                 attempt; if the load has changed, run {manual}"
            ),
            Err(Obstacle::NoSamples) => format!("if this lasts, run {manual}"),
            Err(Obstacle::SingleShardBatches) => format!(
                "upgrade those clients, set `across_shards` in their gRPC batches, or declare their \
                 keys with `catena chain keep-together add PATTERN`; the shard is split \
                 {PROTECTED_DAYS} days after the last such batch, or now with {manual}"
            ),
        })
    }
}

/// Returns true if `key` can be pasted into a shell as it is.
fn is_plain(key: &[u8]) -> bool {
    let is_safe = |byte: &u8| byte.is_ascii_alphanumeric() || b"/:._-".contains(byte);
    key.iter().all(is_safe) && !key.starts_with(b"-")
}
