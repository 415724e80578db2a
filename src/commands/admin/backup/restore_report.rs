//! The output of `catena backup restore`.

use catena_backup::read::Plan;
use catena_proto::ids::ClusterId;
use serde::Serialize;

use super::store::time;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, format_bytes, note};
use crate::commands::admin::timestamp::rfc3339;

/// The result of a restore, and its JSON output.
#[derive(Serialize)]
pub(super) struct Report {
    dry_run: bool,
    /// True if `--partial` has accepted a problem. The warnings name it.
    partial: bool,
    from_cluster_id: String,
    /// `null` in a dry run, like `bytes`.
    pub(super) keys: Option<u64>,
    pub(super) bytes: Option<u64>,
    /// Every later version is higher than this.
    version_floor: u64,
    shards: Vec<ShardLine>,
    pub(super) settings_changed: usize,
    pub(super) users_changed: usize,
    pub(super) warnings: Vec<String>,
}

#[derive(Serialize)]
struct ShardLine {
    shard: u64,
    seq: u64,
    /// Every write that was acknowledged before this time is included; `null` if only a full copy
    /// is.
    complete_until: Option<String>,
}

impl Report {
    pub(super) fn new(from: ClusterId, plan: &Plan, dry_run: bool) -> Self {
        let shards = plan.shards.iter().map(|shard| ShardLine {
            shard: shard.shard.get(),
            seq: shard.position.get(),
            complete_until: rfc3339(shard.complete_ms),
        });
        let mut warnings: Vec<_> = plan.problems.iter().map(ToString::to_string).collect();
        let shards_lost = plan.omitted.iter();
        warnings.extend(shards_lost.map(|shard| format!("no key of shard {shard} is restored")));
        warnings.extend(plan.revoked_later.iter().map(|name| {
            format!(
                "user {name} or one of its tokens is left out, because it was or may have been \
                 removed after that time"
            )
        }));
        Self {
            dry_run,
            partial: !plan.problems.is_empty(),
            from_cluster_id: from.to_string(),
            keys: None,
            bytes: None,
            version_floor: plan.version_floor.get(),
            shards: shards.collect(),
            settings_changed: 0,
            users_changed: 0,
            warnings,
        }
    }

    pub(super) fn print(&self, plan: &Plan, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            return output.json(self);
        }
        for warning in &self.warnings {
            note(&format!("warning: {warning}\n"));
        }
        let extent = if self.partial { "a part of " } else { "" };
        let source = format!("{extent}the backup of cluster {}", self.from_cluster_id);
        let text = match self.keys.zip(self.bytes) {
            None => format!("{source} can be restored; nothing was changed"),
            Some((keys, bytes)) => format!(
                "restored {source}\nkeys: {keys} ({})\nsettings changed: {}\nusers changed: {}\n\
                 new versions: above {}",
                format_bytes(bytes),
                self.settings_changed,
                self.users_changed,
                self.version_floor
            ),
        };
        output.line(text.as_bytes())?;
        if !self.partial {
            let until = plan.shards.iter().map(|it| it.complete_ms).min();
            return output.line(format!("complete until: {}", time(until.unwrap_or(0))).as_bytes());
        }
        let restored = self.shards.iter().map(|it| {
            let until = it.complete_until.as_deref().unwrap_or("its full copy");
            vec![it.shard.to_string(), until.to_owned()]
        });
        let omitted = plan.omitted.iter();
        let omitted = omitted.map(|shard| vec![shard.to_string(), "not restored".to_owned()]);
        output.table(
            &["shard", "complete_until"],
            restored.chain(omitted).collect(),
        )
    }
}
