//! The commands of `etcdctl`, without faults.

use catena_testkit::wait_until;
use rustix::process::Signal;

use super::{
    Etcdctl, add_user_with_password, endpoint, endpoints, isolated, retry_until, wait_printed,
};
use crate::etcd::locks::{Waiting, campaign, grant_all, leader, lock, unlock};
use crate::etcd::port::Port;
use crate::harness::{Cluster, finish, signal};

/// Runs the `etcdctl` line that `catena dev` printed, which must show three members and one leader.
fn run_printed_line(cluster: &Cluster, etcdctl: &Etcdctl) {
    let printed = cluster.dev_output();
    let mut lines = printed.lines().map(str::trim);
    let line = lines.find(|line| line.starts_with("etcdctl "));
    let mut shell = isolated("/bin/sh");
    shell.env("PATH", etcdctl.program.parent().expect("a directory"));
    shell.args(["-c", line.expect("a line for etcdctl")]);
    let status = finish(&mut shell, b"").ended(0).text();
    let mut is_leader = Vec::from_iter(status.lines().filter_map(|line| line.split(", ").nth(4)));
    is_leader.sort_unstable();
    assert_eq!(is_leader, ["false", "false", "true"], "{status}");
}

#[test]
#[ignore = "slow"]
fn the_commands_of_etcdctl_work() {
    let Some(program) = Etcdctl::find() else {
        return;
    };
    let cluster = Cluster::start(&[]);
    let etcdctl = Etcdctl::new(&program, &endpoints(&cluster, ""));
    run_printed_line(&cluster, &etcdctl);
    transactions_and_watches(&etcdctl);
    leases(&etcdctl);
    locks(&etcdctl);
    elections(&etcdctl);
    maintenance(&etcdctl, &cluster);
}

fn transactions_and_watches(etcdctl: &Etcdctl) {
    let first = etcdctl.json("put app/a 1")["header"]["revision"].clone();
    let watch = etcdctl.start(&format!("watch --prefix app/ --prev-kv --rev {first}"));
    let txn = b"value(\"app/a\") = \"1\"\n\nput app/a 2\nget app/a\n\ndel app/a\n\n";
    let run_txn = || etcdctl.run_with_input("txn", txn).ended(0).text();
    assert_eq!(run_txn(), "SUCCESS\n\nOK\n\napp/a\n2\n");
    assert_eq!(run_txn(), "FAILURE\n\n1\n");
    let events = "PUT\napp/a\n1\nPUT\napp/a\n1\napp/a\n2\nDELETE\napp/a\n2\napp/a\n\n";
    wait_printed(&watch, events);
    assert_eq!(watch.log(), events);

    let old = format!("get app/a --rev {first}");
    assert_eq!(etcdctl.run(&old), "app/a\n1\n");
    let now = &etcdctl.json("get app/a")["header"]["revision"];
    etcdctl.run(&format!("compact {now}"));
    etcdctl.fails(&old, "required revision has been compacted");
    let old = format!("watch app/a --rev {first}");
    etcdctl.fails(&old, "required revision has been compacted");
}

fn leases(etcdctl: &Etcdctl) {
    let kept = etcdctl.grant(5);
    let renewing = etcdctl.start(&format!("lease keep-alive {kept}"));
    wait_printed(&renewing, "keepalived with TTL(5)");
    etcdctl.run(&format!("put leased/kept 1 --lease {kept}"));
    // The later lease would outlast the first if that were not renewed.
    let left = etcdctl.grant(5);
    etcdctl.run(&format!("put leased/left 1 --lease {left}"));
    retry_until("a lease ends", || etcdctl.run("get leased/left").is_empty());
    assert_eq!(etcdctl.run("get --prefix leased/"), "leased/kept\n1\n");
    let time_to_live = |id| etcdctl.run(&format!("lease timetolive --keys {id}"));
    assert!(time_to_live(&left).contains("already expired"));
    let shown = time_to_live(&kept);
    let has_both = shown.contains("TTL(5s)") && shown.contains("attached keys([leased/kept])");
    assert!(has_both, "{shown}");
    assert!(etcdctl.run("lease list").contains(&kept));

    let revoke = format!("lease revoke {kept}");
    etcdctl.run(&revoke);
    assert_eq!(etcdctl.run("get --prefix leased/"), "");
    wait_printed(&renewing, "expired or revoked");
    etcdctl.fails(&revoke, "requested lease not found");
}

fn wait_candidates(etcdctl: &Etcdctl, name: &str) {
    retry_until("the second candidate has a key", || {
        etcdctl.json(&format!("get --prefix {name}/"))["count"] == 2
    });
}

fn locks(etcdctl: &Etcdctl) {
    let holder = etcdctl.start("lock mutex");
    wait_printed(&holder, "mutex/");
    let mut waiter = etcdctl.start("lock mutex /bin/echo locked");
    wait_candidates(etcdctl, "mutex");
    assert_eq!(waiter.log(), "");
    signal(holder.pid(), Signal::INT);
    assert_eq!(waiter.wait_exit(), Some(0));
    assert_eq!(waiter.log(), "locked\n");
    assert_eq!(etcdctl.run("get --prefix mutex/"), "");
}

