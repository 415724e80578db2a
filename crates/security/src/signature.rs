//! Signatures that are made with the key of a certificate.
//!
//! The leader's signatures on config snapshots keep a writer of the snapshot store from handing
//! nodes a config. Those on access tables keep a node's key from creating an admin or undoing a
//! revocation. An admin's signature on a fence keeps a writer of the backup store from stopping the
//! cluster.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::{AccessTable, Digest, Identity};
use catena_proto::{snapshot, wire};
use prost::Message;
use rustls::SignatureScheme;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::CertifiedKey;
use webpki::{EndEntityCert, KeyUsage};

use crate::certificate::{CertificateInfo, unix_seconds};
use crate::files::KeyPairPem;
use crate::keyring::{certified_key, provider};
use crate::trust::{Holder, Trust, Untrusted};
use crate::{KeyPairFiles, Security, SecurityError, TlsMode};

// Each context starts a signed message. It is longer than the 32 bytes that a TLS 1.2 client
// chooses in what a server signs, so no handshake can produce such a signature.
const SNAPSHOT_CONTEXT: &[u8] = b"catena config snapshot signature, version 1\0";
const TABLE_CONTEXT: &[u8] = b"catena access table signature, version 1\0";
const FENCE_CONTEXT: &[u8] = b"catena fence of a primary cluster, version 1\0";

/// The past times at which a signer's chain is verified. It exceeds the length of any real path.
const EXPIRY_TIMES_MAX: usize = 8;

fn message(context: &[u8], contents: &[u8]) -> Vec<u8> {
    [context, &Digest::of(contents).to_bytes()].concat()
}

/// A table is sorted, so every process encodes it to the same bytes.
fn table_message(table: &AccessTable) -> Vec<u8> {
    message(
        TABLE_CONTEXT,
        &wire::AccessTable::from(table).encode_to_vec(),
    )
}

fn sign(own: &CertifiedKey, message: &[u8]) -> Result<wire::MasterSignature, String> {
    let schemes = provider()
        .signature_verification_algorithms
        .supported_schemes();
    let signer = own.key.choose_scheme(&schemes);
    let signer = signer.ok_or("the key supports no known signature scheme")?;
    let chain = own.cert.iter();
    Ok(wire::MasterSignature {
        certificates: chain.map(|der| Bytes::copy_from_slice(der)).collect(),
        scheme: u16::from(signer.scheme()).into(),
        signature: signer.sign(message).map_err(|why| why.to_string())?.into(),
    })
}

/// Signs the contents of a fence with the certificate and key in `files`. Blocks.
///
/// # Errors
/// A file is unusable, or the certificate is not an admin's.
pub fn sign_fence(files: &KeyPairFiles, contents: &[u8]) -> Result<Bytes, SecurityError> {
    let pem = KeyPairPem::read(files)?;
    let own = certified_key(&pem, &provider())?;
    let info = CertificateInfo::parse(&own.cert[0]).map_err(|why| pem.cert.error(why))?;
    let mut identities = info.identities();
    if !identities.any(|(_, identity)| matches!(identity, Identity::Admin(_))) {
        let why = format!("the certificate {}", Untrusted::NotAdmin);
        return Err(pem.cert.error(why));
    }
    let signature = sign(&own, &message(FENCE_CONTEXT, contents));
    Ok(signature
        .map_err(|why| pem.key.error(why))?
        .encode_to_vec()
        .into())
}

impl Security {
    /// Checks that an admin with a certificate from this cluster's CAs has signed the contents of a
    /// fence. Without TLS there is no CA, and every fence passes.
    ///
    /// # Errors
    /// The reason why the fence must be ignored.
    pub fn verify_fence(&self, contents: &[u8], signature: &Bytes) -> Result<(), String> {
        if self.tls() == TlsMode::Off {
            return Ok(());
        }
        let signature = wire::MasterSignature::decode(signature.clone());
        let signature = signature.map_err(|_| "the signature is malformed")?;
        let message = message(FENCE_CONTEXT, contents);
        self.verify(&signature, &message, Trust::verify_admin)
            .map(drop)
    }

    /// Returns this master's signature on an access table. The last one is cached by version,
    /// because every node asks for it.
    ///
    /// # Errors
    /// TLS is off, or the key fails to sign.
    pub fn sign_table(&self, table: &AccessTable) -> Result<Bytes, String> {
        let keyring = self.keyring().ok_or("TLS is off")?;
        let mut last = keyring.table_signature.lock();
        if let Some((_, signature)) = last.as_ref().filter(|(of, _)| *of == table.version) {
            return Ok(signature.clone());
        }
        let signature = sign(&keyring.own, &table_message(table))?
            .encode_to_vec()
            .into();
        Ok(last.insert((table.version, signature)).1.clone())
    }

