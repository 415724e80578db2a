//! The files in `deploy/monitoring`, checked with promtool and with a Prometheus server that
//! scrapes a cluster.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::{Child, Command};

use catena_proto::errors::Reason;
use catena_testkit::{http, poll_until, wait_until};
use serde_json::Value;

use crate::harness::{Cluster, Process, finish, write};
use catena_testkit::require::skip;

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/monitoring");

/// Returns true if Prometheus is installed, and otherwise skips the test.
pub(super) fn has_prometheus() -> bool {
    let runs = |program| Command::new(program).arg("--version").output().is_ok();
    let is_installed = runs("promtool") && runs("prometheus");
    if !is_installed {
        skip("prometheus", "`prometheus` or `promtool` is not in PATH");
    }
    is_installed
}

fn shipped(name: &str) -> String {
    std::fs::read_to_string(Path::new(DIR).join(name)).expect("a file of the repository")
}

/// A Prometheus server on a loopback port.
struct Prometheus {
    child: Child,
    http: String,
}

impl Prometheus {
    /// Starts a server in `dir` with an example config, whose targets become those of `cluster`.
    fn start(dir: &Path, example: &str, cluster: &Cluster) -> Self {
        let mut config = shipped(example).replace("15s", "1s");
        let ready = cluster.ready();
        for (port, processes) in [(7402, &ready.nodes), (7502, &ready.masters)] {
            let examples = format!("host-1:{port}, host-2:{port}, host-3:{port}");
            let targets = processes
                .iter()
                .map(|process: &Process| process.http.as_str());
            config = config.replace(&examples, &targets.collect::<Vec<_>>().join(", "));
        }
        assert!(!config.contains("host-"), "a target remains: {config}");
        write(dir, "prometheus.yml", &config);
        write(dir, "alerts.yml", &shipped("alerts.yml"));
        let log = dir.join("prometheus.log");
        let child = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg("--web.listen-address=127.0.0.1:0")
            .current_dir(dir)
            .stderr(File::create(&log).expect("a log"))
            .spawn();
        let mut server = Self {
            child: child.expect("Prometheus starts"),
            http: String::new(),
        };
        let read_log = || std::fs::read_to_string(&log).unwrap_or_default();
        let listens = poll_until(|| {
            let log = read_log();
            let address = log.split_once("\"Listening on\" address=");
            let address = address.and_then(|(_, rest)| rest.split_once('\n'));
            address
                .map(|parts| server.http = parts.0.to_owned())
                .is_some()
        });
        assert!(listens, "{}", read_log());
        server
    }

    /// Returns true if `query` returns at least one number. NaN is not one.
    #[track_caller]
    fn has_data(&self, query: &str) -> bool {
        let counted = format!("count(({query}) > -Inf)");
        let encoded: String = counted.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let response = http::get(&self.http, &format!("/api/v1/query?query={encoded}")).body;
        assert!(!response.contains("\"errorType\""), "{query}: {response}");
        response.contains("\"result\":[{")
    }

    #[track_caller]
    fn wait_for(&self, query: &str) {
        wait_until(query, || self.has_data(query));
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
}

/// Returns the queries of all panels and variables, with values in place of the variables.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&shipped("dashboard.json")).expect("JSON");
    let list = |value: &Value| value.as_array().expect("a list").clone();
    let text = |value: &Value| value.as_str().expect("a query").to_owned();
    let (mut queries, variables) = (Vec::new(), list(&dashboard["templating"]["list"]));
    assert_eq!(variables[0]["type"], "datasource");
    for variable in &variables[1..] {
        assert_eq!(variable["datasource"]["uid"], "${datasource}");
        let query = text(&variable["query"]).replace("label_values(", "");
        let (series, label) = query.rsplit_once("}, ").expect("a selector and a label");
        queries.push(format!("{series}, {}!=\"\"}}", label.trim_end_matches(')')));
    }
    for panel in list(&dashboard["panels"]) {
        if panel["type"] == "row" {
            assert_eq!(panel["collapsed"], false, "this test would miss its panels");
            continue;
        }
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{panel}");
        queries.extend(
            list(&panel["targets"])
                .iter()
                .map(|target| text(&target["expr"])),
        );
    }
    let fill = |query: &String| {
        let query = query.replace("$__rate_interval", "5m");
        let query = query.replace("$cluster", "production");
        query.replace("$instance", ".+")
    };
    queries.iter().map(fill).collect()
}

