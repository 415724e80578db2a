//! Gives a standby the settings, split policy, users and quotas of its primary.
//!
//! A standby also has users of its own, such as its operator. So it records what it has got from the
//! primary, and a removal there takes away only that.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_backup::{BackupError, Metadata};
use catena_client::{Error, Masters, SecurityFailure, change_account};
use catena_master::state::SCALING;
use catena_master::state::keep_together::REDIS_DATABASES;
use catena_proto::access::{AccessChange, AccessTable, AccountChange, Digest, Grant, Role, User};
use catena_proto::quota::{QuotaChange, Quotas};
use catena_proto::split_policy::SplitPolicy;
use catena_proto::wire;
use serde::Serialize;

use super::tenure::{DAMAGED, Tenure};
use crate::cli::cluster;
use crate::cli::exit::{Exit, Failure};
use crate::commands::admin::backup::policies::{
    access_changes, restorable_accounts, set_scaling, set_settings, setting_changes,
};

/// A fact of a cluster that can be removed. The digests of its JSON are stored, so that must not
/// change.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Item {
    /// The change that sets the quota.
    Quota(QuotaChange),
    /// The change that sets the password.
    Password(AccountChange),
    /// The change that removes the item.
    Access(AccessChange),
    Pattern(Bytes),
    PausedScaling,
}

impl Item {
    fn digest(&self) -> Digest {
        Digest::of(&serde_json::to_vec(self).expect("no map has a key that is not text"))
    }
}

/// Lists the items of a cluster, each before those that it depends on.
fn items(table: &AccessTable, quotas: &Quotas, policy: Option<&SplitPolicy>) -> Vec<Item> {
    let mut access = Vec::new();
    for (name, user) in &table.users {
        let roles = user.roles.iter().map(|role| User {
            roles: [role.clone()].into(),
            tokens: Vec::new(),
        });
        let tokens = user.tokens.iter().map(|token| User {
            roles: BTreeSet::new(),
            tokens: vec![*token],
        });
        access.extend(
            roles
                .chain(tokens)
                .map(|part| AccessChange::RemoveFromUser(name.clone(), part)),
        );
        access.push(AccessChange::RemoveUser(name.clone()));
    }
    for (name, role) in &table.roles {
        for grant in &role.grants {
            let rights = [(grant.read, false), (false, grant.write)].into_iter();
            access.extend(
                rights
                    .filter(|(read, write)| read | write)
                    .map(|(read, write)| {
                        let grants = vec![Grant {
                            read,
                            write,
                            ..grant.clone()
                        }];
                        AccessChange::Revoke(name.clone(), Role { grants })
                    }),
            );
        }
        access.push(AccessChange::RemoveRole(name.clone()));
    }
    access.extend(
        table
            .revoked_keys
            .iter()
            .copied()
            .map(AccessChange::UnrevokeKey),
    );
    let passwords = table.accounts.passwords.iter();
    let passwords = passwords.map(|(name, it)| AccountChange::SetPassword(name.clone(), Some(*it)));
    let mut all = Vec::from_iter(quotas.as_changes().map(Item::Quota));
    all.extend(
        passwords
            .map(Item::Password)
            .chain(access.into_iter().map(Item::Access)),
    );
    if let Some(policy) = policy {
        all.extend(policy.keep_together.iter().cloned().map(Item::Pattern));
        all.extend(policy.paused.then_some(Item::PausedScaling));
    }
    all
}

/// Like [`follow`], unless the standby has applied that metadata already.
pub(super) async fn follow_changes(tenure: &Tenure<'_>) -> Result<Vec<String>, Failure> {
    let progress = tenure.progress();
    if progress
        .metadata
        .is_some_and(|blob| blob.id == progress.applied_metadata)
    {
        return Ok(Vec::new());
    }
    follow(tenure).await
}

/// Applies the primary's newest metadata. Returns warnings about the changes that the masters refuse.
pub(super) async fn follow(tenure: &Tenure<'_>) -> Result<Vec<String>, Failure> {
    let (progress, standby) = (tenure.progress(), tenure.standby);
    let (what, global) = (standby.what, standby.global);
    let Some((blob, primary)) = progress.metadata.zip(tenure.metadata().await?) else {
        return Ok(Vec::new());
    };
    let masters = tenure.claim_masters().await?;
    let view = cluster::poll(global).await?;
    let config = cluster::config(&view);
    let table = match masters.access(global.timeout).await {
        Err(error) if error.security() == Some(SecurityFailure::TlsRequired) => None,
        table => Some(table.map_err(|error| standby.failed(&error))?),
    };
    let quotas: Quotas = cluster::parse(what, config.quotas.clone())?;
    let policy = config.split_policy.clone().map(SplitPolicy::from);
    let held = items(&table.clone().unwrap_or_default(), &quotas, policy.as_ref());
    let wanted = items(
        &primary.access,
        &primary.config.quotas,
        primary.config.split_policy.as_ref(),
    );
    let wanted = BTreeMap::from_iter(wanted.into_iter().map(|item| (item.digest(), item)));

    let parse = |bytes: Bytes| {
        serde_json::from_slice(&bytes).map_err(|why| BackupError::Local(why.to_string()))
    };
    let (mut warnings, read) = (Vec::new(), standby.read(progress.carried, parse).await);
    let mut carried: BTreeSet<Digest> = match read {
        Ok(Some(carried)) => carried,
        Ok(None) if progress.recoveries == 0 => BTreeSet::new(),
        Err(failure) if failure.code != DAMAGED => return Err(failure),
        _ => {
            let why = "a recovery has lost the record of the primary's users: check `catena user list` \
                       for those that the primary has removed";
            warnings.push(why.to_owned());
            wanted.keys().copied().collect()
        }
    };
    let own = BTreeSet::from_iter(held.iter().map(Item::digest));
    let added = Vec::from_iter(wanted.iter().filter(|(digest, _)| !own.contains(digest)));
    // Every cluster starts with this pattern, so it is not the operator's.
    carried.insert(Item::Pattern(REDIS_DATABASES.into()).digest());
    carried.extend(added.iter().map(|(digest, _)| **digest));
    // First, so that no crash leaves an item without a record of its origin.
    store(tenure, &carried, progress.applied_metadata).await?;

    let mut job = Job {
        tenure,
        masters,
        warnings,
    };
    for item in held {
        if carried.contains(&item.digest()) && !wanted.contains_key(&item.digest()) {
            job.change(item, true).await?;
        }
    }
    let settings = setting_changes(what, &view, &primary.config.settings)?;
    job.check(set_settings(&job.masters, settings, global.timeout).await)?;
    match table {
        Some(_) => job.add_users(&primary).await?,
        None if primary.access.users.is_empty() => {}
        None => job
            .warnings
            .push("the standby has no TLS, and so gets no users".into()),
    }
    for (_, item) in added {
        // The standby keeps a quota of its own.
        let is_rival = |own: QuotaChange| {
            matches!(item, Item::Quota(new) if new.subject() == own.subject())
                && !carried.contains(&Item::Quota(own).digest())
        };
        if !quotas.as_changes().any(is_rival) {
            job.change(item.clone(), false).await?;
        }
    }
    if let Some(policy) = &primary.config.split_policy {
        job.check(set_scaling(&job.masters, policy, global.timeout).await)?;
    }
    // A removed item stays on record until the next run has seen that it is gone.
    carried.retain(|digest| wanted.contains_key(digest) || own.contains(digest));
    store(tenure, &carried, blob.id).await?;
    Ok(job.warnings)
}

