//! The sources of a cluster's load: the reports of all nodes as one, for `catena top` and the
//! console. A node without a report is unknown, and never counts as idle.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catena_input::json::{JsonBytes, rfc3339};
use catena_proto::range::printable;
use catena_proto::wire::disconnect_request::Target;
use catena_proto::wire::{self, load_client::LoadClient};
use futures::StreamExt;
use serde::Serialize;
use tonic::{Code, Response, Status};

use super::monitor::{REQUESTS_IN_FLIGHT_MAX, failure_reason};
use super::{ClusterView, call_at, error_at};
use crate::{Cause, Channel, Error};

/// The most entries that a node reports in each order.
pub const LIMIT_MAX: u32 = 100;
const OLD_RELEASE: &str = "the node runs catena 0.6: upgrade it";

/// The report of each node, or the reason why there is none.
pub type Reports = BTreeMap<u64, Result<wire::TopResponse, String>>;

/// The measure by which entries are ranked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Requests per second.
    Requests,
    /// Bytes per second.
    Bytes,
}

/// The load of a cluster.
#[derive(Debug, Default, Serialize)]
pub struct Top {
    /// All nodes. The lists below lack the clients of those whose load is unknown.
    pub nodes: Vec<NodeLoad>,
    /// True if keys were left out because the caller may not read them.
    pub has_hidden_keys: bool,
    /// The busiest keys.
    pub keys: Vec<Entry<Key>>,
    /// The busiest prefixes.
    pub prefixes: Vec<Entry<Key>>,
    /// The busiest users.
    pub users: Vec<Entry<User>>,
    /// The busiest connections.
    pub connections: Vec<Entry<Connection>>,
    /// The slowest requests of the last minute.
    pub slowest: Vec<SlowRequest>,
}

/// The requests of one node's own clients.
#[derive(Debug, Serialize)]
pub struct NodeLoad {
    /// The node's ID.
    pub node: u64,
    /// `None` if the load is unknown.
    pub requests_per_s: Option<f64>,
    /// `None` if the load is unknown.
    pub bytes_per_s: Option<f64>,
    /// The reason why the load is unknown.
    pub unknown: Option<String>,
}

/// Something with its rates.
#[derive(Debug, Serialize)]
pub struct Entry<T> {
    /// The key, user or connection.
    #[serde(flatten)]
    pub what: T,
    /// Its requests.
    pub requests_per_s: f64,
    /// The bytes of its requests and their responses.
    pub bytes_per_s: f64,
}

/// A key or a prefix, as its clients know it.
#[derive(Debug, Serialize)]
pub struct Key {
    /// `native`, `redis` or `etcd`.
    pub api: String,
    /// The Redis database or the etcd namespace.
    pub space: Option<String>,
    /// The key, or its start.
    pub key: JsonBytes,
    /// True for a prefix, and for the start of a long key.
    pub partial: bool,
    /// The key with escapes for all that is invisible or would move other text.
    pub text: String,
}

/// A user.
#[derive(Debug, Serialize)]
pub struct User {
    /// Such as `user/alice`; `None` for all anonymous clients.
    pub user: Option<String>,
}

/// A client's connection.
#[derive(Debug, Serialize)]
pub struct Connection {
    /// The node's ID and the connection's number, such as `2/17`.
    pub connection: String,
    /// `native`, `redis` or `etcd`.
    pub api: String,
    /// The client's IP address and port.
    pub address: String,
    /// `None` if the client is anonymous.
    pub user: Option<String>,
    /// The name that the client has given the connection.
    pub name: Option<String>,
}

/// A request that took long.
#[derive(Debug, Serialize)]
pub struct SlowRequest {
    /// Its sender.
    #[serde(flatten)]
    pub from: Connection,
    /// The method or the command.
    pub operation: String,
    /// The first of its keys.
    pub keys: Vec<Key>,
    /// The time of its end, in RFC 3339.
    pub ended: Option<String>,
    /// Its whole time.
    pub duration_us: u64,
    /// The parts of that time, in order.
    pub stages: Vec<Stage>,
}

