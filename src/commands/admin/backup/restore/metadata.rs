//! Restores a backup's settings, split policy, users, roles and quotas through the cluster's
//! masters.
//!
//! The quotas come after the rows, which they could refuse or evict: a prefix may have been over
//! its quota at that time.

#![allow(clippy::disallowed_methods, reason = "runtime: a timeout")]

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Cause, Error, Masters, SecurityFailure, change_account};
use catena_master::state::SCALING;
use catena_master::state::keep_together::REDIS_DATABASES;
use catena_proto::access::{AccessChange, AccessTable, AccountChange, Accounts, Name};
use catena_proto::quota::{QuotaChange, Quotas};
use catena_proto::split_policy::SplitPolicy;
use catena_proto::wire;

use super::logged::LoggedRestore;
use super::report::Report;
use super::rows::RowSource;
use super::{Args, Job};
use crate::cli::exit::{Exit, Failure};
use crate::cli::{Global, cluster};
use crate::commands::admin::backup::policies::{
    access_changes, restorable_accounts, set_scaling, set_settings, setting_changes,
};
use crate::commands::admin::quota;
use crate::commands::data::room::Room;

/// The changes that give a cluster the settings, users and roles of a backup.
pub(super) struct MetadataChanges {
    settings: Vec<wire::SettingValue>,
    access: Vec<AccessChange>,
    accounts: Accounts,
    masters: Masters,
}

impl MetadataChanges {
    /// Compares the backup with the cluster. Changes nothing.
    pub(super) async fn plan(job: &Job<'_>, warnings: &mut Vec<String>) -> Result<Self, Failure> {
        let (what, plan) = (job.source.what, job.source.plan);
        let view = cluster::poll(job.global).await?;
        let settings = setting_changes(what, &view, &plan.settings)?;
        let masters = view.masters_client();
        let access = plan_access(job, &masters, warnings).await;
        let access = access.map_err(|error| needs_masters(Failure::read(what, &error)));
        let (access, accounts) = access?;
        Ok(Self {
            settings,
            access,
            accounts,
            masters,
        })
    }

    pub(super) async fn apply_settings(
        &self,
        job: &Job<'_>,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let changed = set_settings(&self.masters, self.settings.clone(), job.global.timeout).await;
        changed.map_err(|error| needs_masters(Failure::write(job.source.what, &error)))?;
        report.settings_changed = self.settings.len();
        Ok(())
    }

    /// Applies the keep-together patterns, and then the scaling policy, which may start to split.
    pub(super) async fn apply_split_policy(
        &self,
        job: &Job<'_>,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let Some(policy) = &job.source.plan.split_policy else {
            return Ok(());
        };
        let applied = async {
            self.apply_patterns(job, &policy.keep_together, report)
                .await?;
            report.scaling_changed = self.apply_scaling(job, policy).await?;
            Ok(())
        };
        applied
            .await
            .map_err(|error| needs_masters(Failure::write(job.source.what, &error)))
    }

    /// Adds the backup's patterns. The cluster keeps its own, because removing one can break a
    /// program. The exception is the default pattern, if the old cluster did without it.
    async fn apply_patterns(
        &self,
        job: &Job<'_>,
        wanted: &[Bytes],
        report: &mut Report,
    ) -> Result<(), Error> {
        let current = self.masters.keep_together(job.global.timeout).await?;
        let newest = job.source.plan.source.config.split_policy.iter();
        let mut known = newest
            .flat_map(|policy| &policy.keep_together)
            .chain(wanted);
        let lacks_default = !job.is_in_place() && known.all(|pattern| pattern != REDIS_DATABASES);
        let removed = current
            .iter()
            .filter(|pattern| lacks_default && *pattern == REDIS_DATABASES);
        let added = wanted.iter().filter(|pattern| !current.contains(pattern));
        let changes = removed
            .map(|pattern| (pattern, true))
            .chain(added.map(|pattern| (pattern, false)));
        for (pattern, remove) in changes {
            let request = wire::ChangeKeepTogetherRequest {
                pattern: pattern.clone(),
                remove,
                ..Default::default()
            };
            let response = self
                .masters
                .change_keep_together(request, job.global.timeout)
                .await?;
            report.warnings.extend(response.warnings);
            report.patterns_changed += 1;
        }
        Ok(())
    }

    /// Returns true if the cluster had another policy.
    async fn apply_scaling(&self, job: &Job<'_>, policy: &SplitPolicy) -> Result<bool, Error> {
        let (masters, timeout) = (&self.masters, job.global.timeout);
        // A restore never resumes a controller that this cluster's operator has paused.
        let pauses = policy.paused && !masters.scaling(timeout).await?.paused;
        if pauses {
            masters.switch_controller(SCALING, true, timeout).await?;
        }
        Ok(set_scaling(masters, policy, timeout).await? || pauses)
    }

    /// Applies the changes of users and roles, and waits for the nodes to store them.
    pub(super) async fn apply_access(
        &self,
        job: &Job<'_>,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let (masters, timeout) = (&self.masters, job.global.timeout);
        let failed = |error| Failure::write(job.source.what, &error);
        let mut newest = None;
        for change in &self.access {
            newest = Some(
                masters
                    .change_access(change, timeout)
                    .await
                    .map_err(failed)?,
            );
        }
        if !self.accounts.is_empty() {
            let change = AccountChange::Restore(self.accounts.clone());
            let changed = change_account(masters, &change, timeout).await;
            newest = Some(changed.map_err(failed)?);
        }
        if let Some(version) = newest {
            masters
                .wait_for_access(version, timeout)
                .await
                .map_err(failed)?;
        }
        let users = self.access.iter().filter_map(|change| match change {
            AccessChange::AddUser(name, _) | AccessChange::AddToUser(name, _) => Some(name),
            _ => None,
        });
        report.users_changed = users.collect::<BTreeSet<_>>().len();
        Ok(())
    }
}