async fn store(
    tenure: &Tenure<'_>,
    carried: &BTreeSet<Digest>,
    applied: u64,
) -> Result<(), Failure> {
    let bytes = serde_json::to_vec(carried).expect("digests are text");
    let blob = tenure.write_blob(bytes.into()).await?;
    tenure
        .update(|it| (it.carried, it.applied_metadata) = (Some(blob), applied))
        .await
}

/// The changes at a standby's masters.
struct Job<'a> {
    tenure: &'a Tenure<'a>,
    masters: Masters,
    warnings: Vec<String>,
}

impl Job<'_> {
    /// Turns a refusal into a warning, because a retry would get the same.
    fn check<T>(&mut self, result: Result<T, Error>) -> Result<(), Failure> {
        match result.map_err(|error| self.tenure.standby.failed(&error)) {
            Err(failure)
                if [Exit::Failed as u8, Exit::NotFound as u8].contains(&failure.status) =>
            {
                self.warnings.push(format!(
                    "the standby refuses a change of the primary: {}",
                    failure.why
                ));
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Removes an item, or adds one that [`Self::add_users`] does not.
    async fn change(&mut self, item: Item, remove: bool) -> Result<(), Failure> {
        let (masters, timeout) = (&self.masters, self.tenure.standby.global.timeout);
        let result = match item {
            Item::Quota(change) => {
                let change = match change {
                    change if !remove => change,
                    QuotaChange::Prefix { prefix, .. } => QuotaChange::remove_prefix(prefix),
                    QuotaChange::User { user, .. } => QuotaChange::remove_user(user),
                };
                masters.change_quota(change.into(), timeout).await.map(drop)
            }
            Item::Password(AccountChange::SetPassword(user, _)) if remove => {
                change_account(masters, &AccountChange::SetPassword(user, None), timeout)
                    .await
                    .map(drop)
            }
            Item::Access(change) if remove => {
                masters.change_access(&change, timeout).await.map(drop)
            }
            Item::Password(_) | Item::Access(_) => Ok(()),
            Item::Pattern(pattern) => {
                let request = wire::ChangeKeepTogetherRequest {
                    pattern,
                    remove,
                    ..Default::default()
                };
                masters
                    .change_keep_together(request, timeout)
                    .await
                    .map(drop)
            }
            Item::PausedScaling => masters
                .switch_controller(SCALING, !remove, timeout)
                .await
                .map(drop),
        };
        self.check(result)
    }

    async fn add_users(&mut self, primary: &Metadata) -> Result<(), Failure> {
        let (standby, wanted) = (self.tenure.standby, &primary.access);
        let timeout = standby.global.timeout;
        let mut table = self
            .masters
            .access(timeout)
            .await
            .map_err(|error| standby.failed(&error))?;
        for change in access_changes(&mut table, wanted, &mut self.warnings) {
            self.check(self.masters.change_access(&change, timeout).await)?;
        }
        let accounts = restorable_accounts(&table, wanted.accounts.clone(), &mut self.warnings);
        if !accounts.is_empty() {
            self.check(
                change_account(&self.masters, &AccountChange::Restore(accounts), timeout).await,
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_names_of_items_never_change() {
        let user = || "app".parse().expect("a name");
        let items = [
            Item::Quota(QuotaChange::remove_user(user())),
            Item::Password(AccountChange::SetPassword(user(), None)),
            Item::Access(AccessChange::RemoveUser(user())),
            Item::Pattern("a".into()),
            Item::PausedScaling,
        ];
        let expected = concat!(
            r#"[{"quota":{"User":{"user":"app","requests_per_s":0,"bytes_per_s":0}}},"#,
            r#"{"password":{"SetPassword":["app",null]}},{"access":{"RemoveUser":"app"}},"#,
            r#"{"pattern":[97]},"paused_scaling"]"#
        );
        assert_eq!(serde_json::to_string(&items).expect("JSON"), expected);
    }
}
