use proptest::prelude::*;

use super::*;
use crate::access::accounts::{AccountChange, Password};
use crate::access::{AccessChange, Digest};
use crate::wire;

fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

fn grant(prefix: &str) -> Grant {
    Grant {
        prefix: prefix.to_owned().into(),
        read: true,
        write: true,
    }
}

fn password(text: &str) -> Password {
    Password {
        salt: Digest::of(b"salt"),
        token: Digest::of(text.as_bytes()),
    }
}

fn with_roles(roles: &[&str]) -> User {
    User {
        roles: roles.iter().map(|role| name(role)).collect(),
        tokens: Vec::new(),
    }
}

/// Returns a table that an operator has made. Only `web` and `app` lie within the namespace `a`.
fn table() -> AccessTable {
    let mut table = AccessTable::default();
    for (role, prefix) in [
        ("app", "etcd/a/k/app/"),
        ("shared", "etcd/a/k/shared/"),
        ("rows", "etcd/a/"),
        ("root", "etcd/a/k/"),
        ("orders", "orders/"),
    ] {
        let grants = vec![grant(prefix)];
        table.roles.insert(name(role), Role { grants });
    }
    for (user, roles) in [
        ("web", &["app"][..]),
        ("shop", &["orders", "shared"]),
        ("kube", &["rows"]),
        ("root", &["root"]),
        ("ops", &["admin"]),
        ("idle", &[]),
    ] {
        table.users.insert(name(user), with_roles(roles));
    }
    table
}

fn apply(table: &mut AccessTable, namespace: &str, change: EtcdChange) -> Result<(), AccountError> {
    let next = AccountChange::Etcd(namespace.into(), change).applied_to(table, 0)?;
    *table = next.unwrap_or_else(|| table.clone());
    Ok(())
}

fn add_user(user: &str, roles: &[&str], secret: &str) -> EtcdChange {
    EtcdChange::AddUser(name(user), with_roles(roles).roles, Some(password(secret)))
}

#[test]
fn a_namespace_sees_only_the_users_and_roles_of_its_keys() {
    let table = table();
    let view = EtcdUsers::new(&table, "a");
    assert_eq!(view.users(), ["web"].into());
    assert_eq!(view.roles(), ["app", "shared"].into());
    assert_eq!(view.grants_of(&name("app")), Ok(vec![grant("app/")]));
    let manages = |user| view.is_managed_by(&Identity::User(name(user)));
    let users = ["ops", "root", "kube", "web", "nobody"];
    assert_eq!(users.map(manages), [true, false, false, false, false]);
}

#[test]
fn each_namespace_has_a_root_of_its_own() {
    let mut table = AccessTable::default();
    for namespace in ["b", "default"] {
        apply(
            &mut table,
            namespace,
            add_user("root", &["root"], namespace),
        )
        .expect("added");
        let view = EtcdUsers::new(&table, namespace);
        assert_eq!(
            (view.users(), view.roles()),
            (["root"].into(), ["root"].into())
        );
    }
    for (user, own, other) in [("root", "default", "b"), ("root@b", "b", "default")] {
        let caller = Identity::User(name(user));
        assert!(EtcdUsers::new(&table, own).is_managed_by(&caller));
        assert!(!EtcdUsers::new(&table, other).is_managed_by(&caller));
    }
    let reduced = Role {
        grants: vec![Grant {
            read: false,
            ..grant("etcd/b/k/")
        }],
    };
    let table = table.changed(&AccessChange::Revoke(name("root@b"), reduced), 0);
    let table = table.expect("valid").expect("changed");
    assert!(!EtcdUsers::new(&table, "b").is_managed_by(&Identity::User(name("root@b"))));
}

