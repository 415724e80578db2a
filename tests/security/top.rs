//! The access rules for the keys in `catena top`, and for closing connections.

use catena_testkit::wait_until;

use crate::harness::wire::Value;
use crate::security::cluster::{MASTER, NODES, SecureCluster};

/// A script that is always slow.
const SLOW: &str = "local n = 0 for i = 1, 2e7 do n = n + i end return 1";

#[test]
fn a_caller_sees_only_the_keys_that_it_may_read_and_only_an_admin_disconnects() {
    let cluster = SecureCluster::start();
    let alice = cluster.add_user("alice", "--read-write resp/0/");
    let bob = cluster.add_user("bob", "--read resp/0/open:");
    let watcher = cluster.admin("user add watcher --role monitor --role bob");
    let mut clients = NODES.map(|node| cluster.logged_in(node, &alice));
    let mut bystander = cluster.logged_in(NODES[0], &bob);
    let mut send = || {
        for client in &mut clients {
            assert_eq!(client.run("MSET open:1 v secret:1 v"), Value::ok());
        }
    };
    let page = |process, token: &str| {
        let path = "/console/top/requests";
        cluster
            .bearer(token)
            .http("GET", &cluster.http(process), path)
    };

    send();
    let all = cluster.admin("top");
    assert!(
        all.contains("secret:1") && all.contains("user/alice"),
        "{all}"
    );
    assert!(
        !all.contains("resp/0/"),
        "a listener's request is counted: {all}"
    );
    send();
    let some = cluster.with_token(&watcher, &["top"]).ended(0).text();
    assert!(
        some.contains("open:1") && some.contains("left out"),
        "{some}"
    );
    assert!(!some.contains("secret"), "{some}");
    cluster.with_token(&alice, &["top"]).ended(7);
    assert_eq!(page(NODES[0], &alice).0, 403);
    for (process, text) in [(NODES[0], "open:1"), (MASTER, "user/alice")] {
        wait_until(&format!("the console of {process} shows {text}"), || {
            send();
            let (_, body) = page(process, &watcher);
            assert!(!body.contains("secret"), "{body}");
            body.contains(text)
        });
    }

    clients[0].call(&["EVAL", SLOW, "2", "secret:1", "open:1"]);
    let mut monitor = cluster.logged_in(NODES[0], &watcher);
    let has_logged = |log: Value, words: &[&str]| {
        let mut entries = log.items().iter();
        entries.any(|entry| entry.items()[3] == Value::bulks(words))
    };
    let line = "SLOWLOG GET -1";
    assert!(has_logged(
        clients[0].run(line),
        &["eval", "secret:1", "open:1"]
    ));
    assert!(has_logged(monitor.run(line), &["eval", "open:1"]));
    assert!(!has_logged(bystander.run(line), &["eval", "open:1"]));
    for line in ["SLOWLOG RESET", "CLIENT KILL USER alice"] {
        monitor.run(line).expect_error("NOPERM");
    }

    let disconnect = ["disconnect", "--user", "alice"];
    cluster.with_token(&watcher, &disconnect).ended(7);
    // The connections on which the listeners act for the user are not the user's.
    let closed = cluster.as_admin(&disconnect).ended(0).text();
    assert_eq!(closed, format!("closed {} connections\n", NODES.len()));
    assert!(clients.iter_mut().all(|client| client.is_closed()));
    assert_eq!(bystander.run("GET open:1"), Value::bulk("v"));
}