/// A part of a request's time.
#[derive(Debug, Serialize)]
pub struct Stage {
    /// `queue`, `read`, `disk`, `commit` or `reply`.
    pub stage: String,
    /// Its time.
    pub duration_us: u64,
}

impl Top {
    /// Adds up the nodes' reports, and keeps the first `limit` entries of each list.
    #[must_use]
    pub fn of(reports: &Reports, order: Order, limit: usize) -> Self {
        let known = || {
            let all = reports.iter();
            all.filter_map(|(node, report)| Some((*node, report.as_ref().ok()?)))
        };
        let list = |field: fn(&wire::TopResponse) -> &[wire::TopEntry]| {
            known().flat_map(move |(node, report)| field(report).iter().map(move |it| (node, it)))
        };
        let key_id = |_, entry: &wire::TopEntry| {
            let key = entry.key.clone().unwrap_or_default();
            (key.api, key.row, key.name_offset, key.partial)
        };
        let client = |entry: &wire::TopEntry| entry.client.clone().unwrap_or_default();
        let keys = sum(list(|it| &it.keys), key_id);
        let prefixes = without_parents(sum(list(|it| &it.prefixes), key_id));
        let users = sum(list(|it| &it.users), |_, it| client(it).user);
        let id = |node, entry: &wire::TopEntry| (node, client(entry).connection);
        let connections = sum(list(|it| &it.connections), id);
        let key = |_, entry: &wire::TopEntry| Key::of(&entry.key.clone().unwrap_or_default());
        let slowest = known().flat_map(|(node, report)| {
            let requests = report.slowest.iter();
            requests.map(move |request| SlowRequest::of(node, request))
        });
        let mut slowest = Vec::from_iter(slowest);
        slowest.sort_by_key(|request| Reverse(request.duration_us));
        slowest.truncate(limit);
        let node = |(node, report): (&u64, &Result<wire::TopResponse, String>)| NodeLoad {
            node: *node,
            requests_per_s: report.as_ref().ok().map(|it| rounded(it.requests_per_s)),
            bytes_per_s: report.as_ref().ok().map(|it| rounded(it.bytes_per_s)),
            unknown: report.as_ref().err().cloned(),
        };
        Self {
            nodes: reports.iter().map(node).collect(),
            has_hidden_keys: known().any(|(_, report)| report.has_hidden_keys),
            keys: ranked(keys, order, limit, key),
            prefixes: ranked(prefixes, order, limit, key),
            users: ranked(users, order, limit, |_, it| User {
                user: non_empty(&client(it).user),
            }),
            connections: ranked(connections, order, limit, |node, it| {
                Connection::of(node, &client(it))
            }),
            slowest,
        }
    }
}

/// An entry, and a node that has reported it.
type Reported = (u64, wire::TopEntry);

/// Returns one entry for each ID, in the order of the IDs.
fn sum<'a, Id: Ord>(
    entries: impl Iterator<Item = (u64, &'a wire::TopEntry)>,
    id: impl Fn(u64, &wire::TopEntry) -> Id,
) -> Vec<Reported> {
    let mut sums = BTreeMap::<Id, Reported>::new();
    for (node, entry) in entries {
        let add = |(_, sum): &mut Reported| {
            sum.requests_per_s += entry.requests_per_s;
            sum.bytes_per_s += entry.bytes_per_s;
        };
        let sum = sums.entry(id(node, entry)).and_modify(add);
        sum.or_insert_with(|| (node, entry.clone()));
    }
    sums.into_values().collect()
}

/// Leaves out each of the sorted prefixes that has no load beyond that of the next, longer one.
fn without_parents(prefixes: Vec<Reported>) -> Vec<Reported> {
    let is_parent = |(_, parent): &Reported, (_, child): &Reported| {
        let mut keys = parent.key.iter().zip(&child.key);
        keys.any(|(parent, child)| parent.api == child.api && child.row.starts_with(&parent.row))
            && parent.requests_per_s <= child.requests_per_s
            && parent.bytes_per_s <= child.bytes_per_s
    };
    let mut prefixes = prefixes.into_iter().peekable();
    let mut kept = Vec::new();
    while let Some(prefix) = prefixes.next() {
        if !prefixes.peek().is_some_and(|next| is_parent(&prefix, next)) {
            kept.push(prefix);
        }
    }
    kept
}

