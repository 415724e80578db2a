//! The application user of `catena dev --secure`, who may read and write all keys.
//!
//! The token waits in `app.token.new` until the nodes know it, and then becomes `app.token`. An
//! interrupted start therefore resumes, and a later one neither needs the masters nor undoes what
//! an admin has changed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use catena_client::{Connector, Masters};
use catena_input::{limits, text};
use catena_proto::access::{AccessChange, AccessTable, AccessVersion, Grant, Role, Token, User};
use catena_proto::wire::AccessFrame;
use catena_proto::wire::access_sync_client::AccessSyncClient;
use futures::stream::{self, StreamExt};

use super::bring_up::wait;
use super::credentials::{Credentials, name};
use super::layout::{ClusterFile, Layout};
use crate::cert_dir::{write_failed, write_private};
use crate::cli::exit::Failure;

/// The name of the user, and of its role.
pub(super) const NAME: &str = "app";
/// Timeout of one request, which is then retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the file with the user's token.
pub(super) fn token_file(layout: &Layout) -> PathBuf {
    layout.certs_dir().join(format!("{NAME}.token"))
}

/// Returns once every node accepts the token in [`token_file`], which is created if necessary.
pub(super) async fn provide(
    layout: &Layout,
    cluster: &ClusterFile,
    credentials: &Credentials,
) -> Result<(), Failure> {
    let done = token_file(layout);
    let pending = done.with_extension("token.new");
    let read = |path| {
        text::read_file(path, limits::CONFIG)
            .ok()?
            .parse::<Token>()
            .ok()
    };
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
    let user = User {
        roles: [name(NAME)].into(),
        tokens: vec![token.digest()],
    };
    if cluster.masters.is_empty() {
        // At every start, because nothing else restores the table of an emptied node.
        let table = table_without_masters(user);
        for node in &cluster.nodes {
            let addr = node.addr.to_string();
            wait(async || {
                let sent = tokio::time::timeout(REQUEST_TIMEOUT, send(credentials, &addr, &table));
                let why = sent.await.unwrap_or(Err("timed out".into())).err()?;
                Some(format!("sending the users to node {}: {why}", node.id))
            })
            .await;
        }
    } else if in_force.is_none() {
        wait(async || {
            let why = add(&credentials.admin, cluster, &user).await.err()?;
            Some(format!("creating the user {NAME}: {why}"))
        })
        .await;
    }
    if in_force.is_none() {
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

/// Creates the user through the masters, in place of one whose token file was deleted.
async fn add(admin: &Connector, cluster: &ClusterFile, user: &User) -> Result<(), String> {
    let failed = |why: catena_client::Error| why.to_string();
    let addresses = cluster.masters.iter().map(|it| it.addr.to_string());
    let masters = Masters::new_with(admin.clone(), addresses.collect(), cluster.cluster_id);
    let table = masters.access(REQUEST_TIMEOUT).await.map_err(failed)?;
    let name = name(NAME);
    let is_outdated = table.users.get(&name).is_some_and(|old| old != user);
    let changes = [
        (!table.roles.contains_key(&name)).then(|| AccessChange::AddRole(name.clone(), role())),
        is_outdated.then(|| AccessChange::RemoveUser(name.clone())),
        Some(AccessChange::AddUser(name, user.clone())),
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

/// Returns a table with only the user. The clock makes its version greater than that of the last
/// start.
fn table_without_masters(user: User) -> AccessTable {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    AccessTable {
        version: AccessVersion {
            generation: 0,
            number: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        },
        users: BTreeMap::from([(name(NAME), user)]),
        roles: BTreeMap::from([(name(NAME), role())]),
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
