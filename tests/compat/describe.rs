//! An engine's contents as text. The fixtures' generator compiles this file against catena 0.2.

use std::fmt::Write;
use std::path::Path;

use catena_chainnode::engine::{EngineKind, EngineOptions, PageLimit, open};
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, ShardId};

/// The shards of every fixture; the second begins at the key `m`.
const SHARDS: [ShardId; 2] = [ShardId::new(1), ShardId::new(2)];
/// Longer keys and values are shown by length and checksum.
const SHOWN_BYTES_MAX: usize = 40;

/// Opens the engine in `state_dir`, and returns one line for each row, and for each shard's
/// progress, sessions, session slots and entries of the expiry index.
pub(crate) fn state(kind: EngineKind, state_dir: &Path) -> String {
    let engine = open::open(kind, state_dir, EngineOptions::default()).expect("the engine opens");
    let view = engine.view().expect("a view");
    let mut text = String::new();
    let mut line = |line: String| writeln!(text, "{line}").expect("writing to a string succeeds");
    let (rows, bytes) = (1 << 20, 1 << 30);
    let page = view.page(&KeyRange::all(), PageLimit { rows, bytes }, false);
    for (key, stored) in page.expect("the rows").rows {
        let expires = stored.expires.map(LogTime::get);
        line(row(&key, &stored.value, stored.version.get()) + &format!(" expires {expires:?}"));
    }
    for shard in SHARDS {
        let progress = view.progress(shard).expect("the progress");
        let (applied, log_time) = (progress.applied.get(), progress.log_time.get());
        let origin = progress.applied_origin;
        let origin = origin.map(|origin| (origin.epoch.get(), origin.incarnation.get()));
        line(format!(
            "progress {shard} applied {applied} origin {origin:?} log time {log_time}"
        ));
        for session in view.sessions(shard).expect("the sessions") {
            let (id, used) = (session.session.get(), session.used.get());
            line(format!("session {shard}/{id} used {used}"));
            for slot in session.slots {
                let (no, request, seq) = (slot.slot.get(), slot.no.get(), slot.seq.get());
                let outcome = slot.outcome;
                line(format!(
                    "slot {shard}/{id}/{no} request {request} seq {seq} {outcome:?}"
                ));
            }
        }
        let due = engine.due(shard, LogTime::new(u64::MAX - 1), rows);
        for (key, version, at) in due.expect("the expiry index").keys {
            let (key, version, at) = (shown(&key), version.get(), at.get());
            line(format!("due {shard} {key} version {version} at {at}"));
        }
    }
    text
}

/// Returns the start of a row's line.
pub(crate) fn row(key: &[u8], value: &[u8], version: u64) -> String {
    format!("row {} = {} version {version}", shown(key), shown(value))
}

fn shown(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=SHOWN_BYTES_MAX => format!("\"{}\"", bytes.escape_ascii()),
        len => format!("<{len} bytes, crc {:08x}>", crc32fast::hash(bytes)),
    }
}