fn ranked<T>(
    mut entries: Vec<Reported>,
    order: Order,
    limit: usize,
    describe: impl Fn(u64, &wire::TopEntry) -> T,
) -> Vec<Entry<T>> {
    let measure = |(_, entry): &Reported| match order {
        Order::Requests => entry.requests_per_s,
        Order::Bytes => entry.bytes_per_s,
    };
    entries.sort_by(|a, b| measure(b).total_cmp(&measure(a)));
    let entry = |(node, entry): &Reported| Entry {
        what: describe(*node, entry),
        requests_per_s: rounded(entry.requests_per_s),
        bytes_per_s: rounded(entry.bytes_per_s),
    };
    entries.iter().take(limit).map(entry).collect()
}

fn rounded(rate: f64) -> f64 {
    (rate * 10.0).round() / 10.0
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| printable(text.as_bytes()))
}

impl Key {
    fn of(key: &wire::TopKey) -> Self {
        let (prefix, name) = key
            .row
            .split_at(key.row.len().min(key.name_offset as usize));
        let mut text = String::new();
        for character in printable(name).chars() {
            match character {
                ' '..='~' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        Self {
            api: key.api.clone(),
            // The prefix is `resp/DATABASE/` or `etcd/NAMESPACE/k/`.
            space: prefix.split(|byte| *byte == b'/').nth(1).map(printable),
            key: name.into(),
            partial: key.partial,
            text,
        }
    }
}

impl Connection {
    fn of(node: u64, client: &wire::TopClient) -> Self {
        Self {
            connection: format!("{node}/{}", client.connection),
            api: client.api.clone(),
            address: client.address.clone(),
            user: non_empty(&client.user),
            name: non_empty(&client.name),
        }
    }
}

impl SlowRequest {
    fn of(node: u64, request: &wire::SlowRequest) -> Self {
        let stage = |stage: &wire::RequestStage| Stage {
            stage: stage.name.clone(),
            duration_us: stage.duration_us,
        };
        Self {
            from: Connection::of(node, &request.client.clone().unwrap_or_default()),
            operation: request.operation.clone(),
            keys: request.keys.iter().map(Key::of).collect(),
            ended: rfc3339(request.ended_ms),
            duration_us: request.stages.iter().map(|it| it.duration_us).sum(),
            stages: request.stages.iter().map(stage).collect(),
        }
    }
}

/// Explains the error of a node that lacks the service `Load`, and returns any other as it is.
#[must_use]
pub fn explain_old_release(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::unimplemented(OLD_RELEASE),
        _ => status,
    }
}

impl ClusterView {
    /// Requests the report of every node.
    #[doc(hidden)]
    pub async fn top(&self, timeout: Duration) -> Reports {
        let request = wire::TopRequest {
            cluster_id: Bytes::copy_from_slice(&self.cluster.to_bytes()),
            limit: LIMIT_MAX,
        };
        let call = async |mut node: LoadClient<Channel>| node.top(request.clone()).await;
        let reports = self.call_nodes(None, timeout, call).await.into_iter();
        let explained = |(node, report): (u64, Result<_, Error>)| {
            let addr = &self.nodes[&node].info.addr;
            (node, report.map_err(|error| failure_reason(addr, &error)))
        };
        reports.map(explained).collect()
    }

    /// Closes connections at `node`, or at every node. Returns the number that each has closed.
    #[doc(hidden)]
    pub async fn disconnect(
        &self,
        node: Option<u64>,
        target: Target,
        timeout: Duration,
    ) -> BTreeMap<u64, Result<wire::DisconnectResponse, Error>> {
        let request = wire::DisconnectRequest {
            cluster_id: Bytes::copy_from_slice(&self.cluster.to_bytes()),
            target: Some(target),
        };
        let call = async |mut node: LoadClient<Channel>| node.disconnect(request.clone()).await;
        self.call_nodes(node, timeout, call).await
    }

