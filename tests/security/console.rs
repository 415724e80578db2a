//! The web console of a secured cluster: logging in, and the calls that processes make for it.

use base64::prelude::{BASE64_STANDARD, Engine};
use catena_testkit::wait_until;
use serde_json::Value;

use crate::security::cluster::{MASTER, NODES, SecureCluster};

#[test]
fn a_monitor_logs_in_with_a_password_or_a_certificate_and_sees_the_leaders_events() {
    let cluster = SecureCluster::start();
    let monitor = cluster.admin("user add watcher --role monitor");
    let user = cluster.add_user("alice", "--read-write a/");
    let basic = |encoded: &str| {
        let value = format!("Basic {encoded}");
        cluster.anonymous().header("authorization", &value)
    };
    let login = |token: &str| basic(&BASE64_STANDARD.encode(format!("anyone:{token}")));

    for (process, credentials) in [
        (NODES[0], login(&monitor)),
        (MASTER, cluster.holder("user/watcher")),
    ] {
        let (addr, mut state) = (cluster.http(process), Value::Null);
        wait_until(&format!("{process} shows the whole cluster"), || {
            let (_, body) = credentials.http("GET", &addr, "/console/state");
            state = serde_json::from_str(&body).unwrap_or_default();
            let responds = |node: usize| state["nodes"][node]["responds"] == true;
            state["details_as_of_ms"].is_u64() && (0..NODES.len()).all(responds)
        });
        let events = state["events"].as_array().expect("events");
        assert!(
            events.iter().any(|event| event["actor"] == "admin/root"),
            "{state}"
        );
        assert_eq!(credentials.http("GET", &addr, "/").0, 200);
        assert_eq!(credentials.http("GET", &addr, "/console/none.js").0, 404);
        assert_eq!(credentials.http("POST", &addr, "/console/state").0, 405);
    }

    let addr = cluster.http(NODES[0]);
    for (credentials, reason) in [
        (cluster.anonymous(), "no credentials"),
        (login(&user), "user/alice may not"),
        (login("secret"), "malformed"),
        (login("new\nline"), "malformed"),
        (basic("not base64"), "malformed"),
    ] {
        let (status, body) = credentials.http("GET", &addr, "/");
        assert_eq!(status, 401, "{body}");
        assert!(body.contains(reason) && body.contains("log in"), "{body}");
    }
    assert_eq!(login(&monitor).http("GET", &addr, "/metrics").0, 401);
}
