//! The control plane of Kubernetes, over mutual TLS as a user who is not an admin.

mod control_plane;
mod kubeadm;

use catena_testkit::require;
use serde_json::{Value, json};

use self::control_plane::{ControlPlane, Programs};
use super::move_in::{RealEtcd, Switch};
use super::{add_user_as_in_the_guide, healthy_member, retry_until};
use crate::etcd::port::address;
use crate::harness::Cluster;
use crate::harness::standby::{Pair, wait_current};

const CONFIG_MAPS: &str = "/api/v1/namespaces/shop/configmaps";
const WIDGETS: &str = "/apis/example.test/v1/namespaces/shop/widgets";

#[test]
#[ignore = "slow"]
fn kubernetes_outlasts_the_head_a_listener_and_all_masters() {
    let Some(programs) = Programs::find() else {
        return;
    };
    let mut cluster = Cluster::start_with_masters(&["--secure"]);
    add_user_as_in_the_guide(&cluster);
    let kube = ControlPlane::start(programs, &cluster);
    kube.run("create namespace shop");
    let old_page = page_across_a_deletion(&kube, "healthy");
    refuse_a_stale_update(&kube, "healthy");
    let before_widgets = define_widgets(&kube);
    kube.run("create deployment web --image=none --replicas=2");
    kube.wait_count("replicasets", 1);
    kube.wait_count("pods", 2);
    check_no_storage_errors(&kube);

    // Every node is a member of the chain, and has a third of the API server's calls and watches.
    for (role, pods) in [("head", 3), ("middle", 4)] {
        let node = healthy_member(&cluster, role);
        cluster.kill(node);
        keep_working(&kube, role, pods);
        cluster.restart(node);
    }
    healthy_member(&cluster, "head");
    for master in 1..=3 {
        cluster.kill_master(master);
    }
    keep_working(&kube, "masters", 5);

    check_widgets_watched(&kube, &before_widgets);
    expire_an_event(&kube);
    retry_until("the revision of a page is compacted", || {
        let page = kube.kubectl(&old_page, &Value::Null);
        page.stderr.contains("(Expired)")
    });
    kube.run("delete namespace shop --timeout=60s");
    for resource in [
        "pods",
        "replicasets",
        "deployments",
        "configmaps",
        "widgets",
    ] {
        assert_eq!(kube.run(&format!("get {resource} --output name")), "");
    }
    kube.wait_ready();
}

#[test]
#[ignore = "slow"]
fn a_running_api_server_moves_in_from_etcd() {
    if require::skips_long_check() {
        return;
    }
    let (Some(programs), Some(etcd)) = (Programs::find(), RealEtcd::start_3_5(&[])) else {
        return;
    };
    let (cluster, switch) = (Cluster::start(&[]), Switch::to(etcd.addr));
    let kube = ControlPlane::start_at(programs, switch.addr);
    kube.run("create namespace shop");
    define_widgets(&kube);
    kube.run("create deployment web --image=none --replicas=2");
    let mut follower = etcd.follow(&cluster, "");
    keep_working(&kube, "before", 3);
    let objects = || {
        let all = kube.json("get namespaces,pods,widgets,configmaps,replicasets --output json");
        let items = all["items"].as_array().expect("items").iter();
        let identity = |item: &Value| json!([item["metadata"]["uid"], item["spec"], item["data"]]);
        Vec::from_iter(items.map(identity))
    };
    let (before, widget) = (objects(), kube.json("get widget before --output json"));

    switch.turn(None);
    etcd.import(&cluster, "--finish").ended(0);
    switch.turn(Some(address(&cluster, 1)));
    assert_eq!(follower.wait_exit(), Some(0));
    kube.wait_ready();
    assert_eq!(objects(), before);
    // The resource version from etcd is still valid, and the controllers' watches see new changes.
    kube.kubectl("replace --validate=false --filename -", &widget)
        .ended(0);
    keep_working(&kube, "after", 5);
    expire_an_event(&kube);
    etcd.import(&cluster, "--check").ended(0);
}