async fn plan_access(
    job: &Job<'_>,
    masters: &Masters,
    warnings: &mut Vec<String>,
) -> Result<(Vec<AccessChange>, Accounts), Error> {
    let (plan, timeout) = (job.source.plan, job.global.timeout);
    let nothing = AccessTable {
        version: plan.access.version,
        ..AccessTable::default()
    };
    if plan.access == nothing {
        return Ok(Default::default());
    }
    let mut table = match masters.access(timeout).await {
        Err(error) if error.security() == Some(SecurityFailure::TlsRequired) => {
            warnings
                .push("users and roles are not restored, because this cluster has no TLS".into());
            return Ok(Default::default());
        }
        table => table?,
    };
    // Whatever the cluster lacks of its own earlier table was revoked, maybe after the last upload.
    if job.is_in_place() && table.version >= plan.source.access.version {
        return Ok(Default::default());
    }
    let events = read_events(masters, timeout).await?;
    let mut wanted = plan.access.clone();
    keep_later_changes(&mut wanted, &events, warnings);
    let changes = access_changes(&mut table, &wanted, warnings);
    let widens = |change: &&AccessChange| {
        matches!(
            change,
            AccessChange::Grant(..) | AccessChange::AddToUser(..)
        )
    };
    warnings.extend(
        changes.iter().filter(widens).map(|change| {
            format!("the cluster has this name already, and the restore will {change}")
        }),
    );
    let accounts = restorable_accounts(&table, wanted.accounts, warnings);
    Ok((changes, accounts))
}

/// Removes from `wanted` the users and roles that an operator has changed or removed in the target
/// cluster since an earlier restore into it. That may have been a revocation, which the backup of
/// another cluster cannot know.
fn keep_later_changes(
    wanted: &mut AccessTable,
    events: &[wire::ControlEvent],
    warnings: &mut Vec<String>,
) {
    let is_restore = |event: &&wire::ControlEvent| {
        LoggedRestore::parse(event).is_some_and(|restore| restore.is_finished)
    };
    let later = events.iter().skip_while(|event| !is_restore(event));
    let changed = later
        .filter(|event| event.action.starts_with("change-") || event.action.starts_with("remove-"));
    let subjects: BTreeSet<&str> = changed.map(|event| event.subject.as_str()).collect();
    let mut keeps = |kind: &str, name: &Name| {
        let is_changed = subjects.contains(&*format!("{kind} {name}"));
        warnings.extend(is_changed.then(|| {
            format!("{kind} {name} is left as it is, because it was changed or removed after an earlier restore")
        }));
        !is_changed
    };
    wanted.users.retain(|name, _| keeps("user", name));
    wanted.roles.retain(|name, _| keeps("role", name));
    let (accounts, users) = (&mut wanted.accounts, &wanted.users);
    accounts
        .passwords
        .retain(|name, _| users.contains_key(name));
    accounts
        .etcd_users
        .retain(|name, _| users.contains_key(name));
    accounts
        .etcd_roles
        .retain(|name, _| wanted.roles.contains_key(name));
}

