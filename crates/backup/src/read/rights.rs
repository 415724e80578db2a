//! Keeps a restore from undoing a revocation, which may have followed the incident. No I/O.

use std::collections::BTreeMap;

use catena_proto::access::{AccessTable, Grant, Name, Role, User};

/// The things that [`remove_revoked`] has removed.
#[derive(Debug, Default)]
pub(super) struct Revoked {
    /// The users who are gone, or have lost a token or their password.
    pub(super) credentials: Vec<Name>,
    /// A description of each lost role and grant.
    pub(super) rights: Vec<String>,
}

/// Reduces `table` to the credentials and rights that `newest` has too.
pub(super) fn remove_revoked(table: &mut AccessTable, newest: &AccessTable) -> Revoked {
    // The patterns name every field, so that a new one does not compile until it is decided here
    // whether a restore carries it.
    let AccessTable {
        version: _,
        users,
        roles,
        revoked_keys,
        accounts,
    } = table;
    let mut revoked = Revoked::default();
    roles.retain(|name, Role { grants }| {
        let Some(current) = newest.roles.get(name) else {
            revoked.rights.push(format!("role {name}"));
            return false;
        };
        for grant in grants.iter() {
            let covering = || {
                current
                    .grants
                    .iter()
                    .filter(|held| grant.prefix.starts_with(&held.prefix))
            };
            let lost = Grant {
                prefix: grant.prefix.clone(),
                read: grant.read && !covering().any(|held| held.read),
                write: grant.write && !covering().any(|held| held.write),
            };
            if lost.read || lost.write {
                revoked
                    .rights
                    .push(format!("the grant of role {name} to {lost}"));
            }
        }
        *grants = common_grants(grants, &current.grants);
        true
    });
    users.retain(|name, User { roles, tokens }| {
        // Removing a user is how its certificates are refused.
        let Some(current) = newest.users.get(name) else {
            revoked.credentials.push(name.clone());
            return false;
        };
        let lost_tokens = tokens.extract_if(.., |token| !current.tokens.contains(token));
        let is_changed = accounts.passwords.get(name) != newest.accounts.passwords.get(name);
        let has_lost_password = is_changed && accounts.passwords.remove(name).is_some();
        if lost_tokens.count() > 0 || has_lost_password {
            revoked.credentials.push(name.clone());
        }
        let lost = roles.extract_if(.., |role| !current.roles.contains(role));
        revoked
            .rights
            .extend(lost.map(|role| format!("role {role} of user {name}")));
        true
    });
    accounts
        .passwords
        .retain(|name, _| users.contains_key(name));
    accounts
        .etcd_users
        .retain(|name, _| users.contains_key(name));
    accounts
        .etcd_roles
        .retain(|name, _| roles.contains_key(name));
    revoked_keys.extend(&newest.revoked_keys);
    revoked
}

/// Returns the grants that allow what both lists allow, sorted by prefix.
fn common_grants(old: &[Grant], new: &[Grant]) -> Vec<Grant> {
    if old == new {
        return old.to_vec();
    }
    let mut common = BTreeMap::new();
    for (old, new) in old
        .iter()
        .flat_map(|old| new.iter().map(move |new| (old, new)))
    {
        let (read, write) = (old.read && new.read, old.write && new.write);
        let (wider, narrower) = (
            (&old.prefix).min(&new.prefix),
            (&old.prefix).max(&new.prefix),
        );
        if narrower.starts_with(wider) && (read || write) {
            let rights = common.entry(narrower.clone()).or_insert((false, false));
            *rights = (rights.0 || read, rights.1 || write);
        }
    }
    let grant = |(prefix, (read, write))| Grant {
        prefix,
        read,
        write,
    };
    common.into_iter().map(grant).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a table with the user `app`. A grant is its rights and its prefix, as in `rw a/`.
    fn table(user_roles: &[&str], roles: &[(&str, &[&str])]) -> AccessTable {
        let name = |name: &str| name.parse::<Name>().expect("a name");
        let grant = |text: &&str| {
            let (rights, prefix) = text.split_once(' ').expect("two words");
            Grant {
                prefix: prefix.to_owned().into(),
                read: rights.contains('r'),
                write: rights.contains('w'),
            }
        };
        let role = |grants: &[&str]| Role {
            grants: grants.iter().map(grant).collect(),
        };
        let user = User {
            roles: user_roles.iter().map(|role| name(role)).collect(),
            tokens: Vec::new(),
        };
        AccessTable {
            users: [(name("app"), user)].into(),
            roles: roles
                .iter()
                .map(|(key, grants)| (name(key), role(grants)))
                .collect(),
            ..AccessTable::default()
        }
    }

    #[test]
    fn only_the_rights_of_both_times_remain_and_each_lost_one_is_named() {
        let grants = ["rw a/", "rw b/", "rw c/", "r d/x/"];
        let mut then = table(
            &["admin", "gone", "kept"],
            &[("gone", &["r z"]), ("kept", &grants)],
        );
        let grants = ["r a/", "rw c/x/", "rw d/", "rw e/"];
        let newest = table(&["kept", "monitor"], &[("kept", &grants)]);
        let revoked = remove_revoked(&mut then, &newest);
        assert_eq!(
            then,
            table(&["kept"], &[("kept", &["r a/", "rw c/x/", "r d/x/"])])
        );
        assert_eq!(
            revoked.rights,
            [
                "role gone",
                "the grant of role kept to write on \"a/\"",
                "the grant of role kept to read and write on \"b/\"",
                "the grant of role kept to read and write on \"c/\"",
                "role admin of user app",
                "role gone of user app",
            ]
        );
    }
}