fn elections(etcdctl: &Etcdctl) {
    let observer = etcdctl.start("elect --listen vote");
    let first = etcdctl.start("elect vote first");
    wait_printed(&first, "first");
    wait_printed(&observer, "first");
    let second = etcdctl.start("elect vote second");
    wait_candidates(etcdctl, "vote");
    assert_eq!(second.log(), "");
    signal(first.pid(), Signal::INT);
    wait_printed(&second, "second");
    wait_printed(&observer, "second");
}

#[tokio::test]
#[ignore = "slow"]
async fn etcdctl_shares_locks_and_elections_with_the_services() {
    let Some(program) = Etcdctl::find() else {
        return;
    };
    let cluster = Cluster::start(&["--nodes", "2"]);
    let etcdctl = Etcdctl::new(&program, &endpoint(&cluster, 1));
    let port = Port::of(&cluster, 2).await;
    grant_all(&port, [0xa]).await;

    let holder = etcdctl.start("lock mutex");
    wait_printed(&holder, "mutex/");
    let waiting = Waiting::start(&port, lock("mutex", 0xa), "mutex/a").await;
    assert!(waiting.is_pending());
    signal(holder.pid(), Signal::INT);
    waiting.end().await.expect("a grant");
    let mut waiter = etcdctl.start("lock mutex /bin/echo locked");
    wait_candidates(&etcdctl, "mutex");
    assert_eq!(waiter.log(), "");
    port.ok(unlock("mutex/a")).await;
    assert_eq!(waiter.wait_exit(), Some(0));
    assert_eq!(waiter.log(), "locked\n");

    port.ok(campaign("vote", 0xa, "service")).await;
    wait_printed(&etcdctl.start("elect --listen vote"), "vote/a\nservice\n");
    let candidate = etcdctl.start("elect vote recipe");
    wait_candidates(&etcdctl, "vote");
    assert_eq!(candidate.log(), "");
    port.ok(unlock("vote/a")).await;
    wait_printed(&candidate, "recipe");
    let waiting = Waiting::start(&port, campaign("vote", 0xa, "again"), "vote/a").await;
    let elected = port.ok(leader("vote")).await.kv.expect("a leader");
    assert!(elected.value == "recipe" && waiting.is_pending());
    signal(candidate.pid(), Signal::INT);
    waiting.end().await.expect("elected");
}

fn maintenance(etcdctl: &Etcdctl, cluster: &Cluster) {
    wait_until("every listener is a member", || {
        let members = etcdctl.run("member list");
        let urls = Vec::from_iter(members.lines().filter_map(|line| line.split(", ").nth(4)));
        urls.join(",") == endpoints(cluster, "http://")
    });
    // With `--cluster`, etcdctl sends each member's URL as the `:authority`.
    for (args, line) in [
        ("endpoint health --cluster", "is healthy"),
        ("endpoint status --cluster", ", 3.6."),
        ("defrag", "Finished defragmenting"),
    ] {
        let finished = etcdctl.run_with_input(args, b"").ended(0);
        let output = finished.text() + &finished.stderr;
        assert_eq!(output.matches(line).count(), 3, "{output}");
    }
    assert_eq!(etcdctl.run("alarm list"), "");
    etcdctl.fails("member remove 1", "code = Unimplemented");
    etcdctl.fails("member remove 1", "use `catena add-host`");
    etcdctl.fails("user list", "needs the credentials of an admin");
    assert_eq!(etcdctl.run("alarm disarm"), "");
    let hashes = etcdctl.run("endpoint hashkv --cluster");
    let hashes = Vec::from_iter(hashes.lines().filter_map(|line| line.split(", ").nth(1)));
    assert_eq!(hashes, [hashes[0]; 3]);
    let one = Etcdctl::new(&etcdctl.program, &endpoint(cluster, 1));
    one.fails("snapshot save copy.db", "use `catena backup`");
}

#[test]
#[ignore = "slow"]
fn etcdctl_has_the_rights_of_its_user() {
    let Some(program) = Etcdctl::find() else {
        return;
    };
    let cluster = Cluster::start_with_masters(&["--secure"]);
    let anonymous = || Etcdctl::secure(&program, &cluster);
    run_printed_line(&cluster, &anonymous());

    let password = add_user_with_password(&cluster, "shop", "/shop/");
    let user = anonymous().with(format!("--user=shop:{password}"));
    let first = &user.json("put /shop/a 1")["header"]["revision"];
    assert_eq!(user.run("get --prefix /shop/"), "/shop/a\n1\n");
    let watch = user.start(&format!("watch --prefix /shop/ --rev {first}"));
    wait_printed(&watch, "PUT\n/shop/a\n1\n");
    assert_eq!(user.run("lock /shop/mutex /bin/echo locked"), "locked\n");

    user.fails("put /other 1", "permission denied");
    user.fails("get --prefix /", "permission denied");
    anonymous().fails("get /shop/a", "user name is empty");
    let mistyped = anonymous().with("--user=shop:mistyped");
    mistyped.fails("get /shop/a", "invalid user ID or password");
}
