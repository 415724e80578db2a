//! The services `Cluster` and `Maintenance`. The members are the listeners of the namespace, which
//! find each other through its rows.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_client::{Batch, Expect};
use tokio::time::sleep;

use crate::call::Call;
use crate::error::{Error, Result};
use crate::namespace::{Namespace, RAFT_TERM};
use crate::rows::{self, scan_of};
use crate::store::Store;
use crate::wire::alarm_request::AlarmAction;
use crate::wire::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentResponse, Member,
    MemberListResponse, StatusResponse,
};

/// The release whose behavior clients may assume. Kubernetes requests progress from 3.5.13 on.
pub(crate) const VERSION: &str = "3.5.21";
pub(crate) const CLUSTER_VERSION: &str = "3.5.0";
/// Time after which a listener that has stopped is no longer a member.
const MEMBER_TTL: Duration = Duration::from_secs(60);
/// Time for the other listeners to announce themselves in a new namespace.
const ANNOUNCE_WAIT: Duration = Duration::from_millis(300);
/// Maximum members in a list. A client connects to all of them.
const MEMBERS_MAX: u64 = 256;

/// Keeps this listener's row, once the namespace exists. It never returns.
pub(crate) async fn announce(store: &Store) {
    let (config, rows) = (&store.namespace.config, store.rows());
    let member = rows::Member {
        cluster: config.cluster.to_string(),
        node: config.node.get(),
        url: config.url.clone(),
    };
    let contents = serde_json::to_vec(&member).unwrap_or_default();
    let _ = store.exists.subscribe().wait_for(|exists| *exists).await;
    loop {
        let batch = Batch::new().expect(rows.state.clone(), Expect::Present);
        let batch = batch.put_with_ttl(rows.member(member.node), contents.clone(), MEMBER_TTL);
        let is_done = store.client.batch(batch.within_one_shard()).await.is_ok();
        sleep(if is_done {
            MEMBER_TTL / 3
        } else {
            MEMBER_TTL / 30
        })
        .await;
    }
}

pub(crate) async fn member_list(call: &Call) -> Result<MemberListResponse> {
    call.check_user()?;
    let store = &*call.store;
    if !*store.exists.borrow() {
        store.create().await?;
        sleep(ANNOUNCE_WAIT).await;
    }
    let config = &store.namespace.config;
    let mut urls = BTreeMap::new();
    let mut scan = store
        .client
        .scan(scan_of(store.rows().all_members()).limited(MEMBERS_MAX));
    while let Some(row) = scan.next().await? {
        let member = serde_json::from_slice::<rows::Member>(&row.value).ok();
        let member = member.filter(|member| member.cluster == config.cluster.to_string());
        urls.extend(member.map(|member| (member.node, member.url)));
    }
    urls.insert(config.node.get(), config.url.clone());
    Ok(MemberListResponse {
        header: store.newest_header(),
        members: urls
            .into_iter()
            .map(|(node, url)| member(node, url))
            .collect(),
    })
}

/// Returns the list for a caller without credentials: the listener that it has reached. Patroni
/// asks before it authenticates.
pub(crate) fn own_member(namespace: &Namespace) -> MemberListResponse {
    let config = &namespace.config;
    MemberListResponse {
        header: namespace.header(0),
        members: vec![member(config.node.get(), config.url.clone())],
    }
}

fn member(node: u64, url: String) -> Member {
    Member {
        id: node,
        name: format!("node-{node}"),
        client_ur_ls: vec![url],
        ..Member::default()
    }
}

pub(crate) async fn status(call: &Call) -> Result<StatusResponse> {
    call.check_user()?;
    let store = &*call.store;
    let mut errors = Vec::new();
    let mut leader = 0;
    if store.is_fed() && store.current_revision().await.is_ok() {
        let chains = store.client.chains();
        let chain = chains
            .iter()
            .find(|chain| chain.range.contains(&store.rows().revision));
        leader = chain
            .and_then(|chain| chain.head())
            .map_or(0, |head| head.node.get());
    } else {
        errors.push(Error::NoLeader.to_string());
    }
    let revision = store.local_revision().await?;
    errors.extend(store.is_full()?.then(|| Error::NoSpace.to_string()));
    let bytes = i64::try_from(store.index()?.totals().stored_bytes).unwrap_or(i64::MAX);
    Ok(StatusResponse {
        header: store.header(revision),
        version: VERSION.into(),
        db_size: bytes,
        db_size_in_use: bytes,
        leader,
        raft_index: revision.cast_unsigned(),
        raft_applied_index: revision.cast_unsigned(),
        raft_term: RAFT_TERM,
        errors,
        is_learner: false,
    })
}

pub(crate) fn alarm(call: &Call, request: AlarmRequest) -> Result<AlarmResponse> {
    call.check_user()?;
    if request.action != AlarmAction::Get as i32 {
        let why = "alarms are raised and cleared by themselves: see `catena status`";
        return Err(Error::Unimplemented(why.into()));
    }
    let no_space = AlarmMember {
        member_id: call.store.namespace.config.node.get(),
        alarm: AlarmType::Nospace.into(),
    };
    Ok(AlarmResponse {
        header: call.store.newest_header(),
        alarms: Vec::from_iter(call.store.is_full()?.then_some(no_space)),
    })
}

pub(crate) fn defragment(call: &Call) -> Result<DefragmentResponse> {
    call.check_user()?;
    let header = call.store.newest_header();
    Ok(DefragmentResponse { header })
}
