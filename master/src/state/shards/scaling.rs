//! The policy of automatic splits and merges: its switches and its thresholds.
//!
//! The switch is separate from the controller's pause. A split can make an older client's batch
//! fail, so neither an upgrade nor `catena controller resume` may turn splitting on.

use std::ops::RangeInclusive;

use catena_proto::level::Level;
use catena_proto::split_policy::{HOT_REQUESTS_PER_S_DEFAULT, is_hot_by_capacity};
use serde::{Deserialize, Serialize};

use crate::state::MasterState;
use crate::state::command::{Applied, Command, Refused};

/// The name under which the scaling controller is paused.
pub const SCALING: &str = "scaling";

/// The value of [`ScalingPolicy::shard_bytes_max`] that lets the size follow the nodes' data. It is
/// no valid size, so no operator has chosen it as one. Needs level 7.
pub const SHARD_BYTES_AUTO: u64 = 0;
/// The bounds of the automatic size. At 32 MiB/s, their state transfers take 2 and 17 minutes.
const AUTO_SHARD_BYTES: RangeInclusive<u64> = 4 << 30..=32 << 30;

/// The valid shard sizes. The engine cannot estimate the size of much smaller ranges.
const SHARD_BYTES: RangeInclusive<u64> = 64 << 10..=1 << 50;
/// The valid request rates. The highest one turns splits for load off.
const HOT_REQUESTS_PER_S: RangeInclusive<u64> = 1..=1_000_000_000;
/// The valid excess loads. Placement tolerates differences of 10 %, so it would not move the part
/// that a smaller excess splits off.
const HOT_EXCESS_PERCENT: RangeInclusive<u64> = 10..=10_000;

/// The switch and the thresholds of automatic splitting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingPolicy {
    /// True if the scaling controller splits shards.
    pub enabled: bool,
    /// The size above which a shard is too large, or [`SHARD_BYTES_AUTO`].
    pub shard_bytes_max: u64,
    /// The reads and writes per second below which a shard is never hot.
    pub hot_requests_per_s: u64,
    /// The amount by which the load of a hot shard's busiest member exceeds that of the average
    /// node.
    pub hot_excess_percent: u64,
    /// True if an operator has set `hot_requests_per_s` to its default value. Needs level 5.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default_rate_chosen: bool,
    /// True if the controller also merges small and idle shards. Needs level 5.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub merges: bool,
}

impl Default for ScalingPolicy {
    fn default() -> Self {
        Self {
            enabled: false,
            // A stored state omits this policy, so it stays that of the releases before 0.7.
            shard_bytes_max: 4 << 30,
            // A saturated node serves no more than it can, so a high floor would keep small
            // machines from ever growing. The members' utilization decides.
            hot_requests_per_s: HOT_REQUESTS_PER_S_DEFAULT,
            is_default_rate_chosen: false,
            // Low enough for a seventh node to get work, which leaves the others 17 % above average.
            hot_excess_percent: 15,
            merges: false,
        }
    }
}

impl ScalingPolicy {
    /// Returns true if a shard is hot only while a member is near its capacity.
    #[must_use]
    pub const fn is_hot_by_capacity(&self) -> bool {
        is_hot_by_capacity(self.hot_requests_per_s, self.is_default_rate_chosen)
    }

    /// Returns the bounds of the size above which a shard is too large.
    pub(crate) const fn shard_bytes_bounds(&self) -> RangeInclusive<u64> {
        match self.shard_bytes_max {
            SHARD_BYTES_AUTO => AUTO_SHARD_BYTES,
            fixed => fixed..=fixed,
        }
    }

    pub(in crate::state) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A change of the [`ScalingPolicy`]. `None` keeps a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingChange {
    /// See [`ScalingPolicy::enabled`].
    pub enabled: Option<bool>,
    /// See [`ScalingPolicy::shard_bytes_max`].
    pub shard_bytes_max: Option<u64>,
    /// See [`ScalingPolicy::hot_requests_per_s`].
    pub hot_requests_per_s: Option<u64>,
    /// See [`ScalingPolicy::hot_excess_percent`].
    pub hot_excess_percent: Option<u64>,
    /// True if `hot_requests_per_s` restores the default, and is not an operator's choice.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hot_by_capacity: bool,
    /// See [`ScalingPolicy::merges`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merges: Option<bool>,
}

impl MasterState {
    /// Returns the policy of automatic splitting.
    #[must_use]
    pub const fn scaling(&self) -> &ScalingPolicy {
        &self.scaling
    }

