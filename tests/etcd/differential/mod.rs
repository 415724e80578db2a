//! Random requests to a real etcd and to three listeners in turn, whose responses must be the same.
//!
//! `CATENA_TEST_SEED` is the first seed and `CATENA_TEST_SEEDS` the number of seeds. Each seed has
//! new servers. Comments in quotes are the differences that `docs/guide/etcd.md` lists.

mod gateway;
mod generate;
mod revisions;
mod watches;

use std::fmt::Debug;
use std::net::SocketAddr;
use std::process::Command;

use catena_etcd::wire::{
    CompactionRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    RangeRequest, ResponseHeader,
};
use catena_proto::rng::Rng;
use catena_testkit::ports;

use self::generate::{Generator, deletes_own_put};
use self::revisions::Revisions;
use self::watches::{History, Streams};
use crate::etcd::port::{Failure, Port, Unary, revision};
use crate::etcd::requests::{get, grant, watch};
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, catena, tools};
use crate::security::client::Credentials;

const SEEDS_DEFAULT: u64 = 1;
/// Between two phases, one node restarts, and its listener then serves the watches.
const PHASES: u64 = 3;
const STEPS_PER_PHASE: usize = 400;
/// The requests that a failure prints.
const CONTEXT_LINES: usize = 12;

/// A real etcd with one member.
struct Etcd {
    _daemon: Daemon,
    _dir: tempfile::TempDir,
    addr: SocketAddr,
    port: Port,
}

impl Etcd {
    /// Starts the etcd of a test requirement: `etcd` is release 3.4, and `etcd-3.5` that release.
    async fn start(requirement: &str) -> Option<Self> {
        let program = tools::program(requirement, requirement)?;
        let dir = tempfile::tempdir().expect("a temporary directory");
        let addr = ports::free();
        let [client, peer] = [addr, ports::free()].map(|addr| format!("http://{addr}"));
        let mut command = Command::new(program);
        command.current_dir(&dir).args([
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=default={peer}"),
            "--logger=zap".into(),
            "--log-level=error".into(),
        ]);
        let daemon = Daemon::start(&mut command, dir.path().join("etcd.log"));
        let port = Port::at(addr, &Credentials::default());
        port.once_served(get("any")).await;
        Some(Self {
            _daemon: daemon,
            _dir: dir,
            addr,
            port,
        })
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn random_requests_get_the_same_responses_as_from_etcd_3_4() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    Box::pin(compare_with("etcd", &[])).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn random_requests_get_the_same_responses_as_from_etcd_3_5() {
    Box::pin(compare_with("etcd-3.5", &[])).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn tombstones_change_no_response() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let defer = ("CATENA_TESTING_ETCD_DEFER".to_owned(), "1".to_owned());
    Box::pin(compare_with("etcd-3.5", &[defer])).await;
}

/// Runs each seed against listeners that have these environment variables.
async fn compare_with(requirement: &str, variables: &[(String, String)]) {
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().expect(name));
    let first = number("CATENA_TEST_SEED").unwrap_or(0);
    for seed in first..first + number("CATENA_TEST_SEEDS").unwrap_or(SEEDS_DEFAULT) {
        let Some(etcd) = Etcd::start(requirement).await else {
            return;
        };
        let mut program = catena();
        program.envs(variables.iter().cloned());
        let mut cluster = Cluster::start_with_program(program, &["--masters", "0"]);
        let mut run = Run {
            seed,
            log: Vec::new(),
            history: History::of(&etcd.port).await,
            etcd: etcd.port.clone(),
            listeners: Vec::new(),
            revisions: Revisions::new(),
            generator: Generator {
                rng: Rng::new(seed),
                current: 1,
                compacted: 0,
            },
        };
        for node in 1..=PHASES {
            if node > 1 {
                cluster.kill(node);
                cluster.restart_with_env(node, &[], variables);
                cluster.wait_healthy();
            }
            run.listeners.clear();
            for node in cluster.node_ids() {
                run.listeners.push(Port::of(&cluster, node).await);
            }
            let mut streams = Streams::open(&etcd.port, &run.listeners[node as usize - 1]).await;
            for _ in 0..STEPS_PER_PHASE {
                Box::pin(run.step(&mut streams)).await;
            }
            run.compare_events(&mut streams).await;
        }
        let has_deferred = cluster.run(&["get", "etcd/default/deferred"]).status == 0;
        assert_eq!(has_deferred, !variables.is_empty());
        let (requests, revisions) = (run.log.len(), run.revisions.current());
        eprintln!("seed {seed}: compared {requests} requests, which made {revisions} revisions");
    }
}

struct Run {
    seed: u64,
    /// The requests so far.
    log: Vec<String>,
    etcd: Port,
    history: History,
    listeners: Vec<Port>,
    revisions: Revisions,
    generator: Generator,
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = &self.log[self.log.len().saturating_sub(CONTEXT_LINES)..];
            eprintln!(
                "Catena is on the left, after:\n{}\nrepeat with: CATENA_TEST_SEED={} \
                 CATENA_TEST_SEEDS=1 cargo test --workspace --test main -- --ignored etcd::differential::",
                log.join("\n"),
                self.seed
            );
        }
    }
}

