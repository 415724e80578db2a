//! etcd's calls for users and roles, and passwords (K24).

use std::time::Duration;

use catena_etcd::wire::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
    AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, MemberListRequest,
    Permission,
};
use catena_testkit::require::skips_long_check;
use catena_testkit::{http, wait_until};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::json;
use tonic::Code;

use crate::etcd::access::{Secure, denies, login};
use crate::etcd::port::{Port, address};
use crate::etcd::requests::{get, put, span, watch};
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, catena, finish};
use crate::security::client::Credentials;

const REFUSED: Code = Code::FailedPrecondition;

fn add_user(name: &str, password: &str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: name.into(),
        password: password.into(),
        ..AuthUserAddRequest::default()
    }
}

fn add_role(name: &str) -> AuthRoleAddRequest {
    AuthRoleAddRequest { name: name.into() }
}

fn grant_role(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    let (user, role) = (user.into(), role.into());
    AuthUserGrantRoleRequest { user, role }
}

fn permit(role: &str, perm_type: i32, keys: &str) -> AuthRoleGrantPermissionRequest {
    let (key, range_end) = span(keys);
    let (name, perm) = (
        role.into(),
        Some(Permission {
            perm_type,
            key,
            range_end,
        }),
    );
    AuthRoleGrantPermissionRequest { name, perm }
}

fn change_password(name: &str, password: &str) -> AuthUserChangePasswordRequest {
    AuthUserChangePasswordRequest {
        name: name.into(),
        password: password.into(),
        ..AuthUserChangePasswordRequest::default()
    }
}

fn set_password(cluster: &Cluster, user: &str, password: &str) {
    let mut command = cluster.command_as_printed(false);
    command.args(["user", "password", user, "--password-file", "-"]);
    finish(&mut command, password.as_bytes()).ended(0);
}

async fn token(port: &Port, user: &str, password: &str) -> String {
    port.once_served(login(user, password)).await.token
}

