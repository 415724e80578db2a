//! Every gRPC method and HTTP path, called by every kind of identity on a node and on a master.
//!
//! The methods come from the Protobuf descriptors and the paths from the source code, so a new one
//! fails here until it has a rule.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::path::Path;

use catena_proto::access::{self, GRPC_ROUTES, Rule, Token};
use catena_proto::ids::ClusterId;
use catena_proto::wire;
use catena_security::issue::Validity;
use catena_testkit::wait_until;
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Code, Status};

use crate::security::client::{Authenticated, Credentials};
use crate::security::cluster::{CLUSTER, MASTER, NODES, SecureCluster, YEAR, expired, new_ca};

const PAGE: &str = "docs/reference/access-rules.md";
const REFLECTION: [&str; 2] = [
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// The identity that a set of credentials must be taken for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Nobody,
    User,
    Monitor,
    Admin,
    Node,
    Master,
}

const KINDS: [Kind; 6] = [
    Kind::Nobody,
    Kind::User,
    Kind::Monitor,
    Kind::Admin,
    Kind::Node,
    Kind::Master,
];

/// Restates each rule, independently of `Rule::admits`.
const fn admitted(rule: Rule) -> &'static [Kind] {
    use Kind::{Admin, Master, Monitor, Node, User};
    match rule {
        Rule::Open => &KINDS,
        Rule::Authenticated => &[User, Monitor, Admin, Node, Master],
        Rule::Data => &[User, Monitor, Admin],
        Rule::Status => &[Monitor, Admin, Node, Master],
        Rule::Monitor => &[Monitor, Admin],
        Rule::Admin | Rule::AccessAdmin => &[Admin],
        Rule::Node | Rule::NodeOverTls => &[Node],
        Rule::Master => &[Master],
        Rule::AdminOrProcess => &[Admin, Node, Master],
    }
}

/// Returns each gRPC path, and true if its response is a stream.
fn grpc_methods() -> BTreeSet<(String, bool)> {
    let mut methods = BTreeSet::from(REFLECTION.map(|path| (path.to_owned(), true)));
    for set in [wire::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET] {
        for file in FileDescriptorSet::decode(set).expect("descriptors").file {
            for service in &file.service {
                methods.extend(service.method.iter().map(|method| {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    (path, method.server_streaming())
                }));
            }
        }
    }
    methods
}

/// Returns the first argument of every `.route(` in the daemons' source code.
fn http_paths() -> BTreeSet<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut left = [
        "chainnode/src",
        "listeners/console/src",
        "master/src",
        "crates/daemon/src",
        "crates/transport/src",
    ]
    .map(|dir| root.join(dir))
    .to_vec();
    let mut paths = BTreeSet::new();
    while let Some(path) = left.pop() {
        if let Ok(entries) = path.read_dir() {
            left.extend(entries.flatten().map(|entry| entry.path()));
            continue;
        }
        let source = std::fs::read_to_string(path).unwrap_or_default();
        let calls = source.split(".route(").skip(1);
        let literals =
            calls.filter_map(|call| call.trim_start().strip_prefix('"')?.split('"').next());
        paths.extend(literals.map(str::to_owned));
    }
    paths
}

#[test]
fn every_method_and_path_has_a_rule_and_every_rule_has_a_method() {
    let ruled = GRPC_ROUTES
        .iter()
        .map(|route| (route.path.to_owned(), route.is_stream));
    let (ruled, methods) = (ruled.collect::<BTreeSet<_>>(), grpc_methods());
    let differing: Vec<_> = ruled.symmetric_difference(&methods).collect();
    assert!(
        differing.is_empty(),
        "update proto/src/access/routes.rs for {differing:?}"
    );
    let paths = http_paths();
    assert!(
        paths.contains("/metrics") && paths.contains("/livez"),
        "{paths:?}"
    );
    for path in paths {
        assert!(
            access::http_rule(&path).is_some(),
            "add {path} to proto/src/access/routes.rs"
        );
    }
}

