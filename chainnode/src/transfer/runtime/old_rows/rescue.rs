//! Writes the old rows of damaged ranges to a file that an operator can import.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use catena_proto::ids::LogTime;
use catena_proto::limits;
use catena_proto::message::StateRow;
use catena_proto::record::{Group, NewValue};
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{OldCopy, ROWS};
use crate::engine::range_set::{RangeSet, rest_after};
use crate::engine::{EngineError, PageLimit, StoredRow, View, read_checkpoint};

const READ_LIMIT: PageLimit = PageLimit {
    rows: limits::SCAN_PAGE_ROWS_MAX,
    bytes: limits::SCAN_PAGE_BYTES_MAX,
};

/// Writes the copy's readable rows of `damaged`, if it has any, to a durable file in `data_dir`.
pub(super) fn write_file(data_dir: &Path, copy: &OldCopy, damaged: &RangeSet) -> io::Result<()> {
    let temporary = copy.dir.join("rescued.new");
    let mut options = File::options();
    options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(catena_daemon::private_dir::FILE_MODE);
    let written = write_lines(&options.open(&temporary)?, copy, damaged);
    if let Some(digest) = written.inspect_err(|_| drop(fs::remove_file(&temporary)))? {
        // The name depends only on the rows, so that a repeated rescue adds no file.
        let file = format!("rescued-{}-{digest:016x}.jsonl", copy.shard);
        fs::rename(temporary, data_dir.join(&file))?;
        File::open(data_dir)?.sync_all()?;
        tracing::warn!(shard = %copy.shard, file, "rescued the old rows of a damaged range");
    }
    Ok(())
}

/// Returns a digest of the rows that it has written; `None` if there were none.
fn write_lines(file: &File, copy: &OldCopy, damaged: &RangeSet) -> io::Result<Option<u64>> {
    let (mut lines, mut digest) = (BufWriter::new(file), None);
    let add = |row: &StateRow| {
        let seed = xxh3_64_with_seed(&row.key, digest.unwrap_or(0));
        digest = Some(xxh3_64_with_seed(&row.value, seed));
        writeln!(lines, "{}", line(row, copy.log_time))
    };
    let (records, checkpoint) = (copy.records()?, copy.dir.join(ROWS));
    if checkpoint.try_exists()? {
        let read = |view: &dyn View| visit_rows(Some(view), &records, damaged, add);
        read_checkpoint(&checkpoint, read).map_err(io::Error::other)??;
    } else {
        visit_rows(None, &records, damaged, add)?;
    }
    lines.flush()?;
    file.sync_all()?;
    Ok(digest)
}

/// Visits the rows of `damaged` that result from applying `records` to the `stored` ones.
fn visit_rows(
    stored: Option<&dyn View>,
    records: &[Group],
    damaged: &RangeSet,
    mut visit: impl FnMut(&StateRow) -> io::Result<()>,
) -> io::Result<()> {
    let changed = replay(stored, records, damaged).map_err(io::Error::other)?;
    for range in damaged.ranges() {
        let mut rest = Some(range.clone());
        while let Some((view, part)) = stored.zip(rest) {
            let mut read = view.salvage(&part, READ_LIMIT).map_err(io::Error::other)?;
            read.rows.retain(|row| !changed.contains_key(&row.key));
            read.rows.iter().try_for_each(&mut visit)?;
            rest = rest_after(&part, &read.covered);
        }
    }
    let mut rows = changed
        .into_iter()
        .filter_map(|(key, row)| Some(row?.with_key(key)));
    rows.try_for_each(|row| visit(&row))
}

/// Returns the newest state of each key of `damaged` that `records` change. The stored rows may
/// already reflect some of the records.
fn replay(
    stored: Option<&dyn View>,
    records: &[Group],
    damaged: &RangeSet,
) -> Result<BTreeMap<Bytes, Option<StoredRow>>, EngineError> {
    let read = |key: &Bytes| match stored.map(|view| view.get(key)) {
        None | Some(Err(EngineError::Damaged { .. })) => Ok(None),
        Some(row) => row,
    };
    let mut changed = BTreeMap::new();
    for record in records.iter().flat_map(Group::views) {
        for effect in record
            .effects()
            .filter(|effect| damaged.contains(&effect.key))
        {
            let old = changed
                .remove(&effect.key)
                .map_or_else(|| read(&effect.key), Ok)?;
            let (version, expires) = (effect.value.version(record.seq), effect.expires);
            let with_value = |value| StoredRow {
                value,
                version,
                expires,
            };
            let new = match effect.value {
                _ if old.as_ref().is_some_and(|row| row.version >= record.seq) => old,
                NewValue::Gone => None,
                NewValue::Whole(value) | NewValue::Restored { value, .. } => {
                    Some(with_value(value))
                }
                NewValue::Longer(delta) => old.map(|row| {
                    let longer = delta.apply_to(row.value.clone(), row.version);
                    longer.map_or(row, with_value)
                }),
            };
            changed.insert(effect.key, new);
        }
    }
    Ok(changed)
}

/// Returns a row in the form that `catena import` reads.
fn line(row: &StateRow, now: LogTime) -> Value {
    let field = |bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    };
    let mut line = json!({ "key": field(&row.key), "value": field(&row.value) });
    if let Some(expires) = row.expires {
        line["ttl_ms"] = expires.get().saturating_sub(now.get()).max(1).into();
    }
    line
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::Seq;

    use super::*;

    #[test]
    fn a_line_keeps_binary_values_and_the_rest_of_a_ttl() {
        let row = StateRow {
            key: "k".into(),
            value: vec![0xff].into(),
            version: Seq::new(1),
            expires: Some(LogTime::new(900)),
        };
        for (now, ttl_ms) in [(200, 700), (5000, 1)] {
            let expected = json!({ "key": "k", "value": { "base64": "/w==" }, "ttl_ms": ttl_ms });
            assert_eq!(line(&row, LogTime::new(now)), expected);
        }
    }
}
