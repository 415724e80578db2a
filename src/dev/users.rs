//! The users of `catena dev --secure`: one for applications and one for the web console.
//!
//! A token waits in `NAME.token.new` until the nodes know it, and then becomes `NAME.token`. An
//! interrupted start therefore resumes, and a later one neither needs the masters nor undoes what
//! an admin has changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use catena_client::{Connector, Masters};
use catena_input::{limits, text};
use catena_proto::access::{
    AccessChange, AccessTable, AccessVersion, Grant, MONITOR_ROLE, Name, Role, Token, User,
};
use catena_proto::wire::AccessFrame;
use catena_proto::wire::access_sync_client::AccessSyncClient;
use futures::stream::{self, StreamExt};

use super::bring_up::wait;
use super::credentials::{Credentials, name};
use super::layout::{ClusterFile, Layout};
use crate::cert_dir::{write_failed, write_private};
use crate::cli::exit::Failure;

/// The name of the user who may read and write all keys, and of its role.
pub(super) const APP: &str = "app";
/// The name of the user with the role `monitor`.
pub(super) const VIEWER: &str = "viewer";
/// Timeout of one request, which is then retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the file with a user's token.
pub(super) fn token_file(layout: &Layout, user: &str) -> PathBuf {
    layout.certs_dir().join(format!("{user}.token"))
}

/// Returns once every node accepts the tokens in [`token_file`], which are created if necessary.
pub(super) async fn provide(
    layout: &Layout,
    cluster: &ClusterFile,
    credentials: &Credentials,
) -> Result<(), Failure> {
    let read = |path: &Path| {
        text::read_file(path, limits::CONFIG)
            .ok()?
            .parse::<Token>()
            .ok()
    };
    let (mut users, mut new) = (BTreeMap::new(), Vec::new());
    for (user, role) in [(APP, APP), (VIEWER, MONITOR_ROLE)] {
        let done = token_file(layout, user);
        let pending = done.with_extension("token.new");
        let in_force = read(&done);
        let token = match in_force.clone().or_else(|| read(&pending)) {
            Some(token) => token,
            None => {
                let token = catena_client::admin::generate_token()
                    .map_err(|why| Failure::local("generating a token", why, "try again"))?;
                write_private(&pending, format!("{}\n", token.expose()).as_bytes())?;
                token
            }
        };
        let (roles, tokens) = ([name(role)].into(), vec![token.digest()]);
        users.insert(name(user), User { roles, tokens });
        new.extend(in_force.is_none().then(|| (name(user), pending, done)));
    }
    if cluster.masters.is_empty() {
        // At every start, because nothing else restores the table of an emptied node.
        let table = table_without_masters(users);
        for node in &cluster.nodes {
            let addr = node.addr.to_string();
            wait(async || {
                let sent = tokio::time::timeout(REQUEST_TIMEOUT, send(credentials, &addr, &table));
                let why = sent.await.unwrap_or(Err("timed out".into())).err()?;
                Some(format!("sending the users to node {}: {why}", node.id))
            })
            .await;
        }
    } else {
        for (user, ..) in &new {
            wait(async || {
                let added = add(&credentials.admin, cluster, user, &users[user]).await;
                Some(format!("creating the user {user}: {}", added.err()?))
            })
            .await;
        }
    }
    for (_, pending, done) in new {
        std::fs::rename(&pending, &done).map_err(|why| write_failed(&done, &why))?;
    }
    Ok(())
}

fn role() -> Role {
    Role {
        grants: vec![Grant {
            prefix: Bytes::new(),
            read: true,
            write: true,
        }],
    }
}

/// Creates a user through the masters, in place of one whose token file was deleted.
async fn add(
    admin: &Connector,
    cluster: &ClusterFile,
    name: &Name,
    user: &User,
) -> Result<(), String> {
    let failed = |why: catena_client::Error| why.to_string();
    let addresses = cluster.masters.iter().map(|master| master.addr.to_string());
    let masters = Masters::new_with(admin.clone(), addresses.collect(), cluster.cluster_id);
    let table = masters.access(REQUEST_TIMEOUT).await.map_err(failed)?;
    let lacks_role = name.as_str() == APP && !table.roles.contains_key(name);
    let is_outdated = table.users.get(name).is_some_and(|old| old != user);
    let changes = [
        lacks_role.then(|| AccessChange::AddRole(name.clone(), role())),
        is_outdated.then(|| AccessChange::RemoveUser(name.clone())),
        Some(AccessChange::AddUser(name.clone(), user.clone())),
    ];
    let mut version = table.version;
    for change in changes.iter().flatten() {
        let changed = masters.change_access(change, REQUEST_TIMEOUT).await;
        version = changed.map_err(failed)?;
    }
    let spread = masters.wait_for_access(version, REQUEST_TIMEOUT).await;
    match spread.map_err(failed)?.first() {
        Some(node) => Err(format!("node {node} has not stored it")),
        None => Ok(()),
    }
}

/// Returns a table with only these users. The clock makes its version greater than that of the last
/// start.
fn table_without_masters(users: BTreeMap<Name, User>) -> AccessTable {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    AccessTable {
        version: AccessVersion {
            generation: 0,
            number: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        },
        users,
        roles: BTreeMap::from([(name(APP), role())]),
        ..AccessTable::default()
    }
}

/// Hands the table to a node as a peer would, and waits until the node has stored it.
async fn send(credentials: &Credentials, addr: &str, table: &AccessTable) -> Result<(), String> {
    let channel = credentials
        .node
        .channel(addr)
        .map_err(|why| why.to_string())?;
    let frame = AccessFrame {
        held: Some(table.version.into()),
        table: Some(table.into()),
        signature: credentials.signer.sign_table(table)?,
    };
    let frames = stream::iter([frame]).chain(stream::pending());
    let mut client = AccessSyncClient::new(channel);
    let opened = client.exchange(frames).await;
    let mut inbound = opened.map_err(|why| why.message().to_owned())?.into_inner();
    while let Some(Ok(frame)) = inbound.next().await {
        if frame.held.map(AccessVersion::from) >= Some(table.version) {
            return Ok(());
        }
    }
    Err("the stream ended".into())
}
