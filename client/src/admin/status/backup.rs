//! The summary of the continuous backup, from the nodes' own responses.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::wire;

use super::{BackupState, BackupSummary, ChainSummary};
use crate::admin::ClusterView;

pub(super) fn summarize(view: &ClusterView, chains: &[ChainSummary]) -> BackupSummary {
    let responding = view.nodes.iter();
    let responding = responding.filter_map(|(id, node)| Some((*id, node.status.as_ref().ok()?)));
    let nodes: BTreeMap<u64, Option<&wire::NodeBackup>> = responding
        .map(|(id, status)| (id, status.backup.as_ref()))
        .collect();
    let lacks_store = |node: &u64| {
        nodes
            .get(node)
            .copied()
            .flatten()
            .is_some_and(|own| own.store.is_empty())
    };
    let without_age = |state, reason| BackupSummary {
        state,
        restorable_until_ms: None,
        age: None,
        reason,
    };
    if !nodes.is_empty() && nodes.keys().all(lacks_store) {
        return without_age(BackupState::Off, "no node has a backup_store".into());
    }
    let reporting = || {
        nodes
            .iter()
            .filter_map(|(id, backup)| Some((*id, (*backup)?)))
    };
    let reports: BTreeMap<(u64, u64), &wire::ShardBackup> = reporting()
        .flat_map(|(id, backup)| {
            backup
                .shards
                .iter()
                .map(move |shard| ((shard.shard_id, id), shard))
        })
        .collect();
    let (mut oldest, mut unknown): (Option<&wire::ShardBackup>, _) = (None, None);
    for chain in chains {
        let (shard, tail) = (
            chain.shard,
            chain.members.last().map_or(0, |tail| tail.node),
        );
        if lacks_store(&tail) {
            let why = format!(
                "shard {shard} is not backed up: its tail, node {tail}, has no backup_store"
            );
            return without_age(BackupState::Incomplete, why);
        }
        let own = chain
            .members
            .iter()
            .filter_map(|member| reports.get(&(shard, member.node)));
        match own.copied().min_by_key(|report| report.restorable_until_ms) {
            None => unknown = unknown.or(Some((shard, tail))),
            Some(report) if report.restorable_until_ms == 0 => {
                let cause = Some(report.stale_why.as_str()).filter(|why| !why.is_empty());
                let cause = cause.unwrap_or("its full copy is not finished yet");
                let why = format!("shard {shard} cannot be restored: {cause}");
                return without_age(BackupState::Incomplete, why);
            }
            Some(report) => {
                let badness =
                    |report: &&wire::ShardBackup| (!report.stale_why.is_empty(), report.age_ms);
                oldest = oldest.into_iter().chain([report]).max_by_key(badness);
            }
        }
    }
    let (Some(oldest), None) = (oldest, unknown) else {
        let why = unknown.map_or_else(
            || "the cluster has no shards yet".to_owned(),
            |(shard, tail)| {
                format!("node {tail}, the tail of shard {shard}, does not report on its backup")
            },
        );
        return without_age(BackupState::Unknown, why);
    };
    let problem = reporting().find_map(|(id, backup)| match (&*backup.store, &*backup.failure) {
        ("", _) => Some(format!("node {id} has no backup_store")),
        (_, "") => None,
        (_, failure) => Some(format!("node {id}: {failure}")),
    });
    let (state, reason) = match &*oldest.stale_why {
        "" => (BackupState::Current, problem.unwrap_or_default()),
        why => (
            BackupState::Stale,
            format!("shard {}: {why}", oldest.shard_id),
        ),
    };
    BackupSummary {
        state,
        restorable_until_ms: Some(oldest.restorable_until_ms),
        age: Some(Duration::from_millis(oldest.age_ms)),
        reason,
    }
}
