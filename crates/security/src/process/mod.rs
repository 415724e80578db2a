//! The security state of one process: its modes, its certificates and its access table.

mod reload;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;

use catena_proto::access::{AccessTable, Digest, Identity, Name};
use catena_proto::codec::ALPN_PIPE;
use catena_proto::errors::Refusal;
use catena_proto::ids::ClusterId;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;
use webpki::KeyUsage;

pub use self::reload::Alarm;
use crate::files::TlsPem;
use crate::keyring::{ALPN_LINK, Keyring, PEER_SERVER_NAME, Port};
use crate::password::Verifier;
use crate::policy::{IndexedTable, Policy, Principal, Proof};
use crate::{AuthMode, Holder, Metrics, Peer, Presented, SecurityConfig, SecurityError, TlsMode};

/// Maximum remembered keys of a process: years of weekly renewals.
const OWN_KEYS_MAX: usize = 256;

/// The security state of a process. Clones share it. The default is plaintext without
/// authorization.
#[derive(Clone, Default)]
pub struct Security(Arc<State>);

#[derive(Default)]
struct State {
    config: SecurityConfig,
    /// `None` exactly if TLS is off.
    keyring: RwLock<Option<Arc<Keyring>>>,
    /// The keys that `tls_cert` has held since the start, oldest first and without repetition.
    own_keys: Mutex<Vec<Digest>>,
    policy: RwLock<Policy>,
    /// Increases with every change of `policy`. Streams compare it on every poll.
    revision: AtomicU64,
    /// Wakes idle streams and other tasks after a change of `policy` or `keyring`.
    changes: watch::Sender<()>,
    alarms: Mutex<Vec<Alarm>>,
    reloader: OnceLock<Thread>,
    metrics: Metrics,
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Security").field(&self.0.config).finish()
    }
}

impl Security {
    /// Loads the certificates of the process `me`, and starts a thread that reloads them when they
    /// change. Blocks.
    ///
    /// # Errors
    /// The options conflict, or a file is unusable.
    pub fn load(
        config: SecurityConfig,
        cluster: ClusterId,
        me: Identity,
    ) -> Result<Self, SecurityError> {
        config.check()?;
        let Some(files) = config.files.clone().filter(|_| config.tls != TlsMode::Off) else {
            return Ok(Self::default());
        };
        let keyring = Keyring::new(TlsPem::read(&files)?, cluster, &me)?;
        let security = Self(Arc::new(State {
            config,
            ..State::default()
        }));
        security.install(keyring);
        reload::start(&security, files, cluster, me)?;
        Ok(security)
    }

    /// Returns the TLS mode.
    #[must_use]
    pub fn tls(&self) -> TlsMode {
        self.0.config.tls
    }

    /// Returns the authorization mode.
    #[must_use]
    pub fn auth(&self) -> AuthMode {
        self.0.config.auth
    }

    /// Returns true if connections to peers use TLS.
    #[must_use]
    pub fn dials_tls(&self) -> bool {
        self.tls() >= TlsMode::Dial
    }

    /// Returns the metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Returns the access table in effect, if the process has one.
    #[must_use]
    pub fn table(&self) -> Option<Arc<AccessTable>> {
        let policy = self.0.policy.read();
        policy.indexed.as_ref().map(|all| Arc::clone(&all.table))
    }

    /// Puts `table` into effect, unless the current one is as new, and ends the streams that it no
    /// longer allows. Returns true if the table was replaced.
    pub fn set_table(&self, table: Arc<AccessTable>) -> bool {
        let version = table.version;
        let old = self.0.policy.read();
        let verifiers = old.indexed.as_ref().map(|old| old.verifiers.clone());
        drop(old);
        let indexed = IndexedTable::new(table, &verifiers.unwrap_or_default());
        let mut policy = self.0.policy.write();
        let current = policy.indexed.as_ref();
        if current.is_some_and(|current| current.table.version >= version) {
            return false;
        }
        let replaced = policy.indexed.replace(indexed);
        let number = i64::try_from(version.number).unwrap_or(i64::MAX);
        self.0.metrics.access_version.set(number);
        self.publish(policy);
        drop(replaced);
        true
    }

    /// Refuses users, or admits them again. A master suspends them while its table may lack a
    /// revocation. Admin certificates keep working.
    pub fn suspend_users(&self, is_suspended: bool) {
        let mut policy = self.0.policy.write();
        if std::mem::replace(&mut policy.are_users_suspended, is_suspended) != is_suspended {
            self.publish(policy);
        }
    }

