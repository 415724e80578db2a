//! The checksummed envelope of backups and Raft snapshots: a JSON header line, then the body.
//!
//! ```text
//! {"format":1,"cluster":"…","bytes":1234,"checksum":99}\n      <- header
//! {…}                                                           <- body
//! ```

use catena_proto::ids::ClusterId;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// The maximum length of the header line.
const HEADER_BYTES_MAX: usize = 1 << 10;

#[derive(Debug, Serialize, Deserialize)]
struct Header {
    format: u32,
    cluster: ClusterId,
    bytes: usize,
    /// The CRC-32 of the body.
    checksum: u32,
}

/// Serializes `body` and prepends a header for `cluster`.
///
/// # Errors
/// `body` cannot be serialized as JSON, which is a bug.
pub(crate) fn seal(cluster: ClusterId, body: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let body = serde_json::to_vec(body)?;
    let header = Header {
        format: FORMAT,
        cluster,
        bytes: body.len(),
        checksum: crc32fast::hash(&body),
    };
    let mut bytes = serde_json::to_vec(&header)?;
    bytes.push(b'\n');
    bytes.extend_from_slice(&body);
    Ok(bytes)
}

/// Verifies the header and checksum. Returns the cluster ID and the body.
///
/// # Errors
/// A description of the corruption.
pub(crate) fn open(bytes: &[u8]) -> Result<(ClusterId, &[u8]), String> {
    let line = bytes
        .iter()
        .take(HEADER_BYTES_MAX)
        .position(|b| *b == b'\n')
        .ok_or("the header line is missing")?;
    let (header, body) = (&bytes[..line], &bytes[line + 1..]);
    let header: Header = serde_json::from_slice(header).map_err(|error| error.to_string())?;
    if header.format != FORMAT {
        return Err(format!(
            "unsupported format {}; this build reads format {FORMAT}",
            header.format
        ));
    }
    if header.bytes != body.len() {
        return Err(format!(
            "the body has {} bytes, but the header specifies {}",
            body.len(),
            header.bytes
        ));
    }
    if header.checksum != crc32fast::hash(body) {
        return Err("checksum mismatch".to_owned());
    }
    Ok((header.cluster, body))
}
