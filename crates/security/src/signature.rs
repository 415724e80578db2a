//! The masters' signatures, made with the key of the leader's certificate.
//!
//! On config snapshots, they keep a writer of the snapshot store from handing nodes a config.
//! On access tables, they keep a node's key from creating an admin or undoing a revocation.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::{AccessTable, Digest, Identity};
use catena_proto::{snapshot, wire};
use prost::Message;
use rustls::SignatureScheme;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::certificate::{CertificateInfo, unix_seconds};
use crate::keyring::Keyring;
use crate::{Security, TlsMode};

// Each context starts a signed message. It is longer than the 32 bytes that a TLS 1.2 client
// chooses in what a server signs, so no handshake can produce such a signature.
const SNAPSHOT_CONTEXT: &[u8] = b"catena config snapshot signature, version 1\0";
const TABLE_CONTEXT: &[u8] = b"catena access table signature, version 1\0";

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

fn sign(keyring: &Keyring, message: &[u8]) -> Result<wire::MasterSignature, String> {
    let schemes = keyring.trust.algorithms.supported_schemes();
    let signer = keyring.own.key.choose_scheme(&schemes);
    let signer = signer.ok_or("the key supports no known signature scheme")?;
    let chain = keyring.own.cert.iter();
    Ok(wire::MasterSignature {
        certificates: chain.map(|der| Bytes::copy_from_slice(der)).collect(),
        scheme: u16::from(signer.scheme()).into(),
        signature: signer.sign(message).map_err(|why| why.to_string())?.into(),
    })
}

impl Security {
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
        let signature = sign(&keyring, &table_message(table))?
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
        let signature = sign(&keyring, &message(SNAPSHOT_CONTEXT, &contents))?;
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
            trust.verify_member(&chain, KeyUsage::server_auth(), at)
        };
        let mut earlier = ends.into_iter().rev().take(EXPIRY_TIMES_MAX);
        let holder = verify(now).or_else(|why| earlier.find_map(|end| verify(end).ok()).ok_or(why));
        let holder = holder.map_err(|why| format!("the signer's certificate {why}"))?;
        if !matches!(holder.identity, Identity::Master(_)) {
            return Err(format!(
                "it is signed by {}, not by a master",
                holder.identity
            ));
        }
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
        Ok(Bytes::copy_from_slice(leaf))
    }
}