#[test]
#[ignore = "slow"]
fn every_alert_has_advice_and_a_test_that_promtool_passes() {
    let (rules, tests) = (shipped("alerts.yml"), shipped("alerts_test.yml"));
    let manual = shipped("../../docs/operations/monitoring.md");
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty());
    for rule in alerts {
        let name = words(rule).next().expect("a name");
        for key in ["severity: ", "summary: ", "action: "] {
            assert!(rule.contains(key), "{name} has no {key}");
        }
        let quiet = format!("{{alertname: {name}, ");
        let firing = format!("ALERTS{{alertname=\"{name}\", alertstate=\"firing\"}}");
        assert!(tests.contains(&quiet) && tests.contains(&firing), "{name}");
        assert!(manual.contains(name), "the manual does not list {name}");
    }
    let reasons = rules.split("reason=~\"").skip(1);
    for reason in reasons.flat_map(|rest| rest.split('"').take(1).flat_map(words)) {
        let exists = Reason::from_name(reason).is_some() || reason == "CANCELLED";
        assert!(exists, "there is no reason {reason}");
    }
    if has_prometheus() {
        let mut promtool = Command::new("promtool");
        promtool.args(["test", "rules", "alerts_test.yml"]);
        finish(promtool.current_dir(DIR), b"").ended(0);
    }
}

#[test]
#[ignore = "slow"]
fn every_query_of_the_dashboard_and_metric_of_the_rules_has_data_in_a_secured_cluster() {
    if !has_prometheus() {
        return;
    }
    let scratch = tempfile::tempdir().expect("a directory");
    let (dir, cluster_dir) = (scratch.path(), scratch.path().join("cluster"));
    let cluster_flag = format!("--dir={}", cluster_dir.display());
    let backup_flag = format!("--backup-store={}", dir.join("backup").display());
    let size = ["--masters", "1", "--nodes", "2"];
    let cluster = Cluster::start(&[&size[..], &["--secure", &cluster_flag, &backup_flag]].concat());
    let run = |line: &str| cluster.run_as_printed(false, &line.split(' ').collect::<Vec<_>>());
    let token = run("user add prometheus --role monitor").ended(0).text();
    let token_file = write(dir, "monitor.token", &token);
    std::fs::copy(cluster_dir.join("certs/ca.pem"), dir.join("ca.pem")).expect("copied");
    let prometheus = Prometheus::start(dir, "prometheus-secure.yml", &cluster);

    // A query may have data although one of its metrics has none, so each is also queried alone.
    let mut missing: BTreeSet<String> = dashboard_queries().into_iter().collect();
    let both = shipped("alerts.yml") + &shipped("dashboard.json");
    let is_metric = |word: &&str| word.starts_with("catena_") || word.starts_with("process_");
    missing.extend(words(&both).filter(is_metric).map(str::to_owned));
    // Only a standby has this metric.
    missing.retain(|query| !query.contains("catena_standby_lag_seconds"));
    prometheus.wait_for("sum(up) == 3");
    let has_all = poll_until(|| {
        run("bench --workload mix --clients 4 --keys 100 --seconds 2").ended(0);
        // The role `monitor` may not read keys.
        run(&format!("get k --token-file {token_file}")).ended(7);
        missing.retain(|query| !prometheus.has_data(query));
        missing.is_empty()
    });
    assert!(has_all, "no data: {missing:#?}");

    write(&cluster.node(1).dir, "deny.txt", "not an identity\n");
    write(&cluster.master(1).dir, "deny.txt", "not an identity\n");
    for alert in ["CatenaNodeAlarm", "CatenaMasterAlarm"] {
        let labels = format!("alertname=\"{alert}\", alarm=\"DENY_FILE_INVALID\"");
        prometheus.wait_for(&format!("ALERTS{{{labels}}}"));
    }
}

#[test]
#[ignore = "slow"]
fn dead_processes_raise_their_alerts_in_a_plaintext_cluster() {
    if !has_prometheus() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = Cluster::start(&["--masters", "1", "--shards", "2"]);
    let prometheus = Prometheus::start(dir.path(), "prometheus.yml", &cluster);
    // A pending alert counts: the rules' tests cover the delay until it fires.
    let alert = |name| format!("ALERTS{{alertname=\"Catena{name}\", cluster=\"production\"}}");
    let failures = "ProcessDown|NoLeader|ChainsUnderReplicated|NodesNotReporting";
    let failures = format!("ALERTS{{alertname=~\"Catena({failures})\"}}");
    prometheus.wait_for(&format!("sum(up) == 4 unless on () {failures}"));

    cluster.kill(3);
    for name in ["ProcessDown", "ChainsUnderReplicated", "NodesNotReporting"] {
        prometheus.wait_for(&alert(name));
    }
    prometheus.wait_for("catena_master_chains_under_replicated == 2");
    prometheus.wait_for("catena_master_nodes_down == 1");
    cluster.kill_master(1);
    prometheus.wait_for(&alert("NoLeader"));
}
