//! Uploads the cluster's shards, settings and users whenever they change.

use catena_proto::access::AccessVersion;
use catena_proto::config::ConfigPosition;
use prost::Message;

use super::Shipper;
use crate::Metadata;
use crate::names::ConfigName;
use crate::store::BackupError;

/// The newest config object that a node has written or read.
#[derive(Debug)]
pub(super) struct StoredConfig {
    pub(super) name: ConfigName,
    metadata: Metadata,
    /// The node's own versions when it last compared them.
    compared: (ConfigPosition, AccessVersion),
}

impl Shipper {
    /// Uploads the node's metadata unless the store has the same or newer.
    ///
    /// Nothing else is uploaded until this has succeeded once, because it also checks that the
    /// backup in the store is this cluster's.
    pub(super) async fn ship_config(&self) -> Result<ConfigName, BackupError> {
        let mut known = self.config.lock().await;
        let written_ms = self.source.wall_ms();
        let ours = self.source.metadata();
        let compared = (ours.config.position, ours.access.version);
        if let Some(known) = known.as_mut()
            && (known.compared == compared || known.metadata.is_equivalent(&ours))
        {
            known.compared = compared;
            return Ok(known.name);
        }
        let named = self.state.lock().config_named;
        let names = self.store.list_configs().await?;
        let stored = self.newest_intact(&names).await?;
        if let Some((_, theirs)) = &stored
            && known.is_none()
            && !theirs.shares_a_disk_with(ours.config.nodes.values())
        {
            return Err(BackupError::Local(format!(
                "the store holds the backup of an earlier cluster with the id {}, which is left \
                 untouched; set backup_store to another directory or prefix",
                self.store.cluster
            )));
        }
        let metadata = stored
            .as_ref()
            .map_or(ours.clone(), |(_, theirs)| theirs.newest(&ours));
        // An object that follows a lost one must sort after it, and names it as its predecessor.
        let newest = names.last().copied().max(named);
        let name = match stored {
            Some((name, theirs)) if Some(name) == newest && theirs.is_equivalent(&metadata) => name,
            _ => {
                let name = ConfigName {
                    number: newest.map_or(1, |newest| newest.number.saturating_add(1)),
                    written_ms,
                    node: self.node,
                };
                let payload = metadata.to_object(newest).encode_to_vec();
                self.put_as(&name.path(), metadata.format(), payload)
                    .await?;
                if let Err(why) = self.prune_configs(&names).await {
                    tracing::warn!(%why, "cannot delete the backup's expired config objects");
                }
                name
            }
        };
        self.state.lock().config_named = Some(name);
        *known = Some(StoredConfig {
            name,
            metadata,
            compared,
        });
        Ok(name)
    }

    async fn prune_configs(&self, names: &[ConfigName]) -> Result<(), BackupError> {
        let times = || names.iter().map(|name| name.written_ms);
        if self.expiry().count(times()) == 0 {
            return Ok(());
        }
        let expired = &names[..self.confirmed_expiry().await?.count(times())];
        self.store
            .delete(expired.iter().map(ConfigName::path).collect())
            .await
    }

    async fn newest_intact(
        &self,
        names: &[ConfigName],
    ) -> Result<Option<(ConfigName, Metadata)>, BackupError> {
        for name in names.iter().rev() {
            match Metadata::read(&self.store, *name).await {
                Ok((metadata, _)) => return Ok(Some((*name, metadata))),
                Err(why) if why.object().is_some() => {
                    tracing::warn!(%why, "skipping a backup object")
                }
                Err(why) => return Err(why),
            }
        }
        Ok(None)
    }
}
