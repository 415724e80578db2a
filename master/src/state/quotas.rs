//! The commands that change quotas. The masters only validate and publish them; nodes enforce them.

use catena_proto::config::{ConfigPosition, DeltaItem};
use catena_proto::level::Level;
use catena_proto::quota::{LimitStatus, QuotaChange, Quotas};

use super::MasterState;
use super::command::{Applied, Command, Refused};

impl MasterState {
    pub(super) fn change_quota(
        &mut self,
        command: &Command,
        change: &QuotaChange,
    ) -> Result<Applied, Refused> {
        let config = self.created_config();
        if config.level < Level::RELEASE_0_6 {
            return Err(Refused::Invalid(format!(
                "quotas need protocol level 6, and the cluster is at level {}: run catena 0.6 or \
                 later on every master and registered node, and do not pause the rollout controller",
                config.level
            )));
        }
        let mut quotas = config.quotas.clone();
        quotas
            .apply(change)
            .map_err(|error| Refused::Invalid(error.to_string()))?;
        if let QuotaChange::User { user, .. } = change
            && change.has_entry_in(&quotas)
            && !self.access().users.contains_key(user)
        {
            return Err(Refused::Invalid(format!(
                "there is no user {user}: create it with `catena user add NAME`"
            )));
        }
        if quotas == config.quotas {
            return Ok(Applied::Kept);
        }
        let statuses = quotas.statuses(None);
        let limits = statuses.iter().filter(|status| change.concerns(status));
        let limits = Vec::from_iter(limits.map(describe)).join(", ");
        // Restored masters recognize the newest quotas by this position.
        quotas.changed_at = ConfigPosition {
            version: config.position.version.next(),
            ..config.position
        };
        let delta = self.publish(vec![DeltaItem::Quotas(quotas)]);
        if limits.is_empty() {
            self.log(command, "remove-quota", &change.subject());
        } else {
            let annotated = command.with_cause(&format!("{} ({limits})", command.cause));
            self.log(&annotated, "set-quota", &change.subject());
        }
        Ok(Applied::Changed(delta))
    }

    /// Takes over the quotas that a node holds, if they are newer than those of a restored state.
    pub(super) fn adopt_quotas(
        &mut self,
        command: &Command,
        quotas: &Quotas,
    ) -> Result<Applied, Refused> {
        if self.frozen.is_none() || quotas.changed_at <= self.created_config().quotas.changed_at {
            return Ok(Applied::Kept);
        }
        quotas
            .check()
            .map_err(|error| Refused::Invalid(error.to_string()))?;
        Ok(self.adopt_at(
            command,
            Level::RELEASE_0_6,
            DeltaItem::Quotas(quotas.clone()),
        ))
    }
}

fn describe(status: &LimitStatus<'_>) -> String {
    let limit = status
        .limit
        .map_or_else(|| "none".to_owned(), |limit| limit.to_string());
    let policy = status
        .policy
        .map(|policy| format!(", evict {}", policy.name()));
    format!(
        "{} {limit}{}",
        status.measure.name(),
        policy.unwrap_or_default()
    )
}
