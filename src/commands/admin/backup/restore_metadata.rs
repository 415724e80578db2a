//! Restores a backup's settings, users and roles through the new cluster's masters.

use catena_backup::read::Plan;
use catena_client::{Masters, SecurityFailure};
use catena_proto::access::{AccessChange, AccessTable, User};
use catena_proto::wire;

use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::commands::admin::cluster;
use crate::commands::admin::settings::decode_settings;

/// The changes that give a cluster the settings, users and roles of a backup.
#[derive(Default)]
pub(super) struct MetadataChanges {
    settings: Vec<wire::SettingValue>,
    access: Vec<AccessChange>,
    /// `None` with `--keys-only`.
    masters: Option<Masters>,
}

impl MetadataChanges {
    /// Compares the backup with the cluster. Changes nothing.
    pub(super) async fn plan(
        what: &str,
        plan: &Plan,
        global: &Global,
        warnings: &mut Vec<String>,
    ) -> Result<Self, Failure> {
        let view = cluster::poll(global).await?;
        let known = view.leader().and_then(|leader| leader.config.as_ref());
        let current = decode_settings(what, known.unwrap_or(&view.config).settings)?;
        let settings = current.changes_to(&plan.settings);
        let settings = settings.map(|(setting, _, value)| wire::SettingValue {
            name: setting.name.to_owned(),
            value,
        });
        let settings: Vec<_> = settings.collect();
        let nothing = AccessTable {
            version: plan.access.version,
            ..AccessTable::default()
        };
        let masters = view.masters_client();
        let mut access = Vec::new();
        if plan.access != nothing {
            match masters.access(global.timeout).await {
                Ok(table) => access = access_changes(table, &plan.access, warnings),
                Err(error) if error.security() == Some(SecurityFailure::TlsRequired) => {
                    warnings.push(
                        "users and roles are not restored, because this cluster has no TLS".into(),
                    );
                }
                Err(error) => return Err(needs_masters(Failure::read(what, &error))),
            }
        }
        Ok(Self {
            settings,
            access,
            masters: Some(masters),
        })
    }

    /// Returns the number of users that are created or changed.
    pub(super) fn users(&self) -> usize {
        let names = self.access.iter().filter_map(|change| match change {
            AccessChange::AddUser(name, _) | AccessChange::AddToUser(name, _) => Some(name),
            _ => None,
        });
        names.collect::<std::collections::BTreeSet<_>>().len()
    }

    /// Returns the number of changed settings.
    pub(super) async fn apply_settings(
        &self,
        what: &str,
        global: &Global,
    ) -> Result<usize, Failure> {
        if let Some(masters) = self.masters.as_ref().filter(|_| !self.settings.is_empty()) {
            let request = wire::ChangeSettingsRequest {
                values: self.settings.clone(),
                cause: "restore from a backup".into(),
                at_once: true,
                ..Default::default()
            };
            let changed = masters.change_settings(request, global.timeout).await;
            changed.map_err(|error| needs_masters(Failure::write(what, &error)))?;
        }
        Ok(self.settings.len())
    }

    /// Applies the changes of users and roles, and waits for the nodes to store them.
    pub(super) async fn apply_access(&self, what: &str, global: &Global) -> Result<(), Failure> {
        let Some(masters) = &self.masters else {
            return Ok(());
        };
        let failed = |error| Failure::write(what, &error);
        let mut newest = None;
        for change in &self.access {
            let version = masters.change_access(change, global.timeout).await;
            newest = Some(version.map_err(failed)?);
        }
        if let Some(version) = newest {
            let stored = masters.wait_for_access(version, global.timeout).await;
            stored.map_err(failed)?;
        }
        Ok(())
    }
}

fn needs_masters(failure: Failure) -> Failure {
    let help = "a restore needs an admin's credentials, and its settings and users need the masters; \
                --keys-only works without masters";
    Failure {
        help: help.into(),
        ..failure
    }
}

/// Returns the changes that add `wanted` to `table`. A user or role that exists in both gets the
/// rights and tokens of both, so the restore never locks its own operator out.
fn access_changes(
    mut table: AccessTable,
    wanted: &AccessTable,
    warnings: &mut Vec<String>,
) -> Vec<AccessChange> {
    let mut all = Vec::new();
    for (name, role) in wanted.roles.clone() {
        all.push(match table.roles.contains_key(&name) {
            true => AccessChange::Grant(name, role),
            false => AccessChange::AddRole(name, role),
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
        all.extend(additions.map(|it| AccessChange::AddToUser(name.clone(), it)));
    }
    all.extend(
        wanted
            .revoked_keys
            .iter()
            .copied()
            .map(AccessChange::RevokeKey),
    );
    all.retain(|change| match table.changed(change, 0) {
        Ok(next) => next.map(|next| table = next).is_some(),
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
            let tokens = secrets.iter().map(|it| Digest::of(it.as_bytes())).collect();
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
        let changes = access_changes(with(&["new"]), &with(&["a", "b"]), &mut warnings);
        let [only] = &changes[..] else {
            panic!("{changes:?}")
        };
        let merged = with(&["new"])
            .changed(only, 0)
            .expect("valid")
            .expect("a change");
        assert_eq!(merged.users, with(&["new", "a"]).users);
        assert!(warnings[0].contains("at most 2 tokens"), "{warnings:?}");
        assert!(access_changes(merged, &with(&["a"]), &mut warnings).is_empty());
    }
}
