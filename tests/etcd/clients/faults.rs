//! `etcdctl watch` and `lease keep-alive` while a node stops or hangs.

use catena_testkit::wait_until;
use rustix::process::Signal;

use super::{Etcdctl, endpoint, endpoints, retry_until, wait_printed};
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, is_alive, signal};

const STREAMS: &str = "catena_etcd_streams";

/// A watch and a keep-alive that know all endpoints, and whose streams are on one node.
struct Streams {
    node: u64,
    watch: Daemon,
    renewing: Daemon,
    /// Writes through another node.
    other: Etcdctl,
    /// The output that the watch must have printed.
    events: String,
}

/// Starts a command that opens one stream, and returns it with the node that it chose.
fn start_stream(cluster: &Cluster, etcdctl: &Etcdctl, args: &str) -> (Daemon, u64) {
    let ids = cluster.node_ids();
    let before = Vec::from_iter(ids.iter().map(|id| (*id, cluster.gauge(*id, STREAMS))));
    let daemon = etcdctl.start(args);
    let mut chosen = None;
    wait_until("the stream is open", || {
        let mut nodes = before.iter();
        chosen = nodes.find(|(id, streams)| cluster.gauge(*id, STREAMS) > *streams);
        chosen.is_some()
    });
    (daemon, chosen.expect("a node").0)
}

impl Streams {
    fn open(cluster: &Cluster, etcdctl: &Etcdctl, ttl: u32) -> Self {
        let first = &etcdctl.json("put key first")["header"]["revision"];
        let lease = etcdctl.grant(ttl);
        etcdctl.run(&format!("put leased 1 --lease {lease}"));
        let (renewing, node) = start_stream(cluster, etcdctl, &format!("lease keep-alive {lease}"));
        wait_printed(&renewing, "keepalived");
        // The client chooses the endpoint that connects first.
        let mut found = None;
        wait_until("a watch chooses the same node", || {
            let (watch, chosen) =
                start_stream(cluster, etcdctl, &format!("watch key --rev {first}"));
            found = (chosen == node).then_some(watch);
            wait_until("a dropped watch has closed", || {
                chosen == node || cluster.gauge(chosen, STREAMS) == 0.0
            });
            found.is_some()
        });
        let streams = Self {
            node,
            watch: found.expect("a watch"),
            renewing,
            other: Etcdctl::new(&etcdctl.program, &endpoint(cluster, node % 3 + 1)),
            events: "PUT\nkey\nfirst\n".into(),
        };
        wait_printed(&streams.watch, &streams.events);
        streams
    }

    /// Changes the watched key once, even if an attempt has an unknown outcome.
    fn put(&mut self, value: &str) {
        let txn = format!("value(\"key\") != \"{value}\"\n\nput key {value}\n\n\n");
        retry_until("a write succeeds", || {
            self.other.run_with_input("txn", txn.as_bytes()).status == 0
        });
        self.events += &format!("PUT\nkey\n{value}\n");
    }

    /// Waits until `watch` has printed every event once.
    #[track_caller]
    fn check_events(&self, watch: &Daemon) {
        wait_until("the watch has all events, or gives up", || {
            watch.log().len() >= self.events.len() || !is_alive(watch.pid())
        });
        assert_eq!(watch.log(), self.events);
    }

    /// Waits for a renewal after those so far.
    #[track_caller]
    fn check_renewal(&self, before: usize) {
        wait_until("the lease is renewed, or its client gives up", || {
            self.renewals() > before || !is_alive(self.renewing.pid())
        });
        assert!(self.renewals() > before);
        assert_eq!(self.other.run("get leased"), "leased\n1\n");
    }

    fn renewals(&self) -> usize {
        self.renewing.log().matches("keepalived").count()
    }
}

#[test]
#[ignore = "slow"]
fn streams_move_on_when_their_node_stops() {
    let Some(program) = Etcdctl::find() else {
        return;
    };
    let mut cluster = Cluster::start_with_masters(&[]);
    let etcdctl = Etcdctl::new(&program, &endpoints(&cluster, ""));
    let mut streams = Streams::open(&cluster, &etcdctl, 9);
    signal(cluster.pid(streams.node), Signal::TERM);
    streams.put("during");
    cluster.stop_node(streams.node);
    let renewals = streams.renewals();
    streams.put("after");
    streams.check_events(&streams.watch);
    streams.check_renewal(renewals);
}

#[test]
#[ignore = "slow"]
fn streams_outlast_a_pause_of_their_node() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let Some(program) = Etcdctl::find() else {
        return;
    };
    let cluster = Cluster::start_with_masters(&[]);
    let etcdctl = Etcdctl::new(&program, &endpoints(&cluster, ""));
    // etcdctl needs 16 s to notice a silent server, and a shorter lease would end meanwhile.
    let mut streams = Streams::open(&cluster, &etcdctl, 36);
    // This client sends no pings, so it is still connected when the node continues.
    let patient = Etcdctl::new(&program, &endpoint(&cluster, streams.node));
    let patient = patient.with("--keepalive-time=1h");
    let waiting = patient.start("watch key --rev 1");
    streams.check_events(&waiting);

    let pid = cluster.pid(streams.node);
    signal(pid, Signal::STOP);
    let renewals = streams.renewals();
    streams.put("during");
    streams.check_events(&streams.watch);
    streams.check_renewal(renewals);

    signal(pid, Signal::CONT);
    streams.put("after");
    streams.check_events(&streams.watch);
    streams.check_events(&waiting);
}

#[test]
#[ignore = "slow"]
fn a_watch_ends_when_its_chain_is_silent() {
    let Some(program) = Etcdctl::find() else {
        return;
    };
    // The listener's node serves the other shard, so it does not count as cut off.
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--split-keys", "a"]);
    let holder = cluster.with_role(2, "solo");
    let etcdctl = Etcdctl::new(&program, &endpoint(&cluster, 3 - holder));
    etcdctl.run("put key first");
    let watch = etcdctl.start("watch key --rev 1");
    wait_printed(&watch, "first");
    signal(cluster.pid(holder), Signal::STOP);
    wait_printed(&watch, "etcdserver: no leader");
    signal(cluster.pid(holder), Signal::CONT);
}