    /// Returns a number that increases whenever a decision about access may have changed.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.0.revision.load(Ordering::Acquire)
    }

    /// Returns a channel that signals changes of the table, the deny file and the certificates.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Returns the TLS configuration for an incoming connection, or `None` if TLS is off.
    #[must_use]
    pub fn acceptor(&self, port: Port) -> Option<Arc<ServerConfig>> {
        let keyring = self.keyring()?;
        Some(Arc::clone(match port {
            Port::Grpc => &keyring.accept_grpc,
            Port::Http => &keyring.accept_http,
            Port::Resp => &keyring.accept_resp,
        }))
    }

    /// Verifies the certificate chain, if any, that a client showed in its handshake.
    #[must_use]
    pub fn identify(&self, chain: Option<&[CertificateDer<'_>]>) -> Presented {
        let (Some(chain), Some(keyring)) = (chain, self.keyring()) else {
            return Presented::NoCertificate;
        };
        match keyring.trust.verify_client(chain, UnixTime::now()) {
            Ok(holder) => Presented::Certificate(holder),
            Err(why) => Presented::Rejected(format!("the client certificate {why}").into()),
        }
    }

    /// Counts and logs a failed incoming handshake.
    pub fn record_handshake_failure(&self, from: impl fmt::Display, why: impl fmt::Display) {
        self.0.metrics.handshake_failures.inc();
        if self.0.metrics.may_log() {
            tracing::info!(%from, %why, "TLS handshake failed");
        }
    }

    /// Returns the TLS configuration and server name for a connection to a peer, or `None` if this
    /// process connects in plaintext. `alpn` is `ALPN_GRPC`, `ALPN_LINK` or `ALPN_PIPE`.
    #[must_use]
    pub fn connector(&self, alpn: &[u8]) -> Option<(Arc<ClientConfig>, ServerName<'static>)> {
        let keyring = self.keyring().filter(|_| self.dials_tls())?;
        let config = match alpn {
            ALPN_LINK => &keyring.dial_link,
            ALPN_PIPE => &keyring.dial_pipe,
            _ => &keyring.dial_grpc,
        };
        let name = ServerName::try_from(PEER_SERVER_NAME).expect("a valid DNS name");
        Some((Arc::clone(config), name))
    }

    /// Checks that an outgoing connection has reached `expected`.
    ///
    /// # Errors
    /// The certificate is invalid or revoked, or names another process.
    pub fn verify_peer(
        &self,
        chain: &[CertificateDer<'_>],
        expected: Peer,
    ) -> Result<Holder, String> {
        let trust = &self.keyring().ok_or("TLS is off")?.trust;
        let holder = trust.verify_member(chain, KeyUsage::server_auth(), UnixTime::now());
        let holder = holder.map_err(|why| format!("the peer's certificate {why}"))?;
        if !expected.matches(&holder.identity) {
            let actual = holder.identity;
            return Err(format!(
                "expected {expected}, but the peer's certificate names {actual}"
            ));
        }
        self.check_not_revoked(&holder).map_err(|why| why.message)?;
        Ok(holder)
    }

    /// Returns a check for the later revocation of a peer's certificate.
    #[must_use]
    pub fn watch_peer(&self, holder: Holder) -> PeerWatch {
        PeerWatch {
            security: self.clone(),
            holder,
            valid_at: None,
        }
    }

    pub(crate) fn keyring(&self) -> Option<Arc<Keyring>> {
        self.0.keyring.read().clone()
    }

    pub(crate) fn authenticate(&self, proof: &Proof) -> Result<Principal, Refusal> {
        self.0.policy.read().authenticate(proof)
    }

    pub(crate) fn verifiers(
        &self,
        users: impl Iterator<Item = Name>,
        password: &[u8],
    ) -> Vec<Arc<Verifier>> {
        self.0.policy.read().verifiers(users, password)
    }

    pub(crate) fn check_not_revoked(&self, holder: &Holder) -> Result<(), Refusal> {
        self.0.policy.read().check_not_revoked(holder)
    }

    /// Counts and logs a refusal, and returns it unless `mode` is audit.
    pub(crate) fn deny(&self, mode: AuthMode, refusal: Refusal) -> Result<(), Refusal> {
        self.0.metrics.denied.inc();
        let (may_log, why) = (self.0.metrics.may_log(), &refusal.message);
        if mode == AuthMode::Audit {
            if may_log {
                tracing::warn!(why, "audit: this request would be refused");
            }
            return Ok(());
        }
        if may_log {
            tracing::info!(why, "access denied");
        }
        Err(refusal)
    }

    /// Returns the keys that established connections may use although `tls_cert` has a new one.
    pub(crate) fn replaced_keys(&self) -> Vec<Digest> {
        let mut keys = self.0.own_keys.lock().clone();
        keys.pop();
        keys
    }

    fn install(&self, keyring: Keyring) {
        if let Some((_, own)) = keyring.loaded.first() {
            let mut keys = self.0.own_keys.lock();
            keys.retain(|key| *key != own.key);
            keys.push(own.key);
            if keys.len() > OWN_KEYS_MAX {
                // The first key stays, because the oldest links use it.
                keys.remove(1);
            }
        }
        self.0.metrics.set_expiry(&keyring.loaded);
        *self.0.keyring.write() = Some(Arc::new(keyring));
        self.0.changes.send_replace(());
    }

    /// Puts a changed policy in force. The revision changes first, so that a pipe on which a request
    /// is refused ends before the client's retry, which needs a connection with new credentials.
    fn publish(&self, policy: RwLockWriteGuard<'_, Policy>) {
        self.0.revision.fetch_add(1, Ordering::AcqRel);
        drop(policy);
        self.0.changes.send_replace(());
    }
}

/// Returns the credentials that a connection from this process to its own port would show.
#[must_use]
pub fn present_own_certificate(security: &Security) -> Presented {
    let keyring = security.keyring().filter(|_| security.dials_tls());
    keyring.map_or(Presented::Plaintext, |keyring| {
        security.identify(Some(&keyring.own.cert))
    })
}

/// Detects the revocation of the certificate at the other end of a connection between processes.
/// Expiry and a change of CA do not count: an established link is never closed for them.
#[derive(Debug)]
pub struct PeerWatch {
    security: Security,
    holder: Holder,
    /// The revision at which the certificate was last found valid.
    valid_at: Option<u64>,
}

impl PeerWatch {
    /// Checks the certificate. It costs one atomic load unless the table has changed.
    ///
    /// # Errors
    /// The certificate is revoked.
    pub fn check(&mut self) -> Result<(), Refusal> {
        let revision = Some(self.security.revision());
        if self.valid_at != revision {
            self.security.check_not_revoked(&self.holder)?;
            self.valid_at = revision;
        }
        Ok(())
    }
}
