//! A minimal parser of log segments, which locates frames so that tests can corrupt them.

use std::path::{Path, PathBuf};

/// Bytes before the first frame.
const SEGMENT_HEADER_BYTES: usize = 64;
/// Bytes of a frame before its payload.
const FRAME_HEADER_BYTES: usize = 88;
const FRAME_ALIGN: usize = 8;
const FRAME_MAGIC: u32 = 0x4341_5446;
/// The kind byte of a frame that holds records.
const GROUP: u8 = 1;

/// The location of one frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame {
    /// The offset of the header.
    pub(crate) at: usize,
    /// The payload length in bytes.
    pub(crate) payload: usize,
    kind: u8,
}

impl Frame {
    /// Returns the offset of the payload.
    pub(crate) fn payload_at(self) -> usize {
        self.at + FRAME_HEADER_BYTES
    }

    /// Returns the offset of the next frame.
    pub(crate) fn end(self) -> usize {
        let terminator = usize::from(self.payload > 0);
        (self.payload_at() + self.payload + terminator).next_multiple_of(FRAME_ALIGN)
    }
}

/// A segment file in memory.
#[derive(Debug)]
pub(crate) struct Segment {
    path: PathBuf,
    pub(crate) bytes: Vec<u8>,
    pub(crate) frames: Vec<Frame>,
}

impl Segment {
    /// Reads the newest segment with frames from a node's data directory.
    #[track_caller]
    pub(crate) fn newest(node_dir: &Path) -> Self {
        let mut paths: Vec<PathBuf> = std::fs::read_dir(node_dir.join("log"))
            .expect("a log")
            .map(|entry| entry.expect("an entry").path())
            .collect();
        paths.sort();
        let segments = paths.into_iter().rev().filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with("segment-")
        });
        segments
            .map(|path| {
                let bytes = std::fs::read(&path).expect("a segment");
                let frames = frames(&bytes);
                Self {
                    path,
                    bytes,
                    frames,
                }
            })
            .find(|segment| !segment.frames.is_empty())
            .expect("a segment with frames")
    }

    /// Returns the last frame.
    pub(crate) fn last(&self) -> Frame {
        *self.frames.last().expect("a frame")
    }

    /// Returns the last frame with a payload. Marks that it is synced may follow it.
    pub(crate) fn last_with_payload(&self) -> Frame {
        let frame = self.frames.iter().rfind(|frame| frame.payload > 0);
        *frame.expect("a frame with a payload")
    }

    /// Returns the middle frame of those that hold records.
    #[track_caller]
    pub(crate) fn middle_group(&self) -> Frame {
        let groups: Vec<&Frame> = self
            .frames
            .iter()
            .filter(|frame| frame.kind == GROUP)
            .collect();
        assert!(
            groups.len() > 20,
            "only {} frames hold records",
            groups.len()
        );
        *groups[groups.len() / 2]
    }

    /// Writes `bytes` back to the file.
    #[track_caller]
    pub(crate) fn write(&self) {
        std::fs::write(&self.path, &self.bytes).expect("the segment can be written");
    }
}

fn frames(bytes: &[u8]) -> Vec<Frame> {
    let word = |at: usize| -> Option<u32> {
        let four = bytes.get(at..at + 4)?;
        Some(u32::from_le_bytes(four.try_into().ok()?))
    };
    let mut found = Vec::new();
    let mut at = SEGMENT_HEADER_BYTES;
    while word(at) == Some(FRAME_MAGIC)
        && let (Some(kind), Some(payload)) = (bytes.get(at + 8), word(at + 12))
    {
        let frame = Frame {
            at,
            payload: payload as usize,
            kind: *kind,
        };
        found.push(frame);
        at = frame.end();
    }
    // Detect a format change, which would make tests corrupt the wrong bytes.
    let magic = FRAME_MAGIC.to_le_bytes();
    let rest = bytes.get(at..).unwrap_or_default();
    assert!(
        !rest.windows(magic.len()).any(|four| four == magic),
        "there are frames after offset {at}: update this parser to match crates/wal/src/frame.rs"
    );
    found
}
