//! Bytes that say whose they are and whether they are whole: one line of JSON, then what it speaks of.
//!
//! ```text
//! {"format":1,"cluster":"…","bytes":1234,"checksum":99}\n      <- one line
//! {…}                                                           <- what the line speaks of
//! ```

use catena_proto::ids::ClusterId;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// Longest first line.
const HEADER_BYTES_MAX: usize = 1 << 10;

#[derive(Debug, Serialize, Deserialize)]
struct Header {
    format: u32,
    cluster: ClusterId,
    bytes: usize,
    /// CRC-32 of those bytes.
    checksum: u32,
}

/// Puts `body` into an envelope of `cluster`.
///
/// # Errors
/// It cannot be written as JSON: a defect.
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

/// Whose it is, and what is in it.
///
/// # Errors
/// In words: why it is not whole.
pub(crate) fn open(bytes: &[u8]) -> Result<(ClusterId, &[u8]), String> {
    let line = bytes
        .iter()
        .take(HEADER_BYTES_MAX)
        .position(|b| *b == b'\n')
        .ok_or("it has no first line")?;
    let (header, body) = (&bytes[..line], &bytes[line + 1..]);
    let header: Header = serde_json::from_slice(header).map_err(|error| error.to_string())?;
    if header.format != FORMAT {
        return Err(format!(
            "it has format {}, this build reads {FORMAT}",
            header.format
        ));
    }
    if header.bytes != body.len() {
        return Err(format!(
            "it has {} bytes, {} were written",
            body.len(),
            header.bytes
        ));
    }
    if header.checksum != crc32fast::hash(body) {
        return Err("it does not match its checksum".to_owned());
    }
    Ok((header.cluster, body))
}
