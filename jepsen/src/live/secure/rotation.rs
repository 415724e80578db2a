//! Reissues the certificates of all processes, and replaces the CA, without restarting anything.

#![allow(clippy::disallowed_methods, reason = "runtime: pauses between rounds")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use catena_proto::access::Digest;
use futures::future::{join_all, try_join_all};

use super::pki::Ca;
use super::{Journal, REQUEST_TIMEOUT, ROUND_PAUSE, Secured, ensure, eventually};
use crate::live::testbed::Member;

/// The name of a replacement of the CA in the summary.
pub(super) const CA_ROTATION: &str = "ca-rotation";
/// The name of a replacement of all certificates in the summary.
pub(super) const REISSUE: &str = "reissue";

/// The way in which a process learns of new files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    FileChange,
    Sighup,
}

impl Secured<'_> {
    /// Replaces the CA and reissues certificates in turn, until `until` or the first failure.
    pub(super) async fn rotate_until(&self, until: Instant, journal: &Journal<'_>) {
        for round in 0_u64.. {
            let (kind, text, trigger) = match round % 3 {
                0 => (CA_ROTATION, "the CA is replaced", None),
                1 => (
                    REISSUE,
                    "certificates are reissued, with SIGHUP",
                    Some(Trigger::Sighup),
                ),
                _ => (
                    REISSUE,
                    "certificates are reissued",
                    Some(Trigger::FileChange),
                ),
            };
            let operation = async {
                match trigger {
                    Some(trigger) => self.reissue(trigger).await,
                    None => self.replace_ca().await,
                }
            };
            if !journal.record(kind, text, operation).await || Instant::now() + ROUND_PAUSE > until
            {
                return;
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    /// Trusts both CAs, reissues, and drops the old CA. Then checks that it no longer counts.
    async fn replace_ca(&self) -> Result<(), String> {
        let old = Arc::clone(&self.ca.lock());
        let new = Arc::new(Ca::create(self.cluster)?);
        self.trust(&[&old, &new]).await?;
        *self.ca.lock() = Arc::clone(&new);
        self.update_operator()?;
        self.reissue(Trigger::FileChange).await?;
        self.trust(&[&new]).await?;

        let former_admin = &old.admin(&new.pem)?;
        let check = |member| async move {
            let addr = self.addr(member);
            let status = former_admin.status_at(&addr, REQUEST_TIMEOUT).await;
            ensure(status.is_err(), || {
                format!("{member} accepts an admin certificate from the CA that it has dropped")
            })
        };
        let checks = join_all(self.testbed.members().map(check)).await;
        checks.into_iter().collect()
    }

    /// Makes the clients and then all processes trust exactly `cas`.
    async fn trust(&self, cas: &[&Ca]) -> Result<(), String> {
        let bundle: String = cas.iter().map(|ca| ca.pem.as_str()).collect();
        self.bundle.lock().clone_from(&bundle);
        self.update_operator()?;
        self.update_users()?;
        let install = |member| {
            let keys = cas.iter().map(|ca| ca.key()).collect();
            let bundle = &bundle;
            let write = move || self.files.write_bundle(member, bundle);
            self.install(member, write, Trigger::FileChange, "tls_ca", keys)
        };
        let all = try_join_all(self.testbed.members().map(install));
        all.await.map(drop)
    }

    async fn reissue(&self, trigger: Trigger) -> Result<(), String> {
        let install = |member| async move {
            let issued = self.ca.lock().issue(member, self.testbed)?;
            let write = || self.files.write_certificate(member, &issued);
            let keys = [issued.info.key].into();
            self.install(member, write, trigger, "tls_cert", keys).await
        };
        let all = try_join_all(self.testbed.members().map(install));
        all.await.map(drop)
    }

    /// Replaces files of a member with `write`, and waits until it has loaded exactly `keys` from
    /// the file `source`. A dead process loads them when it starts.
    async fn install(
        &self,
        member: Member,
        write: impl FnOnce() -> Result<(), String>,
        trigger: Trigger,
        source: &str,
        keys: BTreeSet<Digest>,
    ) -> Result<(), String> {
        // A process that is still starting could read a certificate and a key that do not belong
        // together, and has no signal handler yet.
        let is_dead_or_started = || async {
            let pid = self.testbed.pid(member);
            if pid.is_some() {
                self.status(member).await?;
            }
            let is_same = self.testbed.pid(member) == pid;
            ensure(is_same, || format!("{member} keeps restarting"))
        };
        eventually(is_dead_or_started).await?;
        write()?;
        if trigger == Trigger::Sighup {
            self.testbed.hang_up(member);
        }
        let is_dead_or_loaded = || async {
            if self.testbed.pid(member).is_none() {
                return Ok(());
            }
            let status = self.status(member).await?;
            let loaded = status
                .certificates
                .iter()
                .filter(|certificate| certificate.source == source);
            let loaded = loaded.filter_map(|certificate| Digest::from_slice(&certificate.key).ok());
            ensure(loaded.collect::<BTreeSet<_>>() == keys, || {
                let alarms = &status.alarms;
                format!("{member} has not loaded the new `{source}`; its alarms: {alarms:?}")
            })
        };
        eventually(is_dead_or_loaded).await
    }
}