impl Run {
    /// Records a request, and returns the listener whose turn it is.
    fn begin(&mut self, request: &impl Debug) -> Port {
        let at = self.revisions.current();
        self.log.push(format!("at {at}: {request:?}"));
        self.listeners[self.log.len() % self.listeners.len()].clone()
    }

    /// Sends a request to etcd, and compares the result with Catena's. `header` returns a response's
    /// header, and `adjust` makes Catena's response and etcd's comparable.
    async fn compare<R: Unary>(
        &mut self,
        request: R,
        mut found: Result<R::Response, Failure>,
        header: fn(&mut R::Response) -> &mut Option<ResponseHeader>,
        adjust: fn(&Revisions, &mut R::Response, &mut R::Response),
    ) -> bool {
        let mut expected = self.etcd.call(request).await;
        if let (Ok(found), Ok(expected)) = (&mut found, &mut expected) {
            let catena = revision(header(found).take());
            let etcd = revision(header(expected).take());
            self.revisions.observe(etcd, catena);
            assert_eq!(self.revisions.to_etcd(catena), etcd, "the revision");
            adjust(&self.revisions, found, expected);
        }
        assert_eq!(found, expected);
        expected.is_ok()
    }

    async fn compare_events(&mut self, streams: &mut Streams) {
        self.history.reach(self.revisions.current()).await;
        streams.compare(&self.history, &self.revisions).await;
    }

    async fn step(&mut self, streams: &mut Streams) {
        self.generator.current = self.revisions.current();
        match self.generator.rng.below(100) {
            0..20 => self.put().await,
            20..40 => self.range().await,
            40..45 => self.delete().await,
            45..80 => self.txn().await,
            80..93 => self.lease().await,
            93..98 => {
                let request = self.generator.watch();
                self.begin(&request);
                let compacted = self.generator.compacted;
                streams.create(request, &self.revisions, compacted).await;
            }
            98 => {
                self.begin(&"cancel the first watch");
                self.compare_events(streams).await;
                streams.cancel(&self.revisions).await;
            }
            _ => {
                self.compare_events(streams).await;
                self.compact().await;
            }
        }
    }

    async fn put(&mut self) {
        let request = self.generator.put();
        let found = self.begin(&request).call(request.clone()).await;
        self.compare(
            request,
            found,
            |put| &mut put.header,
            |revisions, put, _| revisions.kvs_to_etcd(&mut put.prev_kv),
        )
        .await;
    }