#[test]
fn an_operator_cannot_widen_a_user_whose_password_a_root_has_chosen() {
    let mut table = table();
    let chosen = EtcdChange::SetPassword(name("web"), password("web"));
    apply(&mut table, "a", chosen).expect("set");
    let grants = vec![grant("orders/")];
    for change in [
        AccessChange::AddToUser(name("web"), with_roles(&["admin"])),
        AccessChange::AddToUser(name("web"), with_roles(&["orders"])),
        AccessChange::Grant(name("app"), Role { grants }),
    ] {
        assert!(table.changed(&change, 0).is_err(), "{change}");
    }
    let removed = table.changed(&AccessChange::RemoveUser(name("web")), 0);
    let removed = removed.expect("valid").expect("changed");
    assert!(removed.accounts.is_empty());

    // Nor can a restore bring such a password to a user who has other rights by now.
    let mut widened = removed;
    widened.users.insert(name("web"), with_roles(&["admin"]));
    let restore = AccountChange::Restore(table.accounts.clone());
    assert_eq!(restore.applied_to(&widened, 0), Ok(None));
    widened.users.insert(name("web"), with_roles(&[]));
    widened.accounts.etcd_users.insert(name("web"), "b".into());
    assert_eq!(restore.applied_to(&widened, 0), Ok(None));
    let restored = restore.applied_to(&self::table(), 0).expect("valid");
    assert_eq!(restored.expect("changed").accounts, table.accounts);
}

#[test]
fn a_password_cannot_take_the_place_of_another_credential() {
    let mut table = table();
    let ops = table.users.get_mut(&name("ops")).expect("a user");
    ops.tokens.push(password("token").token);
    let mut add = |user, secret| apply(&mut table, "a", add_user(user, &[], secret)).is_ok();
    assert_eq!(
        [add("x", "token"), add("y", "new"), add("z", "new")],
        [false, true, false]
    );
}

#[test]
fn a_root_leaves_room_for_other_namespaces_and_all_for_the_cluster() {
    let mut table = AccessTable::default();
    let grants = Vec::from_iter((0..15).map(|no| grant(&format!("{no:4000}"))));
    let mut count_added = |namespace| {
        let add = |no| EtcdChange::AddRole(name(&format!("r{no}")), grants.clone());
        (0..4)
            .filter(|no| apply(&mut table, namespace, add(*no)).is_ok())
            .count()
    };
    assert_eq!(["a", "b", "c", "d"].map(&mut count_added), [2, 2, 2, 1]);
}

fn any_change() -> impl Strategy<Value = EtcdChange> {
    let names = "web|shop|ops|root|admin|app|shared|rows|new|root@a|root@b|new@b";
    let any_name = || names.prop_map(|text| name(&text));
    let parts = (0..9, any_name(), any_name(), "|app/", "[a-z]{8}");
    parts.prop_map(|(kind, first, second, prefix, secret)| match kind {
        0 => EtcdChange::AddUser(first, [second].into(), Some(password(&secret))),
        1 => EtcdChange::RemoveUser(first),
        2 => EtcdChange::SetPassword(first, password(&secret)),
        3 => EtcdChange::GrantRole(first, second),
        4 => EtcdChange::RevokeRole(first, second),
        5 => EtcdChange::AddRole(first, vec![grant(&prefix)]),
        6 => EtcdChange::RemoveRole(first),
        7 => EtcdChange::SetGrant(first, grant(&prefix)),
        _ => EtcdChange::RemoveGrant(first, prefix.into()),
    })
}

proptest! {
    #[test]
    fn no_change_reaches_outside_its_namespace(
        changes in prop::collection::vec(("a|b|default", any_change()), 0..40),
    ) {
        let mut table = table();
        for (namespace, change) in changes {
            let before = table.clone();
            let sent = AccountChange::Etcd(namespace.clone(), change.clone());
            let received = AccountChange::try_from(wire::AccountChange::from(&sent));
            prop_assert_eq!(received, Ok(sent));
            drop(apply(&mut table, &namespace, change));
            let state_of = |table: &AccessTable, name: &Name| {
                let user = table.users.get(name)?;
                let password = table.accounts.passwords.get(name).copied();
                Some((user.clone(), Rights::of(user, table), password))
            };
            let keys = format!("etcd/{namespace}/k/");
            for name in before.users.keys().chain(table.users.keys()) {
                if state_of(&before, name) == state_of(&table, name) {
                    continue;
                }
                prop_assert!(!["shop", "kube", "root", "ops", "idle"].contains(&name.as_str()));
                for table in [&before, &table] {
                    let Some(user) = table.users.get(name) else { continue };
                    prop_assert!(!Rights::of(user, table).is_monitor());
                    let mut grants = table.grants_of(user);
                    prop_assert!(grants.all(|grant| grant.prefix.starts_with(keys.as_bytes())));
                }
            }
        }
        prop_assert_eq!(AccessTable::try_from(wire::AccessTable::from(&table)), Ok(table));
    }
}