    async fn call_nodes<T>(
        &self,
        only: Option<u64>,
        timeout: Duration,
        call: impl AsyncFn(LoadClient<Channel>) -> Result<Response<T>, Status>,
    ) -> BTreeMap<u64, Result<T, Error>> {
        let call = &call;
        let nodes = self.nodes.iter();
        let nodes = nodes.filter(|(id, _)| only.is_none_or(|only| only == **id));
        let calls = nodes.map(|(id, node)| async move {
            let addr = &node.info.addr;
            let response = async {
                // The address of a silent node may belong to another by now.
                node.status.as_ref().map_err(|why| error_at(addr, &**why))?;
                let client = LoadClient::new(self.connector.channel(addr)?);
                let unless_old = async {
                    match call(client).await {
                        Err(why) if why.code() == Code::Unimplemented => Ok(Response::new(None)),
                        result => result.map(|response| response.map(Some)),
                    }
                };
                let response = call_at(addr, timeout, unless_old).await?;
                response.ok_or_else(|| Error::Failed(Cause::Refused(OLD_RELEASE.into())))
            };
            (*id, response.await)
        });
        let calls = futures::stream::iter(calls).buffer_unordered(REQUESTS_IN_FLIGHT_MAX);
        calls.collect().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(row: &'static [u8], requests_per_s: f64, bytes_per_s: f64) -> wire::TopEntry {
        wire::TopEntry {
            key: Some(wire::TopKey {
                api: "redis".into(),
                row: [b"resp/3/", row].concat().into(),
                name_offset: 7,
                partial: false,
            }),
            client: Some(wire::TopClient::default()),
            requests_per_s,
            bytes_per_s,
        }
    }

    fn report(entries: Vec<wire::TopEntry>) -> Result<wire::TopResponse, String> {
        Ok(wire::TopResponse {
            keys: entries.clone(),
            prefixes: entries.clone(),
            users: entries[..1].into(),
            connections: entries[..1].into(),
            ..wire::TopResponse::default()
        })
    }

    fn texts(entries: &[Entry<Key>]) -> Vec<&str> {
        entries.iter().map(|entry| &*entry.what.text).collect()
    }

    #[test]
    fn keys_and_users_add_up_across_nodes_and_a_node_without_a_report_is_unknown() {
        let reports = Reports::from([
            (
                1,
                report(vec![entry(b"a", 2.0, 1.0), entry(b"b", 3.0, 9.0)]),
            ),
            (2, report(vec![entry(b"a", 2.0, 1.0)])),
            (3, Err("too old".into())),
        ]);
        let top = Top::of(&reports, Order::Requests, 9);
        assert_eq!(texts(&top.keys), ["a", "b"]);
        assert_eq!(top.keys[0].what.space.as_deref(), Some("3"));
        assert_eq!((top.users.len(), top.users[0].requests_per_s), (1, 4.0));
        assert_eq!(top.connections[1].what.connection, "2/0");
        assert_eq!(top.nodes[2].requests_per_s, None);
        assert_eq!(top.nodes[2].unknown.as_deref(), Some("too old"));
        assert_eq!(texts(&Top::of(&reports, Order::Bytes, 1).keys), ["b"]);
    }

    #[test]
    fn a_prefix_with_only_the_load_of_a_longer_one_is_left_out() {
        let prefixes = [("a/", 2.0), ("a/b/", 2.0), ("c/", 3.0), ("c/d/", 1.0)];
        let prefixes = prefixes.map(|(row, rate)| entry(row.as_bytes(), rate, rate));
        let top = Top::of(&[(1, report(prefixes.into()))].into(), Order::Requests, 9);
        assert_eq!(texts(&top.prefixes), ["c/", "a/b/", "c/d/"]);
    }

    #[test]
    fn a_key_cannot_control_a_terminal_or_reorder_text() {
        let hostile = entry(b"\x1b[2J\xe2\x80\xae\xff'\xc3\xa9\n", 1.0, 1.0);
        let top = Top::of(&[(1, report(vec![hostile]))].into(), Order::Bytes, 1);
        assert_eq!(texts(&top.keys), [r"\u{1b}[2J\u{202e}\xff'é\n"]);
    }
}