    async fn range(&mut self) {
        let mut request = self.generator.range();
        let listener = self.begin(&request);
        let mut translated = request.clone();
        self.revisions.range_to_catena(&mut translated);
        let mut found = listener.call(translated.clone()).await;
        // The listener is current now, so a serializable read has the same result.
        if self.generator.rng.one_in(5) {
            request.serializable = true;
            let translated = RangeRequest {
                serializable: true,
                ..translated
            };
            found = listener.call(translated).await;
        }
        self.compare(
            request,
            found,
            |range| &mut range.header,
            |revisions, range, _| revisions.kvs_to_etcd(&mut range.kvs),
        )
        .await;
    }

    async fn delete(&mut self) {
        let request = self.generator.delete();
        let found = self.begin(&request).call(request.clone()).await;
        self.compare(
            request,
            found,
            |delete| &mut delete.header,
            |revisions, delete, _| revisions.kvs_to_etcd(&mut delete.prev_kvs),
        )
        .await;
    }

    async fn txn(&mut self) {
        let request = self.generator.txn(0);
        let mut translated = request.clone();
        self.revisions.txn_to_catena(&mut translated);
        let found = self.begin(&request).call(translated).await;
        // "One that puts a key and deletes a range around it always fails with `duplicate key`."
        if deletes_own_put(&request) {
            let (code, text) = found.expect_err("a key is put and deleted");
            assert_eq!(code, tonic::Code::InvalidArgument);
            if text == "etcdserver: duplicate key given in txn request" {
                return;
            }
            assert_eq!(self.etcd.call(request).await, Err((code, text)));
            return;
        }
        self.compare(
            request,
            found,
            |txn| &mut txn.header,
            |revisions, txn, _| revisions.ops_to_etcd(&mut txn.responses),
        )
        .await;
    }

    async fn compact(&mut self) {
        // A compaction would end a watch that etcd has not brought up to date. It does so for all
        // at once, every 100 ms.
        let current = self.revisions.current();
        if current > self.generator.compacted.max(1) {
            self.etcd.watch(watch("*", current)).await.next().await;
        }
        let request = CompactionRequest {
            revision: self.generator.revision(),
            physical: self.generator.rng.one_in(2),
        };
        let translated = CompactionRequest {
            revision: self.revisions.to_catena(request.revision),
            ..request
        };
        let found = self.begin(&request).call(translated).await;
        if (self.compare(request, found, |done| &mut done.header, |_, _, _| ())).await {
            self.generator.compacted = request.revision;
        }
    }

    async fn lease(&mut self) {
        let id = self.generator.lease();
        match self.generator.rng.below(10) {
            0..4 => {
                let ttl = self.generator.pick(&[3600, 9_000_000_000, 9_000_000_001]);
                let request = grant(id, ttl);
                let found = self.begin(&request).call(request).await;
                self.compare(request, found, |lease| &mut lease.header, |_, _, _| ())
                    .await;
            }
            4 | 5 => {
                let request = LeaseRevokeRequest { id };
                let found = self.begin(&request).call(request).await;
                self.compare(request, found, |done| &mut done.header, |_, _, _| ())
                    .await;
            }
            6 | 7 => {
                let keys = !self.generator.rng.one_in(4);
                let request = LeaseTimeToLiveRequest { id, keys };
                let found = self.begin(&request).call(request).await;
                self.compare(
                    request,
                    found,
                    |lease| &mut lease.header,
                    |_, found, expected| {
                        // The two timers start at different times, and stop during a restart.
                        if (found.ttl - expected.ttl).abs() < 600 && found.ttl > 0 {
                            found.ttl = expected.ttl;
                        }
                        // etcd has them in the order of a hash map.
                        expected.keys.sort();
                    },
                )
                .await;
            }
            8 => {
                let request = LeaseLeasesRequest {};
                let found = self.begin(&request).call(request).await;
                self.compare(
                    request,
                    found,
                    |list| &mut list.header,
                    |_, found, expected| {
                        found.leases.sort_by_key(|lease| lease.id);
                        expected.leases.sort_by_key(|lease| lease.id);
                    },
                )
                .await;
            }
            _ => {
                let found = self.begin(&("renew", id)).renew(id).await;
                assert_eq!(found, self.etcd.renew(id).await);
            }
        }
    }
}
