//! The users, quotas and settings of a standby, and the fence of a primary with TLS.

use std::time::Duration;

use catena_client::admin::ClusterMonitor;
use catena_proto::quota::QuotaChange;
use catena_testkit::wait_until;

use super::{assert_refused, ok};
use crate::harness::Cluster;
use crate::harness::standby::{Pair, admin, state, wait_current};

/// Returns the file in a variable that `dev --secure` has printed for the admin.
fn admin_file(cluster: &Cluster, variable: &str) -> String {
    let command = cluster.command_as_printed(false);
    let found = command.get_envs().find(|(name, _)| *name == variable);
    found
        .and_then(|(_, path)| path?.to_str())
        .expect("a variable")
        .to_owned()
}

#[test]
fn users_and_quotas_follow_and_only_an_admin_of_the_primarys_ca_can_fence_it() {
    let mut pair = Pair::start("--nodes 1 --secure", "--nodes 1 --secure");
    let (primary, standby) = (&pair.primary, &pair.standby);
    ok(standby, "user add operator");
    let operator = ok(standby, "user show operator");
    ok(primary, "user add operator");
    ok(primary, "role add shop --read shop/ --write shop/");
    let token = pair.path("token").display().to_string();
    ok(
        primary,
        &format!("user add kept --role shop --save-token {token}"),
    );
    ok(primary, "user add gone --role shop");
    ok(primary, "quota set shop/ --bytes 1GiB");
    ok(primary, "quota set logs/ --bytes 1GiB");
    ok(primary, "put shop/a 1");
    let _follower = pair.follow("follower", &[]);
    let listed = |cluster, command| admin(cluster, command).ended(0).text();
    wait_until("the users and quotas are there", || {
        listed(standby, "user list").contains("gone")
            && listed(standby, "quota list").contains("logs/")
    });

    for change in [
        "user remove gone",
        "user remove operator",
        "role revoke shop --write shop/",
        "quota remove logs/",
        "quota set shop/ --bytes 2GiB",
        "settings set lease_ms=777 --at-once",
    ] {
        ok(primary, change);
    }
    wait_current(standby);
    ok(standby, "standby promote --fence");
    let users = listed(standby, "user list");
    assert!(
        users.contains("operator") && !users.contains("gone"),
        "{users}"
    );
    assert_eq!(ok(standby, "user show operator"), operator);
    let quota = admin(standby, "quota list").json();
    assert_eq!(
        (&quota["name"], &quota["limit"]),
        (&"shop/".into(), &(2_u64 << 30).into())
    );
    assert!(listed(standby, "settings get").contains("777"));
    let as_user = |args: &[&str]| {
        let mut command = standby.command(args);
        command.env("CATENA_CA_FILE", admin_file(standby, "CATENA_CA_FILE"));
        crate::harness::finish(command.env("CATENA_TOKEN_FILE", &token), b"")
    };
    as_user(&["get", "shop/a"]).ended(0);
    as_user(&["put", "shop/a", "2"]).ended(7);

    wait_until("the fence is ignored", || {
        listed(primary, "status").contains("FENCE_IGNORED")
    });
    ok(primary, "put shop/a 3");
    let [cert, key] = ["CATENA_CERT_FILE", "CATENA_KEY_FILE"].map(|name| admin_file(primary, name));
    let fence = format!("standby promote --fence --fence-cert {cert} --fence-key {key}");
    assert_eq!(
        ok(standby, &format!("{fence} --store {}", pair.store))["fenced"],
        true
    );
    wait_until("the primary is fenced", || state(primary)["fenced"] == true);
    assert!(!listed(primary, "status").contains("FENCE_IGNORED"));

    // The fence outlasts a restart without masters and without the store.
    pair.primary.kill_master(1);
    pair.primary.kill(1);
    std::fs::rename(&pair.store, pair.path("away")).expect("the store");
    pair.primary.restart(1);
    let primary = &mut pair.primary;
    wait_until("the primary serves reads", || {
        admin(primary, "get shop/a").status == 0
    });
    assert_refused(primary, "put shop/a 4", "stopped for its standby");
    primary.restart_master(1);
    wait_until("the fence is lifted", || {
        admin(primary, "standby resume").status == 0
    });
    wait_until("the primary accepts writes", || {
        admin(primary, "put shop/a 4").status == 0
    });
}

#[test]
fn a_delayed_request_of_a_replaced_follower_changes_nothing() {
    let pair = Pair::start("--nodes 1", "--nodes 1");
    let (primary, standby) = (&pair.primary, &pair.standby);
    let _follower = pair.follow("follower", &[]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let monitor = ClusterMonitor::new(standby.ready().endpoints.clone(), Duration::from_secs(5));
    let set_quota = |prefix: &str| {
        ok(primary, &format!("quota set {prefix} --bytes 1GiB"));
        wait_until("the quota follows", || {
            admin(standby, "quota list")
                .ended(0)
                .text()
                .contains(prefix)
        });
        runtime.block_on(monitor.poll()).expect("a view")
    };
    let before = set_quota("first/");
    set_quota("second/");
    let number = before.config.standby.as_ref().expect("a mode").follower;
    let masters = before.masters_client().for_follower(number);
    let removal = QuotaChange::remove_prefix("second/".into());
    let delayed = runtime.block_on(masters.change_quota(removal.into(), Duration::from_secs(5)));
    let error = delayed.expect_err("a refusal").to_string();
    assert!(error.contains("taken the standby over"), "{error}");
}