/// `root` manages the namespace's users, and nothing else.
async fn manage(secure: &Secure, root: &Port) {
    secure.admin("user add billing --role monitor");
    root.ok(add_role("app")).await;
    root.refuses(add_role("app"), REFUSED, "role name already exists")
        .await;
    root.refuses(add_role(""), Code::InvalidArgument, "role name is empty")
        .await;
    root.refuses(add_user("a b", "x"), Code::InvalidArgument, "a name has")
        .await;
    root.refuses(permit("app", 2, "/one"), Code::InvalidArgument, "--prefix")
        .await;
    for (perm_type, keys) in [
        (1, "/app/*"),
        (2, "/app/*"),
        (2, "/ro/*"),
        (0, "/ro/*"),
        (2, "/x*"),
    ] {
        root.ok(permit("app", perm_type, keys)).await;
    }
    let (role, (key, range_end)) = ("app".to_owned(), span("/x*"));
    let revoke = AuthRoleRevokePermissionRequest {
        role,
        key,
        range_end,
    };
    root.ok(revoke.clone()).await;
    root.refuses(revoke, REFUSED, "permission is not granted")
        .await;
    let expected = [permit("", 2, "/app/*").perm, permit("", 0, "/ro/*").perm];
    let role = root.ok(AuthRoleGetRequest { role: "app".into() }).await;
    assert_eq!(role.perm, expected.map(Option::unwrap));

    root.ok(add_user("web", "first")).await;
    root.refuses(add_user("web", "x"), REFUSED, "user name already exists")
        .await;
    root.ok(grant_role("web", "app")).await;
    for role in ["admin", "monitor", "missing"] {
        root.refuses(grant_role("web", role), REFUSED, "role name not found")
            .await;
    }
    let outside = AuthUserDeleteRequest {
        name: "billing".into(),
    };
    root.refuses(outside, REFUSED, "user name not found").await;
    root.refuses(
        change_password("billing", "x"),
        REFUSED,
        "user name not found",
    )
    .await;
    assert_eq!(root.ok(AuthUserListRequest {}).await.users, ["root", "web"]);
    assert_eq!(root.ok(AuthRoleListRequest {}).await.roles, ["app", "root"]);
    let itself = AuthUserDeleteRequest {
        name: "root".into(),
    };
    root.refuses(itself, Code::InvalidArgument, "invalid auth management")
        .await;
    root.ok(AuthEnableRequest {}).await;
    root.refuses(AuthDisableRequest {}, REFUSED, "cannot switch")
        .await;
    assert!(root.ok(AuthStatusRequest {}).await.enabled);
    let events = secure.admin("events");
    assert!(
        events.contains("user/root") && !events.contains("first"),
        "{events}"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn a_root_manages_the_users_of_its_namespace_and_they_log_in_without_masters() {
    let mut secure = Secure::start();
    let admin = secure.with_token(&secure.admin("user add ops --role admin"));
    let anonymous = Port::at(secure.addr, &secure.anonymous);
    admin.once_served(add_user("root", "top")).await;
    admin
        .refuses(AuthEnableRequest {}, REFUSED, "does not have root role")
        .await;
    admin.ok(grant_role("root", "root")).await;
    let root_token = token(&anonymous, "root", "top").await;
    let root = secure.with_token(&root_token);
    Box::pin(manage(&secure, &root)).await;
    for line in ["user list", "get other", "get etcd/default/state"] {
        let mut command = secure.cluster.command_as_printed(true);
        command
            .args(line.split(' '))
            .env_remove("CATENA_TOKEN_FILE");
        finish(command.env("CATENA_TOKEN", &root_token), b"").ended(7);
    }
    let widened = ["user", "grant", "web", "monitor"];
    secure.cluster.run_as_printed(false, &widened).ended(1);

    // The other node has the user at once, and accepts the token of the first.
    let other = Port::at(address(&secure.cluster, 2), &secure.anonymous);
    let first = other.ok(login("web", "first")).await.token;
    assert!(!first.contains("first"));
    let web = secure.with_token(&first);
    web.put("/app/x", "1").await;
    denies(&web, put("/ro/x", "1")).await;
    assert_eq!(
        web.ok(AuthUserGetRequest { name: "web".into() })
            .await
            .roles,
        ["app"]
    );
    denies(
        &web,
        AuthUserGetRequest {
            name: "root".into(),
        },
    )
    .await;
    denies(
        &web,
        AuthRoleGetRequest {
            role: "root".into(),
        },
    )
    .await;
    denies(&web, grant_role("web", "root")).await;
    let owner = secure.with_token(&secure.add_user("owner", "--read-write @"));
    denies(&owner, AuthUserListRequest {}).await;
    let invalid = Code::InvalidArgument;
    anonymous
        .refuses(add_user("x", "x"), invalid, "user name is empty")
        .await;
    let listed = secure.post("auth/user/list", &root_token, &json!({})).1;
    assert_eq!(listed["users"], json!(["owner", "root", "web"]));

    let mut watches = web.watch(watch("/app/*", 0)).await;
    root.ok(change_password("web", "second")).await;
    assert_eq!(
        watches.try_next().await.expect_err("ended").0,
        Code::Unauthenticated
    );
    web.refuses(get("/app/x"), Code::Unauthenticated, "invalid auth token")
        .await;
    other
        .refuses(login("web", "first"), invalid, "authentication failed")
        .await;
    let (name, role) = ("owner".to_owned(), "owner".to_owned());
    let revoke = AuthUserRevokeRoleRequest { name, role };
    root.ok(revoke.clone()).await;
    root.refuses(revoke, REFUSED, "role is not granted").await;
    root.ok(AuthRoleDeleteRequest {
        role: "owner".into(),
    })
    .await;
    root.ok(AuthUserDeleteRequest {
        name: "owner".into(),
    })
    .await;

    secure.cluster.kill_master(1);
    secure.cluster.kill(1);
    secure.cluster.restart(1);
    let web = secure.with_token(&token(&anonymous, "web", "second").await);
    assert_eq!(web.once_served(get("/app/x")).await.count, 1);
    assert_eq!(root.ok(AuthUserListRequest {}).await.users, ["root", "web"]);
    root.refuses(add_role("late"), Code::Unavailable, "masters")
        .await;
}

/// Returns an admin's port and that of `root`, whose password is "top".
async fn with_root(secure: &Secure) -> (Port, Port) {
    let admin = secure.with_token(&secure.admin("user add ops --role admin"));
    admin.once_served(add_user("root", "top")).await;
    admin.ok(grant_role("root", "root")).await;
    let anonymous = Port::at(secure.addr, &secure.anonymous);
    let root = secure.with_token(&token(&anonymous, "root", "top").await);
    (admin, root)
}

#[tokio::test]
#[ignore = "slow"]
async fn a_login_waits_for_its_turn_beyond_the_time_of_a_new_connection() {
    let secure = Secure::start();
    with_root(&secure).await;
    let connect = || Port::at(secure.addr, &secure.anonymous);
    let patient = connect();
    patient
        .call(login("root", "opens"))
        .await
        .expect_err("a guess");
    // The age of the connection is the condition: a new one has 10 s. A user's wrong passwords take
    // turns, at most 100 a second, so the guesses last beyond that.
    tokio::time::sleep(Duration::from_secs(8)).await;
    let ports = Vec::from_iter((0..300).map(|_| connect()));
    let guesses = (0..300).map(|no| ports[no].call(login("root", &format!("guess {no}"))));
    let mut guesses = FuturesUnordered::from_iter(guesses);
    // The others are waiting by the time that these have had their turns.
    let first: Vec<_> = guesses.by_ref().take(50).collect().await;
    let last = patient.ok(login("root", "top"));
    let (others, _) = tokio::join!(guesses.collect::<Vec<_>>(), last);
    for result in first.into_iter().chain(others) {
        assert_eq!(result.expect_err("a guess").0, Code::InvalidArgument);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_masters_limit_the_changes_of_a_root_but_no_removal() {
    if skips_long_check() {
        return;
    }
    let secure = Secure::start();
    let (admin, root) = with_root(&secure).await;
    root.ok(add_role("app")).await;
    let mut changes = 1;
    while root
        .call(permit("app", changes % 2, "/app/*"))
        .await
        .is_ok()
    {
        changes += 1;
        // The limit allows one more change in each minute.
        assert!(changes < 1030);
    }
    assert!(changes >= 1000, "{changes}");
    root.once_refused(permit("app", 2, "/app/*"), "too many changes")
        .await;
    admin.ok(add_role("other")).await;
    root.ok(AuthRoleDeleteRequest { role: "app".into() }).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_brings_back_passwords_and_the_users_of_a_namespace() {
    let store = tempfile::tempdir().expect("a temporary directory");
    let store = store.path().to_str().expect("UTF-8");
    let mut program = catena();
    program.env("CATENA_BACKUP_STORE", store);
    program.env("CATENA_BACKUP_INTERVAL", "200ms");
    let source = Secure::start_with(program);
    let (_, root) = with_root(&source).await;
    root.ok(add_user("web", "old")).await;
    root.ok(change_password("web", "new")).await;
    root.put("key", "1").await;
    let now_ms = catena_daemon::clock::wall_ms();
    wait_until("the backup has all changes", || {
        let listed = source.admin(&format!("backup list {store} --output json"));
        let last = listed
            .lines()
            .last()
            .and_then(|line| serde_json::from_str(line).ok());
        let last: serde_json::Value = last.unwrap_or_default();
        let mut windows = last["restorable"].as_array().into_iter().flatten();
        // Users are backed up one round later than keys.
        windows.any(|window| window["to_ms"].as_u64() > Some(now_ms + 1000))
    });
    drop(source);

    let target = Secure::start();
    target.admin(&format!("backup restore {store}"));
    let anonymous = Port::at(target.addr, &target.anonymous);
    token(&anonymous, "web", "new").await;
    anonymous
        .once_refused(login("web", "old"), "authentication failed")
        .await;
    let root = target.with_token(&token(&anonymous, "root", "top").await);
    assert_eq!(root.once_served(get("key")).await.count, 1);
    assert_eq!(root.ok(AuthUserListRequest {}).await.users, ["root", "web"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn passwords_need_tls_unless_the_operator_allows_plaintext() {
    let mut program = catena();
    program.env("CATENA_PLAINTEXT_PASSWORDS", "true");
    let mut secure = Secure::start_with(program);
    secure.add_user("default", "--read-write resp/0/ --read-write @");
    set_password(&secure.cluster, "default", "two words\r\n \r\n");

    let mut redis = Connection::open(secure.cluster.resp_addr(1));
    redis.run("SET k 1").expect_error("NOAUTH");
    redis.run("AUTH wrong").expect_error("WRONGPASS");
    redis
        .call(&["AUTH", "other", "two words"])
        .expect_error("WRONGPASS");
    assert_eq!(redis.call(&["AUTH", "", "two words"]), Value::ok());
    assert_eq!(redis.call(&["AUTH", "two words"]), Value::ok());
    assert_eq!(redis.run("SET k 1"), Value::ok());
    let plain = Port::at(secure.addr, &Credentials::default());
    plain
        .refuses(get("k"), Code::InvalidArgument, "user name is empty")
        .await;
    let session = token(&plain, "default", "two words").await;
    let user = Port::at(
        secure.addr,
        &Credentials::default().header("token", &session),
    );
    user.once_served(put("k", "1")).await;
    let members = user.ok(MemberListRequest::default()).await.members;
    assert!(members[0].client_ur_ls[0].starts_with("http://"));

    let metrics = |token: &str| {
        let header = format!("authorization: Bearer {token}\r\n");
        http::send(&secure.addr.to_string(), "GET /metrics", &header, "")
    };
    assert_eq!(
        [metrics("none").status, metrics(&session).status],
        [401, 403]
    );
    let page = metrics(&secure.admin("user add grafana --role monitor"));
    assert!(page.body.contains("catena_etcd_keys 1"), "{}", page.body);

    secure.admin("user password default --remove");
    redis.run("GET k").expect_error("NOAUTH");
    set_password(&secure.cluster, "default", "new");
    secure.cluster.kill(1);
    let off = ("CATENA_PLAINTEXT_PASSWORDS".into(), "false".into());
    secure.cluster.restart_with_env(1, &[], &[off]);
    token(&Port::at(secure.addr, &secure.anonymous), "default", "new").await;
    assert_eq!(
        plain.once_refused(login("default", "new"), "TLS").await,
        REFUSED
    );
    let mut redis = Connection::open(secure.cluster.resp_addr(1));
    redis
        .run("AUTH new")
        .expect_error("ERR this port requires TLS");
}
