//! Whole masters that require TLS and enforce authorization. The tests play the nodes.

mod access;
mod senders;

use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use catena_master::raft::Timing;
use catena_master::runtime::{
    Bootstrap, Master, MasterConfig, MasterOptions, RunningMaster, StartMode,
};
use catena_proto::access::Identity;
use catena_proto::config::{ConfigPosition, Settings};
use catena_proto::ids::{DiskId, Incarnation, NodeId};
use catena_proto::level::ProtocolRange;
use catena_proto::report::{NodeFrame, NodeOpen};
use catena_proto::wire;
use catena_security::issue::{Authority, Validity};
use catena_security::{AuthMode, KeyPairFiles, Peer, Security, SecurityConfig, TlsFiles, TlsMode};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use crate::harness::{CLUSTER, master, wait};

/// The CA, addresses and directories of a group of masters.
struct Cluster {
    authority: Authority,
    dir: TempDir,
    addrs: Vec<String>,
}

fn validity() -> Validity {
    // Within the warning period, so that every process raises `CERT_EXPIRING`.
    Validity {
        from: std::time::UNIX_EPOCH,
        ..Validity::from_now(Duration::from_secs(86_400))
    }
}

impl Cluster {
    fn new(masters: usize) -> Self {
        let (authority, ca) = Authority::create(CLUSTER, validity()).expect("a CA");
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("ca.pem"), ca.cert_pem).expect("written");
        let ports = (0..masters).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port"));
        let ports: Vec<_> = ports.collect();
        let addrs = ports.iter().map(|port| port.local_addr().expect("bound"));
        Self {
            authority,
            addrs: addrs.map(|addr| addr.to_string()).collect(),
            dir,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Issues a new certificate for `me`, in place of its last one.
    fn issue(&self, me: &str) -> KeyPairFiles {
        let identity = me.parse().expect("an identity");
        let issued = self.authority.issue(&identity, &[], validity());
        let issued = issued.expect("issued");
        let file = |kind| self.path(&format!("{}.{kind}", me.replace('/', "-")));
        let (cert, key) = (file("pem"), file("key"));
        std::fs::write(&cert, issued.cert_pem).expect("written");
        std::fs::write(&key, issued.key_pem).expect("written");
        KeyPairFiles { cert, key }
    }

    fn security(&self, me: &str) -> Security {
        let config = SecurityConfig {
            tls: TlsMode::Require,
            auth: AuthMode::Enforce,
            files: Some(TlsFiles {
                own: self.issue(me),
                ca: self.path("ca.pem"),
                user_ca: None,
                server: None,
            }),
            ..SecurityConfig::default()
        };
        let me: Identity = me.parse().expect("an identity");
        Security::load(config, CLUSTER, me).expect("loaded")
    }

    async fn start(&self, id: usize, beginning: StartMode) -> RunningMaster {
        let addr = &self.addrs[id - 1];
        let config = MasterConfig {
            cluster: CLUSTER,
            master: master(id as u64),
            dir: self.path(&format!("master-{id}")),
            listen: addr.parse().expect("an address"),
            http: ([127, 0, 0, 1], 0).into(),
            advertise: addr.clone(),
            masters: self.addrs.clone(),
            snapshot_store: Some(format!("file://{}", self.path("store").display())),
            beginning: Some(beginning),
            speaks: ProtocolRange::of_this_build("test"),
        };
        let mut options = MasterOptions::default();
        // A busy machine must not cause a change of leader.
        options.timing = Timing::new(Some(Duration::from_millis(1500)), None).expect("valid");
        options.security = self.security(&format!("master/{id}"));
        Master::start_with(config, options).await.expect("started")
    }

    /// Returns a channel from the process `me` to the master `id`.
    fn channel(&self, me: &str, id: usize) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addrs[id - 1]));
        let (endpoint, peer) = (endpoint.expect("an address"), master(id as u64));
        catena_transport::lazy_channel(&endpoint, &self.security(me), Peer::Master(peer))
    }
}

fn bootstrap() -> StartMode {
    StartMode::New(Bootstrap {
        split_keys: Vec::new(),
        replicas: 1,
        nodes: 0,
        settings: Settings::default(),
    })
}

/// Returns the first frame of a node's subscription.
fn open(node: u64) -> wire::NodeFrame {
    let open = NodeOpen {
        cluster: CLUSTER,
        node: NodeId::new(node),
        disk: DiskId::new(1),
        incarnation: Incarnation::new(1),
        addr: "127.0.0.1:1".to_owned(),
        http: String::new(),
        zone: String::new(),
        position: ConfigPosition::default(),
        speaks: ProtocolRange::of_this_build("test"),
    };
    NodeFrame::Open(open).into()
}

/// Repeats `attempt` until it returns a value.
async fn until<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            match attempt().await {
                Some(value) => return value,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    wait(what, polling).await
}