/// Returns the event log, oldest first.
pub(super) async fn read_events(
    masters: &Masters,
    timeout: Duration,
) -> Result<Vec<wire::ControlEvent>, Error> {
    let read = async {
        let (mut stream, mut events) = (masters.events(false, 0, 0, timeout).await?, Vec::new());
        while let Some(event) = stream.next().await? {
            events.push(event);
        }
        Ok(events)
    };
    let events = tokio::time::timeout(2 * timeout, read).await;
    let late = Cause::TimedOut {
        after: 2 * timeout,
        last: None,
    };
    events.unwrap_or(Err(Error::Failed(late)))
}

fn needs_masters(failure: Failure) -> Failure {
    let help = "a restore needs an admin's credentials, and its settings and users need the masters; \
                --keys-only works without masters";
    Failure {
        help: help.into(),
        ..failure
    }
}

/// Fails if the rows exceed a quota that stays in force while they are written.
pub(super) async fn check_room(
    source: RowSource<'_>,
    args: &Args,
    global: &Global,
) -> Result<Room, Failure> {
    let mut room = Room::read(source.what, global, args.eviction, args.dry_run).await?;
    if args.restores_metadata() {
        room.lift(&source.plan.quotas.prefixes);
    }
    if !room.is_unlimited() {
        source.measure(&mut room).await?;
    }
    room.check(source.what, global, false).await?;
    Ok(room)
}

/// Removes the backup's quotas of prefixes if the cluster has them already, as in a restore in
/// place. [`apply_quotas`] sets them again, also in a resumed restore.
pub(super) async fn lift_quotas(job: &Job<'_>) -> Result<(), Failure> {
    let (what, wanted) = (job.source.what, &job.source.plan.quotas);
    if wanted.prefixes.is_empty() {
        return Ok(());
    }
    let held = held_quotas(job).await?.prefixes.into_iter();
    for same in held.filter(|quota| wanted.prefixes.contains(quota)) {
        quota::change(what, QuotaChange::remove_prefix(same.prefix), job.global).await?;
    }
    Ok(())
}

/// Sets the backup's quotas for the prefixes and users that have none. One that the masters refuse,
/// such as that of a user who is not restored, is only a warning.
pub(super) async fn apply_quotas(job: &Job<'_>, report: &mut Report) -> Result<(), Failure> {
    let (what, wanted) = (job.source.what, &job.source.plan.quotas);
    if wanted.is_empty() {
        return Ok(());
    }
    let (held, masters) = (held_quotas(job).await?, cluster::masters(job.global).await?);
    let mut newest = None;
    for change in wanted.as_changes() {
        let left_out = format!("the quota of {} is not restored", change.subject());
        if change.has_entry_in(&held) {
            if held.as_changes().all(|own| own != change) {
                report
                    .warnings
                    .push(format!("{left_out}: the cluster keeps its own"));
            }
            continue;
        }
        let response = masters
            .change_quota(change.into(), job.global.timeout)
            .await;
        match response.map_err(|error| Failure::write(what, &error)) {
            Ok(response) => {
                report.quotas_changed += 1;
                newest = Some(response);
            }
            Err(failure) if failure.status == Exit::Failed as u8 => {
                report.warnings.push(format!("{left_out}: {}", failure.why));
            }
            Err(failure) => return Err(failure),
        }
    }
    if let Some(response) = newest {
        quota::wait(&response, job.global).await?;
    }
    Ok(())
}

/// Reads the cluster's quotas from its config.
async fn held_quotas(job: &Job<'_>) -> Result<Quotas, Failure> {
    let view = cluster::poll(job.global).await?;
    cluster::parse(job.source.what, cluster::config(&view).quotas.clone())
}
