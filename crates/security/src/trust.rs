//! Certificate chain verification, and the identity that a verified certificate proves.

use std::fmt;
use std::sync::Arc;

use catena_proto::access::{Digest, Identity};
use catena_proto::ids::{ClusterId, MasterId, NodeId};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage};

use crate::SecurityError;
use crate::certificate::{CertificateInfo, date};
use crate::files::{PemFile, TlsPem};

/// The reason why a certificate proves no identity. Its message follows "the certificate".
#[derive(Debug, thiserror::Error)]
pub(crate) enum Untrusted {
    #[error("{}", explain(.0))]
    Chain(webpki::Error),
    #[error("{0}")]
    Malformed(String),
    #[error(
        "names no identity: it needs a URI such as catena://{0}/node/1 among its subject \
         alternative names"
    )]
    NoIdentity(ClusterId),
    #[error("names several identities")]
    SeveralIdentities,
    #[error("belongs to another cluster, {0}")]
    OtherCluster(ClusterId),
    #[error("names {0}, but its CA may vouch only for users")]
    NotUser(Identity),
    #[error("names no admin")]
    NotAdmin,
    #[error("has neither a Catena URI nor a user name as its common name")]
    NoUserName,
}

impl Untrusted {
    /// Returns true if the validity of a certificate in the chain has not begun.
    pub(crate) const fn is_too_early(&self) -> bool {
        matches!(self, Self::Chain(webpki::Error::CertNotValidYet { .. }))
    }
}

/// The holder of a verified certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The identity that the certificate names.
    pub identity: Identity,
    /// The digest of the certificate's public key.
    pub key: Digest,
}

/// The credentials that the other end of an accepted connection showed in its handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Presented {
    /// The connection does not use TLS.
    #[default]
    Plaintext,
    /// TLS without a client certificate.
    NoCertificate,
    /// A valid certificate.
    Certificate(Holder),
    /// An invalid certificate, which proves nothing. The connection stays open, so that its calls
    /// can be refused with this reason: most clients do not show a TLS alert.
    Rejected(Arc<str>),
}

/// The process that an outgoing connection must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Peer {
    /// This node.
    Node(NodeId),
    /// Any node of the cluster.
    AnyNode,
    /// This master.
    Master(MasterId),
    /// Any master of the cluster.
    AnyMaster,
}

impl Peer {
    pub(crate) fn matches(self, identity: &Identity) -> bool {
        match self {
            Self::Node(id) => *identity == Identity::Node(id),
            Self::AnyNode => matches!(identity, Identity::Node(_)),
            Self::Master(id) => *identity == Identity::Master(id),
            Self::AnyMaster => matches!(identity, Identity::Master(_)),
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => Identity::Node(*id).fmt(f),
            Self::AnyNode => f.write_str("a node"),
            Self::Master(id) => Identity::Master(*id).fmt(f),
            Self::AnyMaster => f.write_str("a master"),
        }
    }
}

