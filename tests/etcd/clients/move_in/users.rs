//! An import with TLS, passwords and users on both sides.

use super::{RealEtcd, failed};
use crate::etcd::clients::{Etcdctl, admin, directory};
use crate::harness::{Cluster, write};

#[test]
#[ignore = "slow"]
fn an_import_brings_users_and_changes_none_that_exist() {
    let Some(program) = Etcdctl::find() else {
        return;
    };
    let cluster = Cluster::start(&["--secure", "--masters", "1", "--nodes", "1"]);
    let certs = directory(&cluster).join("certs").display().to_string();
    let flags = [
        format!("--cert-file={certs}/node-1.pem"),
        format!("--key-file={certs}/node-1.key"),
    ];
    let Some(etcd) = RealEtcd::start_3_5(&[&flags[0], &flags[1]]) else {
        return;
    };
    let old = Etcdctl::new(&program, &format!("https://{}", etcd.addr));
    let old = old.with(format!("--cacert={certs}/ca.pem"));
    for line in [
        "put /app/x 1",
        "put /secret 2",
        "role add app",
        "role grant-permission app readwrite /app/ --prefix",
        "role grant-permission app read /single",
        "user add root:top",
        "user add web:old",
        "user add shop:old",
        "user add idle:old",
        "user add fired:old",
        "user grant-role root root",
        "user grant-role web app",
        "user grant-role shop app",
        "auth enable",
    ] {
        old.run(line);
    }
    admin(&cluster, "user add shop --role monitor").ended(0);
    let shop = admin(&cluster, "user show shop --output json")
        .ended(0)
        .json();
    let dir = etcd.dir.path();
    write(dir, "root.password", "top\n");
    write(dir, "web.password", "old");
    write(dir, "users.txt", "root:top\nweb:a:b\nshop:own\nfired:old\n");
    let import = |user: &str, flags: &str| {
        let tls = format!("--etcd-ca-file {certs}/ca.pem --passwords-file users.txt");
        let login = format!("--etcd-user {user} --etcd-password-file {user}.password");
        etcd.import(&cluster, &format!("{tls} {login} {flags}"))
    };
    failed(etcd.import(&cluster, ""), 5, "source_unavailable");
    failed(import("web", "--prefix /app/"), 7, "source_refused");
    failed(import("web", "--users none"), 7, "source_refused");
    assert!(failed(import("root", ""), 1, "users_refused").contains("/single"));

    // A user of a prefix can follow and copy it.
    let own = "--etcd-user web --etcd-password-file web.password --users none";
    let own = format!("--etcd-ca-file {certs}/ca.pem --prefix /app/ {own}");
    let open = Cluster::start(&["--nodes", "1"]);
    assert!(failed(etcd.import(&open, &own), 1, "refused").contains("anyone"));
    etcd.import(&open, &format!("{own} --allow-open")).ended(0);
    drop(open);
    let mut follower = etcd.follow(&cluster, &own);
    let root = old.with("--user=root:top");
    root.run("put /app/y 3");
    let is_copied = || admin(&cluster, "get etcd/default/k//app/y").status == 0;
    catena_testkit::wait_until("the key is copied", is_copied);
    assert_eq!(etcd.import(&cluster, &own).ended(0).json()["keys"], 2);
    assert_eq!(follower.wait_exit(), Some(0));
    admin(&cluster, "del --prefix etcd/default/ --yes").ended(0);

    // The users are those of the last step.
    let flags = format!("--etcd-ca-file {certs}/ca.pem --passwords-file users.txt --users partial");
    let follower = etcd.follow(
        &cluster,
        &format!("{flags} --etcd-user root --etcd-password-file root.password"),
    );
    let is_refused = |user| {
        follower
            .log()
            .contains(&format!("--passwords-file has for {user}"))
    };
    assert_eq!([is_refused("web"), is_refused("root")], [true, false]);
    // A last step that is refused adds none.
    let users = || admin(&cluster, "user list").ended(0).text();
    let before = users();
    std::thread::scope(|scope| {
        let finishing = scope.spawn(|| import("root", "--users partial --finish --quiet-time 3s"));
        while !finishing.is_finished() {
            root.run("put /app/y 4");
        }
        failed(finishing.join().expect("a result"), 6, "source_changed");
    });
    assert_eq!(users(), before);
    root.run("user delete fired");
    let warnings = import("root", "--users partial --finish").ended(0).stderr;
    for part in [
        "/single",
        "user idle has no password",
        "called shop@default",
    ] {
        assert!(warnings.contains(part), "{warnings}");
    }
    assert_eq!(admin(&cluster, "user show shop --output json").json(), shop);
    let login = |user: &str| Etcdctl::secure(&program, &cluster).with(format!("--user={user}"));
    assert_eq!(
        login("root:top").run("user list"),
        "idle\nroot\nshop\nweb\n"
    );
    for user in ["web:a:b", "shop:own"] {
        assert_eq!(login(user).run("get /app/x"), "/app/x\n1\n");
        login(user).fails("get /secret", "permission denied");
    }
    login("idle:old").fails("get /app/x", "invalid user ID or password");
}
