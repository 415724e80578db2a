//! `CONFIG`, which reads and changes the quota of the selected database.

use bytes::Bytes;
use catena_proto::internal::node_quotas::PrefixStatus;
use catena_proto::internal::quota::QuotaChange;

use super::Connection;
use crate::commands::Outcome;
use crate::commands::config::{self, Config, Maxmemory, MaxmemoryChange};
use crate::reply::Reply;

impl Connection {
    pub(super) async fn config(&mut self, args: &[Bytes]) -> Outcome {
        let change = match config::parse(args)? {
            Config::Get { patterns } => {
                let visible = Maxmemory::of(self.visible_quota().as_ref());
                return Ok(config::get(patterns, visible));
            }
            Config::Set(change) if change == MaxmemoryChange::default() => return Ok(Reply::OK),
            Config::Set(change) => change,
        };
        match self.listener.database_quotas.get() {
            Some(quotas) if self.access.is_admin() => {
                // The credentials may have been revoked while earlier commands ran.
                self.executor()?;
                let change = QuotaChange::Prefix {
                    prefix: self.session.database.prefix().into(),
                    bytes: change.bytes,
                    policy: change.policy,
                };
                let actor = self.access.script_owner().unwrap_or_default();
                quotas.change(change, actor).await?;
                Ok(Reply::OK)
            }
            // As with any other setting, every user may confirm the current value.
            _ if Maxmemory::of(self.quota().as_ref()).has(change) => Ok(Reply::OK),
            Some(_) => Err(Reply::error(
                "NOPERM only an admin may change maxmemory or its policy, which set the quota of \
                 the database",
            )),
            None => Err(Reply::error(
                "ERR CONFIG SET failed - this listener runs outside a node: use `catena quota set`",
            )),
        }
    }

    /// Returns the quota of the selected database, for a monitor or a reader of its keys.
    pub(super) fn visible_quota(&self) -> Option<PrefixStatus> {
        let rows = self.session.database.range(b"");
        let may_see = self.access.is_monitor() || !self.access.readable(&rows).is_empty();
        self.quota().filter(|_| may_see)
    }

    fn quota(&self) -> Option<PrefixStatus> {
        let quotas = self.listener.database_quotas.get()?;
        quotas.status(self.session.database.prefix())
    }
}