/// The CAs that a process trusts. Errors are predicates for the subject "the certificate".
#[derive(Debug)]
pub(crate) struct Trust {
    cluster: ClusterId,
    cluster_cas: RootCertStore,
    user_cas: Option<RootCertStore>,
    /// Another cluster, whose users count as this one's.
    users_of: Option<ClusterId>,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    pub(crate) fn new(
        cluster: ClusterId,
        pem: &TlsPem,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<Self, SecurityError> {
        Ok(Self {
            cluster,
            cluster_cas: roots(&pem.ca)?,
            user_cas: pem.user_ca.as_ref().map(roots).transpose()?,
            users_of: pem.users_of,
            algorithms,
        })
    }

    /// Verifies a chain against the cluster's CAs. Host names do not matter, because nodes move.
    pub(crate) fn verify_member(
        &self,
        chain: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<Holder, Untrusted> {
        let leaf = self.verify_chain(&self.cluster_cas, chain, usage, now);
        let info = CertificateInfo::parse(leaf.map_err(Untrusted::Chain)?);
        let info = info.map_err(Untrusted::Malformed)?;
        let identity = self.identity(&info)?;
        let identity = identity.ok_or(Untrusted::NoIdentity(self.cluster))?;
        let key = info.key;
        Ok(Holder { identity, key })
    }

    /// Verifies the chain of an admin of any cluster that has this one's CAs.
    pub(crate) fn verify_admin(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Holder, Untrusted> {
        let leaf = self.verify_chain(&self.cluster_cas, chain, KeyUsage::client_auth(), now);
        let info = CertificateInfo::parse(leaf.map_err(Untrusted::Chain)?);
        let info = info.map_err(Untrusted::Malformed)?;
        let mut identities = info.identities().map(|(_, identity)| identity);
        let identity = identities.find(|identity| matches!(identity, Identity::Admin(_)));
        Ok(Holder {
            identity: identity.ok_or(Untrusted::NotAdmin)?,
            key: info.key,
        })
    }

    /// Verifies a client's chain against both bundles. The users' bundle can prove only a user,
    /// whom it may also name by the common name.
    pub(crate) fn verify_client(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Holder, Untrusted> {
        let usage = KeyUsage::client_auth();
        let member = self.verify_member(chain, usage, now);
        let (Err(_), Some(user_cas)) = (&member, &self.user_cas) else {
            return member;
        };
        let info = match self.verify_chain(user_cas, chain, usage, now) {
            Ok(leaf) => CertificateInfo::parse(leaf).map_err(Untrusted::Malformed)?,
            Err(webpki::Error::UnknownIssuer) => return member,
            Err(why) => return Err(Untrusted::Chain(why)),
        };
        let common_name = || info.common_name.as_ref()?.parse().ok().map(Identity::User);
        let key = info.key;
        match self.identity(&info)?.or_else(common_name) {
            Some(identity @ Identity::User(_)) => Ok(Holder { identity, key }),
            Some(other) => Err(Untrusted::NotUser(other)),
            None => Err(Untrusted::NoUserName),
        }
    }

    /// Returns the leaf of a valid chain.
    fn verify_chain<'a>(
        &self,
        cas: &RootCertStore,
        chain: &'a [CertificateDer<'a>],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<&'a CertificateDer<'a>, webpki::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(webpki::Error::BadDer)?;
        let algorithms = self.algorithms.all;
        let cert = EndEntityCert::try_from(leaf)?;
        cert.verify_for_usage(
            algorithms,
            &cas.roots,
            intermediates,
            now,
            usage,
            None,
            None,
        )?;
        Ok(leaf)
    }

    /// Returns the one identity that a certificate names in this cluster.
    fn identity(&self, info: &CertificateInfo) -> Result<Option<Identity>, Untrusted> {
        let (mut ours, others): (Vec<_>, Vec<_>) = info
            .identities()
            .partition(|(cluster, _)| *cluster == self.cluster);
        match (ours.pop(), others.first()) {
            (Some(_), _) if !ours.is_empty() => Err(Untrusted::SeveralIdentities),
            (Some((_, identity)), _) => Ok(Some(identity)),
            (None, Some((other, user @ Identity::User(_))))
                if others.len() == 1 && self.users_of == Some(*other) =>
            {
                Ok(Some(user.clone()))
            }
            (None, Some((other, _))) => Err(Untrusted::OtherCluster(*other)),
            (None, None) => Ok(None),
        }
    }
}

fn roots(file: &PemFile) -> Result<RootCertStore, SecurityError> {
    let mut roots = RootCertStore::empty();
    for der in file.certificates()? {
        let added = roots.add(der);
        added.map_err(|why| file.error(format!("invalid CA certificate: {why}")))?;
    }
    Ok(roots)
}

fn explain(error: &webpki::Error) -> String {
    use webpki::Error;
    match error {
        Error::CertExpired { time, not_after } => format!(
            "expired at {}, and the verifier's clock shows {}: renew it, or correct the clock",
            date(not_after.as_secs()),
            date(time.as_secs())
        ),
        Error::CertNotValidYet { time, not_before } => format!(
            "is not valid before {}, and the verifier's clock shows {}: correct the clock",
            date(not_before.as_secs()),
            date(time.as_secs())
        ),
        // A CA with the name of a trusted one fails at the signature.
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => {
            "was not issued by a trusted CA: check `tls_ca`, and that the certificate's file \
             includes its intermediate CAs"
                .to_owned()
        }
        Error::CaUsedAsEndEntity => "is a CA certificate: use one that the CA issued".to_owned(),
        Error::RequiredEkuNotFoundContext(_) => {
            "lacks an extended key usage: clients need clientAuth, and nodes and masters need \
             serverAuth and clientAuth"
                .to_owned()
        }
        Error::UnsupportedCertVersion => {
            "is not X.509 version 3: issue it with extensions".to_owned()
        }
        other => format!("is invalid: {other}"),
    }
}

/// The handshake checks of both directions. Each requires proof that the other end holds the key of
/// its certificate.
#[derive(Debug)]
pub(crate) struct Verifier(pub(crate) Arc<Trust>);

/// Implements the methods that the two verifier traits have in common.
macro_rules! proof_of_possession {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, cert, signed, &self.0.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, cert, signed, &self.0.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.algorithms.supported_schemes()
        }
    };
}

/// Accepts a peer whose certificate names a member of the cluster. `Security::verify_peer` then
/// checks which one, before anything is sent.
impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = [std::slice::from_ref(leaf), intermediates].concat();
        match self.0.verify_member(&chain, KeyUsage::server_auth(), now) {
            Ok(_) => Ok(ServerCertVerified::assertion()),
            Err(why) => Err(Error::General(format!("the peer's certificate {why}"))),
        }
    }

    proof_of_possession!();
}

/// Completes the handshake with any client certificate, or none. That grants nothing: only
/// `Security::identify`, which verifies the chain, turns a certificate into an identity.
impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    proof_of_possession!();
}