    /// Returns true if automatic splitting is on and its controller is not paused.
    #[must_use]
    pub fn is_scaling(&self) -> bool {
        self.scaling.enabled && !self.is_paused(SCALING)
    }

    /// Checks that every master knows the scaling controller.
    ///
    /// # Errors
    /// The cluster's level is too low.
    pub fn check_scaling_level(&self) -> Result<(), Refused> {
        let level = self.config().map(|config| config.level).unwrap_or_default();
        if level >= Level::RELEASE_0_3 {
            return Ok(());
        }
        Err(Refused::Invalid(format!(
            "the scaling controller needs level {}, but the cluster is at level {level}: upgrade \
             and start every master and node, and resume the `rollout` controller if it is paused",
            Level::RELEASE_0_3
        )))
    }

    pub(in crate::state) fn set_scaling(
        &mut self,
        command: &Command,
        change: &ScalingChange,
    ) -> Result<Applied, Refused> {
        self.check_scaling_level()?;
        if change.merges.is_some() {
            self.check_automatic_merges_level()?;
        }
        let held = self.scaling;
        // Older masters must reach the same state, and cannot distinguish this rate from the
        // default.
        let may_choose = self.created_config().level >= Level::RELEASE_0_5;
        let chooses_default =
            |rate| rate == HOT_REQUESTS_PER_S_DEFAULT && may_choose && !change.hot_by_capacity;
        let next = ScalingPolicy {
            enabled: change.enabled.unwrap_or(held.enabled),
            shard_bytes_max: change.shard_bytes_max.unwrap_or(held.shard_bytes_max),
            hot_requests_per_s: change.hot_requests_per_s.unwrap_or(held.hot_requests_per_s),
            hot_excess_percent: change.hot_excess_percent.unwrap_or(held.hot_excess_percent),
            is_default_rate_chosen: change
                .hot_requests_per_s
                .map_or(held.is_default_rate_chosen, chooses_default),
            merges: change.merges.unwrap_or(held.merges),
        };
        let (bytes, requests, excess) = (
            next.shard_bytes_max,
            next.hot_requests_per_s,
            next.hot_excess_percent,
        );
        let size = if bytes == SHARD_BYTES_AUTO {
            if bytes != held.shard_bytes_max && self.created_config().level < Level::RELEASE_0_7 {
                let why = "an automatic shard size needs protocol level 7: finish the upgrade";
                return Err(Refused::Invalid(why.to_owned()));
            }
            "automatic".to_owned()
        } else {
            check("largest shard size", bytes, &SHARD_BYTES, "bytes")?;
            format!("{bytes} bytes")
        };
        check("hot request rate", requests, &HOT_REQUESTS_PER_S, "per s")?;
        check("hot excess", excess, &HOT_EXCESS_PERCENT, "%")?;
        let action = match (held.enabled, next.enabled) {
            _ if next == held => return Ok(Applied::Kept),
            (false, true) => "enable",
            (true, false) => "disable",
            _ => "set-thresholds",
        };
        self.scaling = next;
        let applied = self.publish_split_policy();
        let merges = match (held.merges, next.merges) {
            (_, true) => "; merges on",
            (true, false) => "; merges off",
            // The text is replicated state, so without merges it must equal that of older masters.
            (false, false) => "",
        };
        let annotated = command.with_cause(&format!(
            "{} (largest shard {size}; hot from {requests} requests/s and {excess} % above \
             average{merges})",
            command.cause
        ));
        self.log(&annotated, action, SCALING);
        Ok(applied)
    }
}

fn check(name: &str, value: u64, valid: &RangeInclusive<u64>, unit: &str) -> Result<(), Refused> {
    if valid.contains(&value) {
        return Ok(());
    }
    Err(Refused::Invalid(format!(
        "invalid {name} {value}: choose {} to {} {unit}",
        valid.start(),
        valid.end()
    )))
}
