//! The thread that reloads the certificates and the deny file, and raises the alarms about them.
//!
//! It polls, which also works on network mounts and for files that are replaced through a symbolic
//! link. Unusable files leave the loaded ones in effect.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_proto::report::{CERT_EXPIRING, CERT_RELOAD_FAILED, DENY_FILE_INVALID};

use super::{Security, State};
use crate::certificate::{date, unix_seconds};
use crate::config::EXPIRY_WARNING_DEFAULT;
use crate::deny::DenyList;
use crate::files::TlsPem;
use crate::issue::BACKDATE;
use crate::keyring::Keyring;
use crate::{SecurityError, TlsFiles};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The default warning period of a certificate that lasts from one to eight days.
const SHORT_WARNING: Duration = Duration::from_secs(6 * 3600);

/// A condition that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alarm {
    /// `CERT_EXPIRING`, `CERT_RELOAD_FAILED` or `DENY_FILE_INVALID`.
    pub name: &'static str,
    /// The time at which an alarm of this name was raised, as Unix time in milliseconds.
    pub since_ms: u64,
    /// The cause and the fix. It does not change while the cause stays the same.
    pub detail: String,
}

impl Security {
    /// Reloads the files now and not at the next poll. Returns false if TLS is off.
    pub fn request_reload(&self) -> bool {
        let thread = self.0.reloader.get();
        thread.inspect(|thread| thread.unpark()).is_some()
    }

    /// Returns the open alarms, at most one of each name.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.0.alarms.lock().clone()
    }
}

struct Reloader {
    files: TlsFiles,
    cluster: ClusterId,
    me: Identity,
    /// The last files that were unusable, and the error that they first caused.
    rejected: Option<(TlsPem, SecurityError)>,
}

/// Reads the deny file and sets the alarms once, and then keeps doing so on a thread that ends
/// with the last clone of `security`.
pub(super) fn start(
    security: &Security,
    files: TlsFiles,
    cluster: ClusterId,
    me: Identity,
) -> Result<(), SecurityError> {
    let mut reloader = Reloader {
        files,
        cluster,
        me,
        rejected: None,
    };
    reloader.poll(security);
    let state: Weak<State> = Arc::downgrade(&security.0);
    let thread = std::thread::Builder::new().name("catena-reload".to_owned());
    let thread = thread.spawn(move || {
        loop {
            std::thread::park_timeout(POLL_INTERVAL);
            let Some(state) = state.upgrade() else { return };
            reloader.poll(&Security(state));
        }
    });
    let thread =
        thread.map_err(|why| SecurityError::new(format!("cannot start a thread: {why}")))?;
    security.0.reloader.get_or_init(|| thread.thread().clone());
    Ok(())
}

impl Reloader {
    fn poll(&mut self, security: &Security) {
        let reload_failure = self.reload_certificates(security).err();
        let details = [
            (
                CERT_RELOAD_FAILED,
                reload_failure.map(|why| format!("{why}; the loaded certificates stay in use")),
            ),
            (CERT_EXPIRING, expiry_warning(security)),
            (DENY_FILE_INVALID, reload_deny_file(security).err()),
        ];
        let before = security.alarms();
        let now_ms = unix_seconds(SystemTime::now()) * 1_000;
        let alarm = |(name, detail): (_, Option<_>)| {
            let open = before.iter().find(|alarm| alarm.name == name);
            Some(Alarm {
                name,
                since_ms: open.map_or(now_ms, |alarm| alarm.since_ms),
                detail: detail?,
            })
        };
        let alarms: Vec<Alarm> = details.into_iter().filter_map(alarm).collect();
        security.0.metrics.alarms.set(alarms.len() as i64);
        security.0.alarms.lock().clone_from(&alarms);
        for Alarm { name, detail, .. } in alarms.iter().filter(|alarm| !before.contains(alarm)) {
            tracing::warn!(alarm = name, "{detail}");
        }
    }

    fn reload_certificates(&mut self, security: &Security) -> Result<(), SecurityError> {
        let pem = TlsPem::read(&self.files)?;
        if security.keyring().is_some_and(|loaded| loaded.pem == pem) {
            return Ok(());
        }
        // Rejected files are tried again, because a certificate can become valid with time.
        match Keyring::new(pem.clone(), self.cluster, &self.me) {
            Ok(keyring) => {
                self.rejected = None;
                security.install(keyring);
                security.0.metrics.reloads.inc();
                tracing::info!("reloaded the certificates");
                Ok(())
            }
            Err(why) => {
                self.rejected.take_if(|(rejected, _)| *rejected != pem);
                Err(self.rejected.get_or_insert((pem, why)).1.clone())
            }
        }
    }
}

/// Returns the time before the end of `lifetime` at which the alarm starts. The default shrinks for a
/// short-lived certificate, whose issuer usually renews it when a third is left.
fn warning_period(configured: Duration, lifetime: Duration) -> Duration {
    if configured != EXPIRY_WARNING_DEFAULT {
        return configured;
    }
    // `catena cert` backdates, and other issuers do not.
    let if_backdated = lifetime.saturating_sub(BACKDATE) / 4;
    configured.min(if_backdated.max((lifetime / 4).min(SHORT_WARNING)))
}

/// Describes the certificate that expires first among those that are within their warning period.
fn expiry_warning(security: &Security) -> Option<String> {
    let (keyring, now) = (security.keyring()?, SystemTime::now());
    let expiring = keyring.loaded.iter().filter(|(_, info)| {
        let lifetime = info.not_after.duration_since(info.not_before);
        let period = warning_period(
            security.0.config.expiry_warning,
            lifetime.unwrap_or_default(),
        );
        info.not_after.duration_since(now).unwrap_or_default() <= period
    });
    let (source, first) = expiring.min_by_key(|(_, info)| info.not_after)?;
    let verb = if first.not_after >= now {
        "expires"
    } else {
        "expired"
    };
    Some(format!(
        "the certificate \"{}\" in `{source}` {verb} at {}: replace the file, which needs no restart",
        first.subject,
        date(unix_seconds(first.not_after))
    ))
}

fn reload_deny_file(security: &Security) -> Result<(), String> {
    let Some(path) = &security.0.config.deny_file else {
        return Ok(());
    };
    let name = path.display();
    let list = DenyList::read(path)
        .map_err(|why| format!("cannot read {name}: {why}; its last contents stay in effect"))?;
    let invalid_line = list.invalid_line;
    if security.0.policy.read().deny != list {
        let entries = list.identities.len() + list.keys.len();
        let mut policy = security.0.policy.write();
        policy.deny = list;
        security.publish(policy);
        tracing::info!(file = %name, entries, "loaded the deny file");
    }
    invalid_line.map_or(Ok(()), |line| {
        Err(format!(
            "{name}, line {line}: expected `user/NAME`, `admin/NAME`, `node/ID`, `master/ID` or \
             `key/DIGEST` with all 64 digits; the valid lines are in effect"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_warning_period_shrinks_with_the_lifetime() {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        for (lifetime, period) in [
            (4, 1),
            (24, 6),
            (8 * 24, 6),
            (91 * 24, 21 * 24),
            (9000, 720),
        ] {
            let found = warning_period(EXPIRY_WARNING_DEFAULT, hours(lifetime));
            assert_eq!(found, hours(period), "{lifetime} h");
        }
        assert_eq!(warning_period(hours(20), hours(24)), hours(20));
    }
}
