//! `catena user`, `role`, `whoami` and `security status` on a secured cluster.

use catena_testkit::wait_until;
use rustix::process::Signal;
use serde_json::json;

use crate::harness::{Cluster, Finished, catena, finish, is_alive, signal};

/// Runs a command line as the admin, or with only `token`.
fn run(cluster: &Cluster, token: Option<&str>, line: &str) -> Finished {
    let printed = cluster.dev_output();
    let lines = printed.lines();
    let variables = lines.filter_map(|line| line.strip_prefix("export ")?.split_once('='));
    let mut command = catena();
    command.envs(variables).args(line.split(' '));
    if let Some(token) = token {
        command.env_remove("CATENA_CERT_FILE");
        command.env_remove("CATENA_KEY_FILE");
        command.env("CATENA_TOKEN", token);
    }
    finish(&mut command, b"")
}

#[test]
fn users_get_rights_rotate_tokens_and_are_removed() {
    let mut cluster = Cluster::start_with_masters(&["--secure", "--nodes", "2"]);
    let admin = |line: &str| run(&cluster, None, line);
    let user = |token: &str, line: &str| run(&cluster, Some(token), line);
    admin("role add orders --read-write orders/ --hex --read ff").ended(2);
    admin("role add orders --read-write orders/ --read catalog/").ended(0);

    // A refused change leaves no token behind.
    let scratch = tempfile::tempdir().expect("a directory");
    let file = scratch.path().join("token");
    let save = format!("--save-token {}", file.display());
    admin(&format!("user add alice --role typo {save}")).ended(3);
    assert!(!file.exists());

    // Each change is in effect on every node when its command returns.
    let old = admin("user add alice --role orders").ended(0).text();
    user(&old, "put orders/1 x").ended(0);
    user(&old, "put catalog/1 x").ended(7);
    let me = user(&old, "whoami --output json").ended(0).json();
    assert_eq!(me["identity"], "user/alice");
    let catalog = json!({"prefix": "catalog/", "read": true, "write": false});
    assert_eq!(me["grants"][0], catalog);
    let mistaken = admin(&format!("user remove {}", old.trim())).ended(2);
    assert!(!mistaken.stderr.contains(old.trim()));

    let added = admin(&format!("user token add alice {save} --output json"));
    let added = added.ended(0).json();
    assert_eq!(added["nodes_behind"], json!([]));
    assert_eq!(added.get("token"), None);
    let new = std::fs::read_to_string(&file).expect("the token file");
    admin("user token revoke alice --oldest").ended(0);
    let alice = admin("user show alice --output json").ended(0).json();
    assert_eq!(alice["token_ids"], json!([added["token_id"]]));
    user(&old, "get orders/1").ended(7);
    admin("role revoke orders --write orders/").ended(0);
    user(&new, "put orders/1 y").ended(7);
    user(&new, "get orders/1").ended(0);

    // A line with a token is printed before the nodes are awaited.
    let bob = admin("user add bob --output json").ended(0).json();
    assert!(bob["token"].is_string() && bob["nodes_behind"].is_null());

    cluster.kill(2);
    let removed = run(&cluster, None, "user remove alice").ended(0).stderr;
    assert!(
        removed.contains("node 2") && removed.contains("`user/alice`"),
        "{removed}"
    );
    for master in &cluster.ready().masters {
        signal(master.pid, Signal::KILL);
        wait_until("the master is gone", || !is_alive(master.pid));
    }
    run(&cluster, Some(&new), "whoami").ended(7);
    let status = run(&cluster, None, "security status --output json");
    let (up, down): (Vec<_>, Vec<_>) =
        (status.ended(0).lines().into_iter()).partition(|line| line["error"].is_null());
    assert_eq!((up.len(), down.len()), (1, 4), "{up:?} {down:?}");
    let modes = json!([up[0]["process"], up[0]["tls"], up[0]["auth"]]);
    assert_eq!(modes, json!(["node/1", "require", "enforce"]));
    assert!(up[0]["denied"].as_u64() > Some(0), "{up:?}");
}
