//! The commands that make a cluster a standby, read-only or open. The masters only publish the mode;
//! nodes enforce it.

use catena_proto::config::{ConfigPosition, DeltaItem};
use catena_proto::level::Level;
use catena_proto::standby::{ClusterMode, StandbyConfig};

use super::MasterState;
use super::command::{Applied, Command, Refused};

impl MasterState {
    /// Replaces the standby config, if `wanted` has the `changed_at` of the current one.
    pub(super) fn set_standby(
        &mut self,
        command: &Command,
        wanted: StandbyConfig,
    ) -> Result<Applied, Refused> {
        let config = self.created_config();
        if config.level < Level::RELEASE_0_7 {
            return Err(Refused::Invalid(format!(
                "a switch of clusters needs protocol level 7, and the cluster is at level {}: run \
                 catena 0.7 or later on every master and registered node",
                config.level
            )));
        }
        let held = config.standby;
        let mut next = StandbyConfig {
            changed_at: held.changed_at,
            since_ms: held.since_ms,
            ..wanted
        };
        if next == held {
            return Ok(Applied::Kept);
        }
        if wanted.changed_at != held.changed_at {
            let why = "another command has changed the cluster's mode: see `catena status`";
            return Err(Refused::Invalid(why.to_owned()));
        }
        if next.mode == ClusterMode::Standby && self.merge_requests().next().is_some() {
            let why = "a standby merges no shards: wait until the requested merge has ended";
            return Err(Refused::Invalid(why.to_owned()));
        }
        next.changed_at = ConfigPosition {
            version: config.position.version.next(),
            ..config.position
        };
        if next.mode != held.mode {
            next.since_ms = command.at.0;
        }
        let delta = self.publish(vec![DeltaItem::Standby(next)]);
        let action = match (held.mode, next.mode) {
            (_, ClusterMode::Standby) => "follow",
            (_, ClusterMode::ReadOnly) => "hand-over",
            (ClusterMode::Standby, ClusterMode::Open) if next.primary.is_some() => "promote",
            (_, ClusterMode::Open) => "resume",
        };
        self.log(command, action, "cluster");
        Ok(Applied::Changed(delta))
    }

    /// Refuses every follower but the one that has named itself last, and that one too after the
    /// promotion. A delayed request could otherwise bring back a user that has been removed (V6).
    pub(crate) fn check_follower(&self, follower: u64) -> Result<(), Refused> {
        let standby = self.config().map(|config| config.standby);
        if standby
            .is_some_and(|held| held.mode == ClusterMode::Standby && held.follower == follower)
        {
            return Ok(());
        }
        let why = "another process has taken the standby over";
        Err(Refused::Invalid(why.to_owned()))
    }

    /// Takes over the mode that a node holds, if it is newer than that of a restored state.
    pub(super) fn adopt_standby(&mut self, command: &Command, standby: StandbyConfig) -> Applied {
        let held = self.created_config().standby;
        if self.frozen.is_none() || standby.changed_at <= held.changed_at {
            return Applied::Kept;
        }
        self.adopt_at(command, Level::RELEASE_0_7, DeltaItem::Standby(standby))
    }
}