fn identities(cluster: &SecureCluster) -> Vec<(&'static str, Kind, Credentials)> {
    let user = cluster.add_user("alice", "--read-write a/");
    let monitor = cluster.admin("user add watcher --role monitor");
    let admin = cluster.admin("user add boss --role admin");
    let removed = cluster.admin("user add gone --role admin");
    cluster.admin("user remove gone");
    let revoked = cluster.issue("admin/thief");
    cluster.admin(&format!(
        "cert revoke {}",
        cluster.install("thief", &revoked)[0]
    ));

    let valid = Validity::from_now(YEAR);
    let by = |ca, holder, validity| {
        cluster
            .anonymous()
            .certificate(cluster.issue_by(ca, holder, validity))
    };
    let (foreign, other_cluster) = (new_ca(CLUSTER).0, new_ca(ClusterId::new(1)));
    // The other cluster's CA is trusted, so that only the cluster in the URI is wrong.
    cluster.write(
        "ca.pem",
        &(cluster.read("ca.pem") + &other_cluster.1.cert_pem),
    );
    for process in [NODES[0], MASTER] {
        wait_until("the CA is loaded", || {
            cluster.metric(process, "tls_reloads_total") == Some(1)
        });
    }
    let for_admin =
        |credentials: Credentials| credentials.header(access::FORWARDED_FOR_HEADER, "admin/root");
    let plaintext = Credentials::default();
    vec![
        ("plaintext", Kind::Nobody, plaintext.clone()),
        (
            "an admin's token in plaintext",
            Kind::Nobody,
            plaintext.header("authorization", &format!("Bearer {admin}")),
        ),
        ("no credentials", Kind::Nobody, cluster.anonymous()),
        (
            "no credentials, claiming to forward",
            Kind::Nobody,
            for_admin(cluster.anonymous()),
        ),
        ("a malformed token", Kind::Nobody, cluster.bearer("secret")),
        (
            "an unknown token",
            Kind::Nobody,
            cluster.bearer(Token::from_random([7; 32]).expose()),
        ),
        (
            "a removed user's token",
            Kind::Nobody,
            cluster.bearer(&removed),
        ),
        (
            "a removed user's certificate",
            Kind::Nobody,
            cluster.holder("user/gone"),
        ),
        (
            "a revoked certificate",
            Kind::Nobody,
            cluster.anonymous().certificate(revoked),
        ),
        (
            "an expired certificate",
            Kind::Nobody,
            by(&cluster.ca, "admin/root", expired()),
        ),
        (
            "an admin of an unknown CA",
            Kind::Nobody,
            by(&foreign, "admin/root", valid),
        ),
        (
            "a node of an unknown CA",
            Kind::Nobody,
            by(&foreign, "node/2", valid),
        ),
        (
            "an admin of another cluster",
            Kind::Nobody,
            by(&other_cluster.0, "admin/root", valid),
        ),
        (
            "an admin of the users' CA",
            Kind::Nobody,
            by(&cluster.user_ca, "admin/root", valid),
        ),
        (
            "a node of the users' CA",
            Kind::Nobody,
            by(&cluster.user_ca, "node/2", valid),
        ),
        ("a user's token", Kind::User, cluster.bearer(&user)),
        (
            "a user's certificate",
            Kind::User,
            cluster.holder("user/alice"),
        ),
        (
            "a user of the users' CA",
            Kind::User,
            by(&cluster.user_ca, "user/alice", valid),
        ),
        (
            "a user, claiming to forward",
            Kind::User,
            for_admin(cluster.holder("user/alice")),
        ),
        ("a monitor", Kind::Monitor, cluster.bearer(&monitor)),
        (
            "a user with the role admin",
            Kind::Admin,
            cluster.bearer(&admin),
        ),
        (
            "an admin's certificate",
            Kind::Admin,
            cluster.holder("admin/root"),
        ),
        ("a node", Kind::Node, cluster.holder("node/9")),
        ("a master", Kind::Master, cluster.holder("master/9")),
        (
            "a master, claiming to forward",
            Kind::Master,
            for_admin(cluster.holder("master/9")),
        ),
    ]
}

/// Calls a method without a request message, so that an admitted call has no effect. Returns the
/// status code in the response's headers.
async fn call(channel: &mut Authenticated, path: &str) -> Code {
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let request = request.body(Body::empty()).expect("a request");
    poll_fn(|context| Service::<http::Request<Body>>::poll_ready(channel, context))
        .await
        .expect("ready");
    let response = channel.call(request).await.expect("a response");
    Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn every_route_admits_exactly_the_identities_of_its_rule() {
    let cluster = SecureCluster::start();
    let mut wrong = Vec::new();
    for (name, kind, credentials) in identities(&cluster) {
        let (grpc_refusal, http_refusals) = match kind {
            Kind::Nobody => (Code::Unauthenticated, &[401, 403][..]),
            _ => (Code::PermissionDenied, &[403][..]),
        };
        for process in [NODES[0], MASTER] {
            let mut channel = credentials.channel(&cluster.addr(process));
            for route in GRPC_ROUTES {
                let code = call(&mut channel, route.path).await;
                let is_right = if admitted(route.rule).contains(&kind) {
                    !matches!(code, Code::Unauthenticated | Code::PermissionDenied)
                } else {
                    code == grpc_refusal
                };
                wrong.extend(
                    (!is_right).then(|| format!("{name}, {process}{}: {code:?}", route.path)),
                );
            }
            let unlisted = call(&mut channel, "/catena.v1.Kv/Unlisted").await;
            assert_eq!(unlisted, Code::Unimplemented, "{name}");
            for path in http_paths() {
                // No route has this method, so an admitted request has no effect.
                let (status, _) = credentials.http("PATCH", &cluster.http(process), &path);
                let is_right =
                    if admitted(access::http_rule(&path).expect("a rule")).contains(&kind) {
                        matches!(status, 404 | 405)
                    } else {
                        http_refusals.contains(&status)
                    };
                wrong.extend((!is_right).then(|| format!("{name}, {process}{path}: {status}")));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A changed rule must also show up in the manual, where a reviewer sees it.
#[test]
fn the_manual_lists_the_rule_of_every_route() {
    const START: &str = "| Route | Anyone | User | Monitor | Admin | Node | Master |\n|---|---|---|---|---|---|---|\n";
    let grpc = GRPC_ROUTES
        .iter()
        .map(|route| (route.path[1..].replace("catena.v1.", ""), route.rule));
    let http = http_paths()
        .into_iter()
        .filter(|path| !path.starts_with("/debug/testing/"));
    let http = http.chain(["/debug/".to_owned()]);
    let http = http.filter_map(|path| Some((format!("HTTP {path}"), access::http_rule(&path)?)));
    let rows = grpc.chain(http).map(|(name, rule)| {
        let cells = KINDS.map(|kind| {
            if admitted(rule).contains(&kind) {
                "yes"
            } else {
                ""
            }
        });
        format!("| `{name}` | {} |\n", cells.join(" | "))
    });
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(PAGE);
    let page = std::fs::read_to_string(&path).expect("the page");
    let (prose, _) = page
        .split_once(START)
        .expect("the page ends with the table");
    let expected = [prose, START, &rows.collect::<String>()].concat();
    if page != expected {
        assert!(
            std::env::var_os("UPDATE").is_some(),
            "{PAGE} is out of date; run `UPDATE=1 cargo test --workspace --test main security::routes::`"
        );
        std::fs::write(path, expected).expect("written");
    }
}
