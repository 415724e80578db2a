//! The format of snapshot objects: a checksummed cluster configuration under a name that sorts by
//! version.
//!
//! The leader writes snapshots and nodes read them. A reader uses the newest intact snapshot of its
//! own cluster. A node must never delete data merely because a snapshot does not list it.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use crate::config::{ClusterConfig, ConfigPosition};
use crate::conversion::ParseError;
use crate::ids::{ClusterId, ConfigVersion, Generation};
use crate::{limits, wire};

/// The magic bytes and the format version.
const MAGIC: &[u8; 8] = b"CATSNAP\x01";
/// The length of the magic bytes and the checksum.
const HEADER_BYTES: usize = 12;
/// The key of the signature: field 1000, length-delimited. It precedes the fields of the config,
/// and a release that does not know it skips it.
const SIGNATURE_KEY: [u8; 2] = [0xc2, 0x3e];
const PREFIX: &str = "snapshot-";

/// The reason why a snapshot object is unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The object is not a snapshot, or has another format version.
    #[error("not a snapshot, or an unsupported snapshot format")]
    Foreign,
    /// The object is truncated or corrupt.
    #[error("checksum mismatch: the snapshot is corrupt or only partly written")]
    Damaged,
    /// The snapshot belongs to another cluster.
    #[error("it belongs to cluster {0}, not to this one")]
    OtherCluster(ClusterId),
    /// The configuration in the snapshot is invalid.
    #[error("invalid snapshot contents: {0}")]
    Contents(#[from] ParseError),
}

/// Returns the object name for `position`. Names sort in the order of their positions.
#[must_use]
pub fn name(position: ConfigPosition) -> String {
    let ConfigPosition {
        generation,
        version,
    } = position;
    format!("{PREFIX}{:020}-{:020}", generation.get(), version.get())
}

/// Parses the position in an object name. Returns `None` if it is not a snapshot's name.
#[must_use]
pub fn position(name: &str) -> Option<ConfigPosition> {
    let (generation, version) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let number = |text: &str| -> Option<u64> {
        (text.len() == 20 && text.bytes().all(|b| b.is_ascii_digit())).then(|| text.parse().ok())?
    };
    Some(ConfigPosition {
        generation: Generation::new(number(generation)?),
        version: ConfigVersion::new(number(version)?),
    })
}

/// Encodes a snapshot.
#[must_use]
pub fn encode(config: &ClusterConfig) -> Bytes {
    with_header(&[&wire::ClusterConfig::from(config).encode_to_vec()])
}

fn with_header(parts: &[&[u8]]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_slice(MAGIC);
    out.put_u32_le(0);
    parts.iter().for_each(|part| out.put_slice(part));
    let crc = crc32fast::hash(&out[HEADER_BYTES..]);
    out[MAGIC.len()..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    out.freeze()
}

/// Splits an encoded snapshot into its signature, if it has one, and the contents that are signed.
#[must_use]
pub fn split_signature(bytes: &Bytes) -> (Option<wire::MasterSignature>, Bytes) {
    let body = bytes.slice(HEADER_BYTES.min(bytes.len())..);
    if body.starts_with(&SIGNATURE_KEY) {
        let mut rest = body.slice(SIGNATURE_KEY.len()..);
        if let Ok(signature) = wire::MasterSignature::decode_length_delimited(&mut rest) {
            return (Some(signature), rest);
        }
    }
    (None, body)
}

/// Encodes a signed snapshot from the parts that [`split_signature`] returns.
#[must_use]
pub fn with_signature(signature: &wire::MasterSignature, contents: &[u8]) -> Bytes {
    let signature = signature.encode_length_delimited_to_vec();
    with_header(&[&SIGNATURE_KEY, &signature, contents])
}

/// Decodes a snapshot. If `cluster` is given, the snapshot must belong to it.
///
/// # Errors
/// [`SnapshotError`] if the object must not be used.
pub fn decode(bytes: &Bytes, cluster: Option<ClusterId>) -> Result<ClusterConfig, SnapshotError> {
    if bytes.len() < 12 || &bytes[..8] != MAGIC {
        return Err(SnapshotError::Foreign);
    }
    if bytes.len() > limits::CONFIG_BYTES_MAX {
        return Err(SnapshotError::Damaged);
    }
    let crc = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
    if crc != crc32fast::hash(&bytes[12..]) {
        return Err(SnapshotError::Damaged);
    }
    let body =
        wire::ClusterConfig::decode(bytes.slice(12..)).map_err(|_| SnapshotError::Damaged)?;
    let config = ClusterConfig::try_from(body)?;
    match cluster {
        Some(ours) if ours != config.cluster => Err(SnapshotError::OtherCluster(config.cluster)),
        _ => Ok(config),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_round_trips_and_every_flipped_byte_is_refused() {
        let mut config = ClusterConfig::empty(ClusterId::new(7));
        config.position.version = ConfigVersion::new(3);
        let bytes = encode(&config);
        assert_eq!(decode(&bytes, Some(config.cluster)), Ok(config.clone()));
        let other = decode(&bytes, Some(ClusterId::new(8)));
        assert_eq!(other, Err(SnapshotError::OtherCluster(config.cluster)));
        for at in 0..bytes.len() {
            let mut bad = bytes.to_vec();
            bad[at] ^= 0x10;
            assert!(decode(&bad.into(), None).is_err(), "byte {at}");
            assert!(
                decode(&bytes.slice(..at), None).is_err(),
                "truncated at {at}"
            );
        }
    }

    #[test]
    fn names_sort_as_positions_do() {
        let at = |generation, version| ConfigPosition {
            generation: Generation::new(generation),
            version: ConfigVersion::new(version),
        };
        assert!(name(at(1, 99)) < name(at(1, 100)) && name(at(1, 100)) < name(at(2, 1)));
        assert_eq!(position(&name(at(2, 17))), Some(at(2, 17)));
        for odd in [
            "snapshot-1-2",
            "snapshot-",
            "other",
            "snapshot-+0000000000000000001-1",
        ] {
            assert_eq!(position(odd), None, "{odd}");
        }
    }
}
