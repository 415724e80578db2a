//! A validated set of certificates and keys, and the TLS configurations built from it.
//!
//! A keyring never changes. A reload builds a new one for new connections, and established
//! connections keep running.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::access::{AccessVersion, Identity};
use catena_proto::codec::ALPN_PIPE;
use catena_proto::ids::ClusterId;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{PrivateKeyDer, UnixTime};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use webpki::KeyUsage;

use crate::SecurityError;
use crate::certificate::{CertificateInfo, date, describe, unix_seconds};
use crate::files::{KeyPairPem, TlsPem};
use crate::trust::Trust;
use crate::trust::Verifier;

/// The ALPN name of gRPC.
pub const ALPN_GRPC: &[u8] = b"h2";
/// The ALPN name of the link protocol between nodes.
pub const ALPN_LINK: &[u8] = b"catena-link";
const ALPN_HTTP: &[u8] = b"http/1.1";
/// The server name with which a peer asks for the certificate that names the process, and not the
/// one for clients.
pub(crate) const PEER_SERVER_NAME: &str = "peer.catena.invalid";

/// A listening port of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The port of gRPC and of links between nodes.
    Grpc,
    /// The port of probes and metrics.
    Http,
    /// A node's port for Redis clients or for etcd clients.
    Resp,
}

/// The certificates and keys in effect.
pub(crate) struct Keyring {
    /// The files that this keyring was built from.
    pub(crate) pem: TlsPem,
    pub(crate) trust: Arc<Trust>,
    pub(crate) own: Arc<CertifiedKey>,
    /// Every certificate in use, with the config key of its file. The first is that of `own`.
    pub(crate) loaded: Vec<(&'static str, CertificateInfo)>,
    /// The last signature of `own` on an access table, with the version of that table.
    pub(crate) table_signature: Mutex<Option<(AccessVersion, Bytes)>>,
    pub(crate) accept_grpc: Arc<ServerConfig>,
    pub(crate) accept_http: Arc<ServerConfig>,
    pub(crate) accept_resp: Arc<ServerConfig>,
    pub(crate) dial_grpc: Arc<ClientConfig>,
    pub(crate) dial_link: Arc<ClientConfig>,
    pub(crate) dial_pipe: Arc<ClientConfig>,
}

impl Keyring {
    /// Checks that the files let the process `me` talk to its peers, and builds the keyring.
    pub(crate) fn new(
        pem: TlsPem,
        cluster: ClusterId,
        me: &Identity,
    ) -> Result<Self, SecurityError> {
        let provider = Arc::new(provider());
        let algorithms = provider.signature_verification_algorithms;
        let trust = Arc::new(Trust::new(cluster, &pem, algorithms)?);
        let own = certified_key(&pem.own, &provider)?;
        for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
            let refused =
                |why: &dyn std::fmt::Display| pem.own.cert.error(format!("the certificate {why}"));
            match trust.verify_member(&own.cert, usage, UnixTime::now()) {
                Ok(holder) if holder.identity == *me => {}
                Ok(holder) => {
                    let why = format!("names {}, but this process is {me}", holder.identity);
                    return Err(refused(&why));
                }
                Err(why) if why.is_too_early() => return Err(refused(&why).too_early()),
                Err(why) => return Err(refused(&why)),
            }
        }
        let for_clients = match &pem.server {
            Some(server) => server_key(server, &provider)?,
            None => Arc::clone(&own),
        };
        let sources = [
            ("tls_cert", Some(&pem.own.cert)),
            ("tls_ca", Some(&pem.ca)),
            ("tls_user_ca", pem.user_ca.as_ref()),
            (
                "tls_server_cert",
                pem.server.as_ref().map(|pair| &pair.cert),
            ),
        ];
        let mut loaded = Vec::new();
        for (source, file) in sources {
            let infos = file.map(describe).transpose()?;
            loaded.extend(infos.into_iter().flatten().map(|info| (source, info)));
        }

        let unsupported = |why| SecurityError::new(format!("cannot configure TLS: {why}"));
        let verifier = Arc::new(Verifier(Arc::clone(&trust)));
        let mut accept = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(unsupported)?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(Arc::new(Resolver {
                for_peers: Arc::clone(&own),
                for_clients,
            }));
        // Connections are long-lived, and a resumed session would skip the certificate checks.
        accept.session_storage = Arc::new(NoServerSessionStorage {});
        accept.send_tls13_tickets = 0;
        let mut dial = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unsupported)?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&own))));
        dial.resumption = rustls::client::Resumption::disabled();
        let accept = |protocols: &[&[u8]]| {
            let mut config = accept.clone();
            config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            Arc::new(config)
        };
        let dial = |protocols: &[&[u8]]| {
            let mut config = dial.clone();
            config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            Arc::new(config)
        };
        Ok(Self {
            accept_grpc: accept(&[ALPN_PIPE, ALPN_GRPC, ALPN_LINK]),
            accept_http: accept(&[ALPN_HTTP]),
            accept_resp: accept(&[]),
            dial_grpc: dial(&[ALPN_GRPC]),
            dial_link: dial(&[ALPN_LINK]),
            dial_pipe: dial(&[ALPN_PIPE, ALPN_GRPC]),
            pem,
            trust,
            own,
            loaded,
            table_signature: Mutex::default(),
        })
    }
}

#[expect(deprecated, reason = "`aws-lc` takes minutes to compile")]
pub(crate) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

pub(crate) fn certified_key(
    pem: &KeyPairPem,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, SecurityError> {
    let (chain, key) = (pem.cert.certificates()?, pem.key.private_key()?);
    let completed = catena_input::java_key::with_public_key(key.secret_der(), &chain[0]);
    let is_completed = completed.is_some();
    let foreign = || {
        pem.key.error(format!(
            "the key does not belong to the first certificate in {}: use the files that were \
             issued together",
            pem.cert.path.display()
        ))
    };
    let key = completed.map_or(key, |der| PrivateKeyDer::Sec1(der.into()));
    let key = provider.key_provider.load_private_key(key).map_err(|_| {
        if is_completed {
            return foreign();
        }
        pem.key.error(
            "unsupported private key: use ECDSA P-256 or P-384, Ed25519, or RSA of 2048 to 4096 \
             bits",
        )
    })?;
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        Ok(()) => Ok(Arc::new(certified)),
        Err(rustls::Error::InconsistentKeys(_)) => Err(foreign()),
        Err(why) => Err(pem
            .cert
            .error(format!("not an X.509 version 3 certificate: {why}"))),
    }
}

/// Loads the certificate for clients. Only the clients know its CA, so this checks the validity
/// period and not the chain.
fn server_key(
    pem: &KeyPairPem,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, SecurityError> {
    let now = UnixTime::now().as_secs();
    if let Some(leaf) = describe(&pem.cert)?.first() {
        let (from, until) = (unix_seconds(leaf.not_before), unix_seconds(leaf.not_after));
        let outside = |verb, limit| {
            let (limit, now) = (date(limit), date(now));
            pem.cert.error(format!(
                "the certificate {verb} {limit}, and this machine's clock shows {now}"
            ))
        };
        if now < from {
            return Err(outside("is not valid before", from).too_early());
        }
        if now > until {
            return Err(outside("has expired at", until));
        }
    }
    certified_key(pem, provider)
}

#[derive(Debug)]
struct Resolver {
    for_peers: Arc<CertifiedKey>,
    for_clients: Arc<CertifiedKey>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(match hello.server_name() {
            Some(PEER_SERVER_NAME) => &self.for_peers,
            _ => &self.for_clients,
        }))
    }
}