#[test]
#[ignore = "slow"]
fn a_running_api_server_fails_over_to_a_standby() {
    if require::skips_long_check() {
        return;
    }
    let Some(programs) = Programs::find() else {
        return;
    };
    let pair = Pair::start("--nodes 1", "--nodes 1");
    let switch = Switch::to(address(&pair.primary, 1));
    let kube = ControlPlane::start_at(programs, switch.addr);
    kube.run("create namespace shop");
    define_widgets(&kube);
    kube.run("create deployment web --image=none --replicas=2");
    let _follower = pair.follow("follower", &[]);
    keep_working(&kube, "before", 3);
    let widget = kube.json("get widget before --output json");
    wait_current(&pair.standby);

    // The API server's cache has an object that the standby lacks.
    pair.standby.json(&["standby", "promote"]);
    kube.run("create configmap lost");
    switch.turn(Some(address(&pair.standby, 1)));
    drop(pair.primary);
    kube.wait_ready();
    retry_until("the API server has listed again", || {
        let cached = format!("get --raw {CONFIG_MAPS}?resourceVersion=0");
        let cached = kube.kubectl(&cached, &Value::Null).text();
        cached.contains("before-a") && !cached.contains(r#""lost""#)
    });
    kube.kubectl("replace --validate=false --filename -", &widget)
        .ended(0);
    keep_working(&kube, "after", 5);
    expire_an_event(&kube);
}

/// Checks the API server and its controllers just after a fault.
fn keep_working(kube: &ControlPlane, fault: &str, pods: usize) {
    let metadata = json!({"name": fault});
    kube.create(&json!({"apiVersion": "example.test/v1", "kind": "Widget", "metadata": metadata}));
    retry_until("the deployment is scaled", || {
        let scale = format!("scale deployment web --replicas={pods}");
        kube.kubectl(&scale, &Value::Null).status == 0
    });
    kube.wait_count("pods", pods);
    page_across_a_deletion(kube, fault);
    refuse_a_stale_update(kube, fault);
}

/// Checks that the API server's watch has had an event after each fault.
fn check_widgets_watched(kube: &ControlPlane, since: &str) {
    let watch = format!("get --raw {WIDGETS}?watch=true&timeoutSeconds=1&resourceVersion={since}");
    let expected = ["head", "middle", "masters"].map(|name| json!(["ADDED", name]));
    let parse = |line: &str| {
        let event: Value = serde_json::from_str(line).expect("an event");
        json!([event["type"], event["object"]["metadata"]["name"]])
    };
    // On a busy machine, the second may be over before the last event.
    retry_until("the widgets are watched", || {
        let watched = kube.run(&watch);
        let is_expired = watched.contains(r#""reason":"Expired""#);
        if is_expired && kube.api_server.log().contains("etcdserver: no leader") {
            require::report("a failover took so long that the API server listed again (K9)");
            return true;
        }
        let events = Vec::from_iter(watched.lines().map(parse));
        assert!(expected.starts_with(&events), "{watched}");
        events == expected
    });
}

fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().into_iter().flatten();
    Vec::from_iter(items.filter_map(|item| item["metadata"]["name"].as_str()))
}

/// Reads two pages of one list, and returns the command for the second.
fn page_across_a_deletion(kube: &ControlPlane, label: &str) -> String {
    let all = ["a", "b", "c", "d"].map(|suffix| format!("{label}-{suffix}"));
    let items = all.each_ref().map(|name| {
        let metadata = json!({"name": name, "labels": {"group": label}});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})
    });
    let items = json!({"apiVersion": "v1", "kind": "List", "items": items});
    let create = "create --validate=false --filename -";
    kube.kubectl(create, &items).ended(0);
    let list = format!("get --raw {CONFIG_MAPS}?labelSelector=group={label}");
    let mut second = String::new();
    // On a busy machine, the API server may compact between the pages.
    retry_until("both pages are read", || {
        let first = kube.json(&format!("{list}&limit=2"));
        assert_eq!(names(&first), all[..2]);
        kube.run(&format!("delete configmap {} --wait=false", all[2]));
        let token = first["metadata"]["continue"].as_str().expect("a next page");
        second = format!("{list}&limit=2&continue={token}");
        let page = kube.kubectl(&second, &Value::Null);
        if page.stderr.contains("(Expired)") {
            kube.create(&items["items"][2]);
            return false;
        }
        let page = serde_json::from_str(&page.ended(0).text()).expect("JSON");
        assert_eq!(names(&page), all[2..]);
        true
    });
    assert_eq!(names(&kube.json(&list)), [&all[0], &all[1], &all[3]]);
    second
}

fn refuse_a_stale_update(kube: &ControlPlane, label: &str) {
    let mut object = kube.json(&format!("get --raw {CONFIG_MAPS}/{label}-a"));
    let replace = "replace --validate=false --filename -";
    object["data"] = json!({"writer": "first"});
    kube.kubectl(replace, &object).ended(0);
    object["data"] = json!({"writer": "second"});
    let stale = kube.kubectl(replace, &object).ended(1);
    assert!(stale.stderr.contains("(Conflict)"), "{stale:?}");
}

/// Adds a custom resource, and returns the resource version of its empty list.
fn define_widgets(kube: &ControlPlane) -> String {
    kube.create(&json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.test"},
        "spec": {
            "group": "example.test",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object"}},
            }],
        },
    }));
    kube.wait_count("widgets", 0);
    let list = kube.json(&format!("get --raw {WIDGETS}"));
    let version = list["metadata"]["resourceVersion"].as_str();
    version.expect("a resource version").to_owned()
}

fn expire_an_event(kube: &ControlPlane) {
    let event = json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": "note"},
        "involvedObject": {"namespace": "shop"},
    });
    retry_until("an event is listed before it expires", || {
        kube.create(&event);
        kube.run("get events --output name").contains("event/note")
    });
    kube.wait_count("events", 0);
}

/// Checks that no call of the API server has failed, and that progress requests have let its watch
/// cache serve every consistent list.
fn check_no_storage_errors(kube: &ControlPlane) {
    let metrics = kube.run("get --raw /metrics");
    let log = kube.api_server.log();
    let signs = [
        "etcd-client",
        "etcdserver:",
        "catena:",
        "rpc error",
        "watch chan error",
        "Too large resource version",
        "RequestWatchProgress",
    ];
    let is_error = |line: &&str| signs.iter().any(|sign| line.contains(sign));
    // The API server cancels calls whose own client has left.
    let is_canceled = |line: &&str| line.contains("context canceled");
    let (canceled, errors): (Vec<_>, Vec<_>) = log.lines().filter(is_error).partition(is_canceled);
    assert_eq!(errors, [""; 0]);

    let samples = |name| Vec::from_iter(metrics.lines().filter(|line| line.starts_with(name)));
    // This metric counts the canceled calls too.
    let failed = samples("etcd_request_errors_total");
    let count = |line: &&str| line.rsplit(' ').next()?.parse::<usize>().ok();
    let count: usize = failed
        .iter()
        .map(|line| count(line).expect("a count"))
        .sum();
    assert!(count <= canceled.len(), "{failed:#?}");
    let reads = samples("apiserver_watch_cache_consistent_read_total");
    let is_served =
        |line: &&str| line.contains(r#"fallback="false""#) && line.contains(r#"success="true""#);
    assert!(
        !reads.is_empty() && reads.iter().all(is_served),
        "{reads:#?}"
    );
}
