//! Generates the metrics reference from the `/metrics` endpoints of a running cluster.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::wire::kv_client::KvClient;
use catena_proto::wire::{PutRequest, RequestHeader};
use catena_testkit::{http, wait_until};
use tonic::transport::Endpoint;

use crate::harness::Cluster;
use crate::manual::generated::{check, code, table};

#[derive(Default)]
struct Family<'a> {
    kind: &'a str,
    help: &'a str,
    labels: BTreeSet<&'a str>,
}

/// Renders the families of a page in the Prometheus text format, sorted by name.
fn families(exposition: &str) -> String {
    let mut families: BTreeMap<&str, Family<'_>> = BTreeMap::new();
    let mut current = "";
    for line in exposition.lines().skip_while(|line| !line.starts_with('#')) {
        match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
            ["#", "HELP", name, help] => families.entry(name).or_default().help = help,
            ["#", "TYPE", name, kind] => {
                families.entry(name).or_default().kind = kind;
                current = name;
            }
            [sample, ..] if !sample.starts_with('#') => {
                let labels = sample.split(['{', ',']).skip(1);
                let names = labels.filter_map(|label| Some(label.split_once('=')?.0));
                let family = families.entry(current).or_default();
                family.labels.extend(names.filter(|name| *name != "le"));
            }
            _ => {}
        }
    }
    let rows = families.into_iter().map(|(name, family)| {
        let labels: Vec<String> = family.labels.into_iter().map(code).collect();
        [
            code(name),
            family.kind.to_owned(),
            labels.join(", "),
            family.help.to_owned(),
        ]
    });
    table(["Metric", "Type", "Labels", "Description"], rows)
}

/// Scrapes `http` until it exports `metric`. A labeled family appears with its first series.
fn scrape(http: &str, metric: &str) -> String {
    let mut exposition = String::new();
    wait_until(&format!("{http} exports {metric}"), || {
        exposition = http::get(http, "/metrics").body;
        exposition.lines().any(|line| line.starts_with(metric))
    });
    exposition
}

/// Sends a write that must not be forwarded, which a node other than the head refuses and counts.
fn provoke_refusal(addr: &str) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let response = runtime.block_on(async {
        let endpoint = Endpoint::new(format!("http://{addr}")).expect("a valid address");
        let request = PutRequest {
            header: Some(RequestHeader {
                hops: 1,
                ..RequestHeader::default()
            }),
            key: "key".into(),
            ..PutRequest::default()
        };
        KvClient::new(endpoint.connect_lazy()).put(request).await
    });
    assert!(response.is_err(), "{response:?}");
}

#[test]
fn the_metrics_reference_matches_a_running_cluster() {
    let backup = tempfile::tempdir().expect("a directory");
    let backup = backup.path().to_str().expect("UTF-8");
    let cluster = Cluster::start(&["--masters", "1", "--backup-store", backup]);
    let tail = cluster.node(cluster.with_role(1, "tail"));
    provoke_refusal(&tail.addr);
    let etcd = tail.etcd.expect("a port for etcd clients").to_string();
    http::post(&etcd, "/v3/maintenance/status");
    cluster.set_quota("cache/ --bytes 1GiB --evict lru");
    let master = scrape(&cluster.master(1).http, "catena_master_quota_used");
    scrape(&tail.http, "catena_quota_used_bytes");
    let node = scrape(&tail.http, "catena_refusals_total");
    check(
        "docs/reference/metrics.md",
        &[("node", families(&node)), ("master", families(&master))],
    );
}
