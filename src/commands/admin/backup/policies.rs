//! The changes that give a cluster the settings, scaling policy, users and roles of a backup, for a
//! restore and for a standby.

use std::time::Duration;

use catena_client::admin::ClusterView;
use catena_client::{Error, Masters};
use catena_proto::access::{AccessChange, AccessTable, AccountChange, Accounts, User};
use catena_proto::settings::Settings;
use catena_proto::split_policy::{SplitPolicy, is_hot_by_capacity};
use catena_proto::wire;

use crate::cli::cluster;
use crate::cli::exit::Failure;
use crate::commands::admin::settings::decode_settings;

/// The cause of the events.
const CAUSE: &str = "restore from a backup";

/// Returns the settings in which `wanted` differs from the cluster.
pub(crate) fn setting_changes(
    what: &str,
    view: &ClusterView,
    wanted: &Settings,
) -> Result<Vec<wire::SettingValue>, Failure> {
    let held = decode_settings(what, cluster::config(view).settings)?;
    let changes = held
        .changes_to(wanted)
        .map(|(setting, _, value)| wire::SettingValue {
            name: setting.name.to_owned(),
            value,
        });
    Ok(changes.collect())
}

/// Applies the result of [`setting_changes`] on all nodes at once.
pub(crate) async fn set_settings(
    masters: &Masters,
    values: Vec<wire::SettingValue>,
    timeout: Duration,
) -> Result<(), Error> {
    if values.is_empty() {
        return Ok(());
    }
    let request = wire::ChangeSettingsRequest {
        values,
        cause: CAUSE.into(),
        at_once: true,
        ..Default::default()
    };
    masters.change_settings(request, timeout).await.map(drop)
}

/// Applies a policy without its patterns and its pause. Returns true if the cluster had another one.
pub(crate) async fn set_scaling(
    masters: &Masters,
    policy: &SplitPolicy,
    timeout: Duration,
) -> Result<bool, Error> {
    // The pattern names every field, so that a new one does not compile until it is restored.
    let SplitPolicy {
        keep_together: _,
        paused: _,
        enabled,
        shard_bytes_max,
        hot_requests_per_s,
        hot_excess_percent,
        is_default_rate_chosen,
        merges,
    } = *policy;
    let hot_by_capacity = is_hot_by_capacity(hot_requests_per_s, is_default_rate_chosen);
    let wanted = wire::ScalingPolicy {
        enabled,
        shard_bytes_max,
        hot_requests_per_s,
        hot_excess_percent,
        hot_by_capacity,
        merges,
    };
    if masters.scaling(timeout).await?.policy == Some(wanted) {
        return Ok(false);
    }
    let request = wire::ChangeScalingRequest {
        enabled: Some(enabled),
        shard_bytes_max: Some(shard_bytes_max),
        hot_requests_per_s: Some(hot_requests_per_s),
        hot_excess_percent: Some(hot_excess_percent),
        hot_by_capacity,
        merges: Some(merges),
        cause: CAUSE.into(),
        ..Default::default()
    };
    masters.change_scaling(request, timeout).await.map(|_| true)
}

/// Returns the accounts to restore, unless a cluster that has `table` would refuse them.
pub(crate) fn restorable_accounts(
    table: &AccessTable,
    wanted: Accounts,
    warnings: &mut Vec<String>,
) -> Accounts {
    if wanted.is_empty() {
        return wanted;
    }
    let trial = AccountChange::Restore(wanted.clone()).applied_to(table, 0);
    let next = trial.map_err(|why| warnings.push(format!("cannot restore passwords: {why}")));
    let Ok(next) = next else {
        return Accounts::default();
    };
    let restored = &next.as_ref().unwrap_or(table).accounts.passwords;
    let lacking = wanted
        .passwords
        .keys()
        .filter(|name| !restored.contains_key(name));
    warnings.extend(lacking.map(|name| {
        format!(
            "the password of user {name} is not restored, because the user has other rights here"
        )
    }));
    wanted
}

/// Adds `wanted` to `table`, and returns those changes. A user or role that exists in both gets the
/// rights and tokens of both, so the restore never locks its own operator out.
pub(crate) fn access_changes(
    table: &mut AccessTable,
    wanted: &AccessTable,
    warnings: &mut Vec<String>,
) -> Vec<AccessChange> {
    let mut all = Vec::new();
    for (name, role) in wanted.roles.clone() {
        all.push(if table.roles.contains_key(&name) {
            AccessChange::Grant(name, role)
        } else {
            AccessChange::AddRole(name, role)
        });
    }
    for (name, User { roles, tokens }) in wanted.users.clone() {
        if !table.users.contains_key(&name) {
            all.push(AccessChange::AddUser(name, User { roles, tokens }));
            continue;
        }
        // Separate changes, because the tokens may exceed the limit.
        let tokens = tokens.into_iter().map(|token| User {
            tokens: vec![token],
            ..User::default()
        });
        let roles = User {
            roles,
            ..User::default()
        };
        let additions = [roles].into_iter().chain(tokens);
        all.extend(additions.map(|user| AccessChange::AddToUser(name.clone(), user)));
    }
    all.extend(
        wanted
            .revoked_keys
            .iter()
            .copied()
            .map(AccessChange::RevokeKey),
    );
    all.retain(|change| match table.changed(change, 0) {
        Ok(next) => next.map(|next| *table = next).is_some(),
        Err(why) => {
            warnings.push(format!("cannot {change}: {why}"));
            false
        }
    });
    all
}

#[cfg(test)]
mod tests {
    use catena_proto::access::Digest;

    use super::*;

    #[test]
    fn an_existing_user_keeps_its_tokens_and_gains_those_that_fit() {
        let with = |secrets: &[&str]| {
            let tokens = secrets
                .iter()
                .map(|secret| Digest::of(secret.as_bytes()))
                .collect();
            let user = User {
                tokens,
                ..User::default()
            };
            AccessTable {
                users: [("app".parse().expect("a name"), user)].into(),
                ..AccessTable::default()
            }
        };
        let mut warnings = Vec::new();
        let changes = access_changes(&mut with(&["new"]), &with(&["a", "b"]), &mut warnings);
        let [only] = &changes[..] else {
            panic!("{changes:?}")
        };
        let merged = with(&["new"])
            .changed(only, 0)
            .expect("valid")
            .expect("a change");
        assert_eq!(merged.users, with(&["new", "a"]).users);
        assert!(warnings[0].contains("at most 2 tokens"), "{warnings:?}");
        assert!(only.to_string().contains("to user app"), "{only}");
        assert!(access_changes(&mut merged.clone(), &with(&["a"]), &mut warnings).is_empty());
    }
}