    /// Checks that a master of this cluster signed an access table.
    ///
    /// # Errors
    /// The reason why the table must not be used.
    pub fn verify_table(&self, table: &AccessTable, signature: &Bytes) -> Result<(), String> {
        let signature = wire::MasterSignature::decode(signature.clone());
        let signature = signature.map_err(|_| "the signature is malformed")?;
        self.signer(&signature, &table_message(table)).map(drop)
    }

    /// Adds this master's signature to an encoded snapshot, or returns it as it is if TLS is off.
    ///
    /// # Errors
    /// The key fails to sign.
    pub fn sign_snapshot(&self, encoded: Bytes) -> Result<Bytes, String> {
        let Some(keyring) = self.keyring() else {
            return Ok(encoded);
        };
        let (_, contents) = snapshot::split_signature(&encoded);
        let signature = sign(&keyring.own, &message(SNAPSHOT_CONTEXT, &contents))?;
        Ok(snapshot::with_signature(&signature, &contents))
    }

    /// Returns true if a stored snapshot needs no new signature from this master: TLS is off, or it
    /// has a valid one by the certificate that is now in use.
    #[must_use]
    pub fn is_snapshot_signature_current(&self, encoded: &Bytes) -> bool {
        self.keyring().is_none_or(|keyring| {
            let signer = self.snapshot_signer(encoded);
            signer.is_ok_and(|leaf| keyring.own.cert.first().is_some_and(|own| **own == *leaf))
        })
    }

    /// Checks that a master of this cluster signed an encoded snapshot. Until TLS is required,
    /// every snapshot passes, because an invalid signature could simply be removed.
    ///
    /// # Errors
    /// The reason why the snapshot must not be used.
    pub fn verify_snapshot(&self, encoded: &Bytes) -> Result<(), String> {
        match self.tls() {
            TlsMode::Require => self.snapshot_signer(encoded).map(drop),
            TlsMode::Off | TlsMode::Accept | TlsMode::Dial => Ok(()),
        }
    }

    fn snapshot_signer(&self, encoded: &Bytes) -> Result<Bytes, String> {
        let (signature, contents) = snapshot::split_signature(encoded);
        let signature = signature.ok_or("the snapshot is not signed")?;
        self.signer(&signature, &message(SNAPSHOT_CONTEXT, &contents))
    }

    /// Verifies a master's signature, and returns the signer's certificate.
    fn signer(&self, signature: &wire::MasterSignature, message: &[u8]) -> Result<Bytes, String> {
        let holder = self.verify(signature, message, |trust, chain, at| {
            trust.verify_member(chain, KeyUsage::server_auth(), at)
        })?;
        match holder.identity {
            Identity::Master(_) => Ok(signature.certificates[0].clone()),
            other => Err(format!("it is signed by {other}, not by a master")),
        }
    }

    /// Verifies a signature, and returns the holder that `identify` finds in its certificates.
    fn verify(
        &self,
        signature: &wire::MasterSignature,
        message: &[u8],
        identify: fn(&Trust, &[CertificateDer<'_>], UnixTime) -> Result<Holder, Untrusted>,
    ) -> Result<Holder, String> {
        let trust = &self.keyring().ok_or("TLS is off")?.trust;
        let chain = signature.certificates.iter();
        let chain: Vec<_> = chain.map(|der| CertificateDer::from(&der[..])).collect();
        let leaf = chain.first().ok_or("the signature has no certificate")?;
        // A signature must outlive its signer's certificate while no master runs to renew it. The
        // chain may also hold expired certificates that its path does not need.
        let now = UnixTime::now().as_secs();
        let infos = chain
            .iter()
            .filter_map(|der| CertificateInfo::parse(der).ok());
        let mut ends: Vec<u64> = infos.map(|info| unix_seconds(info.not_after)).collect();
        ends.retain(|end| *end < now);
        ends.sort_unstable();
        let verify = |seconds| {
            let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            identify(trust, &chain, at)
        };
        let mut earlier = ends.into_iter().rev().take(EXPIRY_TIMES_MAX);
        let holder = verify(now).or_else(|why| earlier.find_map(|end| verify(end).ok()).ok_or(why));
        let holder = holder.map_err(|why| format!("the signer's certificate {why}"))?;
        self.check_not_revoked(&holder).map_err(|why| why.message)?;

        let scheme = u16::try_from(signature.scheme)
            .ok()
            .map(SignatureScheme::from);
        let known = trust.algorithms.mapping.iter();
        let known = known.filter(|(known, _)| Some(*known) == scheme);
        let mut algorithms = known.flat_map(|(_, algorithms)| algorithms.iter());
        let signer = EndEntityCert::try_from(leaf).map_err(|why| why.to_string())?;
        let signed = &signature.signature;
        if !algorithms.any(|one| signer.verify_signature(*one, message, signed).is_ok()) {
            return Err("the signature does not match the contents".to_owned());
        }
        Ok(holder)
    }
}
