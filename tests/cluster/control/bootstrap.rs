//! The first start of a cluster from config files: what it waits for, masters that disagree, and
//! masters that lose their directories while `bootstrap` is still set.

use std::collections::BTreeMap;

use catena_testkit::wait_until;
use serde_json::Value;
use tempfile::TempDir;

use crate::harness::daemon::Daemon;
use crate::harness::{self, Finished};

/// Two masters and two nodes on loopback addresses of their own.
struct Site {
    daemons: BTreeMap<String, Daemon>,
    dir: TempDir,
    /// The addresses without their last digit, which is the process's ID.
    prefix: String,
}

impl Site {
    /// `test` keeps the tests of this process apart, and the process ID keeps processes apart.
    fn new(test: u8) -> Self {
        let [_, _, high, low] = std::process::id().to_be_bytes();
        Self {
            daemons: BTreeMap::new(),
            dir: tempfile::tempdir().expect("a directory"),
            prefix: format!("127.{high}.{low}.{test}"),
        }
    }

    /// Starts or restarts a process, with `keys` added to its file.
    fn start(&mut self, role: &str, id: u8, keys: &str) {
        let (name, prefix) = (format!("{role}-{id}"), &self.prefix);
        self.daemons.remove(&name);
        let dir = self.dir.path().join(&name);
        let port = if role == "node" { 7401 } else { 7501 };
        let text = format!(
            "cluster_id = '00ea7ad084baf44435da3f1784dbee5b'\n{role}_id = {id}\ndir = {dir:?}\n\
             listen = '{prefix}{id}:{port}'\nhttp = '{prefix}{id}:0'\n\
             masters = ['{prefix}1:7501', '{prefix}2:7501']\n{keys}"
        );
        let file = harness::write(self.dir.path(), &format!("{name}.toml"), &text);
        let mut command = harness::catena();
        command.args(["serve", role, "--config", &file, "--parent-pid"]);
        command.arg(std::process::id().to_string());
        let daemon = Daemon::start(&mut command, dir.with_extension("log"));
        self.daemons.insert(name, daemon);
    }

    fn wipe(&mut self, name: &str) {
        self.daemons.remove(name);
        std::fs::remove_dir_all(self.dir.path().join(name)).expect("removed");
    }

    fn run(&self, line: &str) -> Finished {
        let mut command = harness::catena();
        command.env("CATENA_ENDPOINTS", format!("{}1:7401", self.prefix));
        harness::finish(command.args(line.split(' ')), b"")
    }

    /// Waits until the output of a command contains `fragment`, and returns it.
    #[track_caller]
    fn wait_output(&self, line: &str, fragment: &str) -> String {
        let mut text = String::new();
        wait_until(&format!("`{line}` prints {fragment:?}"), || {
            let before = std::mem::replace(&mut text, self.run(line).text());
            if before != text {
                eprintln!("{text}");
            }
            text.contains(fragment)
        });
        text
    }

    fn status(&self) -> Value {
        self.run("status --output json").ended(0).json()
    }
}

const LAYOUT: &str = "bootstrap = true\nreplicas = 2\nshards = 4\n";

#[test]
#[ignore = "slow"]
fn masters_that_disagree_name_the_option_and_create_nothing() {
    let mut site = Site::new(1);
    let settings = harness::write(site.dir.path(), "settings.toml", "lease_ms = 800");
    let other = LAYOUT.replace('4', "8") + &format!("settings = {settings:?}");
    site.start("master", 1, LAYOUT);
    site.start("master", 2, &other);
    site.start("node", 1, "");
    site.start("node", 2, "");
    let difference = "`shards` is 4 on master 1 but 8 on master 2";
    let text = site.wait_output("status", difference);
    assert_eq!(text.matches(difference).count(), 1, "{text}");
    assert!(text.contains("`lease_ms` is ") && text.contains("but 800 on master 2"));
    for master in ["master-1", "master-2"] {
        wait_until("each master logs the difference", || {
            site.daemons[master].log().contains(difference)
        });
    }
    assert_eq!(site.status()["config_version"], 0);

    site.start("master", 2, LAYOUT);
    site.wait_output("status", "chains 4/4 healthy");
}

#[test]
fn status_says_what_a_new_cluster_waits_for() {
    let mut site = Site::new(2);
    site.start("node", 1, "");
    site.wait_output("status", "waiting: no master responds");
    let mut refused = String::new();
    wait_until("`put` reaches the node", || {
        refused = site.run("put k v --timeout 300ms").ended(5).stderr;
        refused.contains("is not known yet")
    });
    assert!(refused.contains("is not bootstrapped"), "{refused}");
    site.start("master", 2, LAYOUT);
    let missing = format!("master 1 at {}1:7501 is missing", site.prefix);
    let text = site.wait_output("status", &missing);
    assert!(text.contains("bootstrap is incomplete"), "{text}");
    assert!(!text.contains("writes continue"), "{text}");

    site.start("master", 1, LAYOUT);
    let registered = "1 of 2 nodes have registered";
    site.wait_output("status", &format!("waiting: {registered}"));
    site.wait_output(
        "status --output json",
        &format!(r#""waiting_for":["{registered}"#),
    );

    site.start("node", 2, "");
    site.wait_output("status", "chains 4/4 healthy");
    let status = site.status();
    assert!(!status.to_string().contains("BOOTSTRAP"), "{status}");
    assert_eq!(status.get("waiting_for"), None);
}

#[test]
fn wiped_masters_with_bootstrap_in_their_files_create_no_second_cluster() {
    let mut site = Site::new(3);
    for id in [1, 2] {
        site.start("master", id, LAYOUT);
        site.start("node", id, "");
    }
    site.wait_output("status", "chains 4/4 healthy");
    site.run("put k before --timeout 60s").ended(0);

    site.wipe("master-1");
    site.start("master", 1, LAYOUT);
    let master = site.daemons.get_mut("master-1").expect("started");
    assert_eq!(master.wait_exit(), Some(3), "{}", master.log());

    // No master remembers the cluster now, so they take the chains from the nodes.
    site.wipe("master-2");
    for id in [1, 2] {
        site.start("master", id, &LAYOUT.replace('4', "8"));
    }
    site.wait_output("events", "started from empty directories");
    site.wait_output("events", "thaw");
    site.wait_output("status", "chains 4/4 healthy");
    assert_eq!(site.run("get k --timeout 60s").text().trim(), "before");
    site.run("put k after --timeout 60s").ended(0);
}

#[test]
fn a_new_cluster_starts_with_the_scaling_switch_that_init_writes() {
    let mut site = Site::new(4);
    let written = site.dir.path().join("written");
    let init = ["init", "a", "b", "--plaintext", "--dir"];
    harness::finish(harness::catena().args(init).arg(&written), b"").ended(0);
    let config = std::fs::read_to_string(written.join("hosts/a/master.toml")).expect("a config");
    let switch = config.lines().find(|line| line.starts_with("scaling"));
    let layout = format!("{LAYOUT}{}\n", switch.expect("the key `scaling`"));
    for id in [1, 2] {
        site.start("master", id, &layout);
        site.start("node", id, "");
    }
    site.wait_output("status", "chains 4/4 healthy");
    site.wait_output("scaling status", "automatic splitting is on");
}
