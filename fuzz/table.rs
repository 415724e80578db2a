//! The fuzz target for the reader of tables.

use std::io::{Read, Seek, Write};
use std::sync::LazyLock;

use bytes::Bytes;
use catena_table::{Compression, Cursor, HashedKey, Part, Table, Value, Writer};

const ID: u64 = 7;

/// A table with two index leaves, tombstones, plain values and compressed ones.
static INTACT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (mut file, compression) = (
        tempfile::tempfile().expect("a file"),
        Compression::default(),
    );
    let mut writer = Writer::new(&file, ID, &compression, u64::MAX);
    for no in 0..=u8::MAX {
        let value = value(no);
        let added = writer.add(&[b'k', no], value.as_deref().map(Value::from));
        added.expect("the keys ascend");
    }
    writer.finish().expect("the disk has space");
    let mut bytes = Vec::new();
    file.rewind().expect("a file");
    file.read_to_end(&mut bytes).expect("a file");
    bytes
});

fn value(no: u8) -> Option<Vec<u8>> {
    let noise = |at: u32| crc32fast::hash(&at.to_le_bytes()).to_le_bytes();
    match no % 4 {
        0 => None,
        1 => Some(vec![no; usize::from(no) * 4]),
        2 => Some(vec![no; 10]),
        _ => Some((0..520).flat_map(noise).collect()),
    }
}

/// Fuzzes the reader. Each four bytes of input overwrite one byte of a valid table: the distance
/// from its end, where the index is, and the value. A read may fail, but must return nothing wrong.
/// Under `cargo fuzz` the reader ignores checksums, so that the parsers see the changes.
#[allow(unexpected_cfgs, reason = "`cargo fuzz` sets it")]
pub fn table(data: &[u8]) {
    let mut bytes = INTACT.clone();
    for &[low, middle, high, byte] in data.as_chunks().0 {
        let distance = u32::from_le_bytes([low, middle, high, 0]) as usize % bytes.len();
        bytes[INTACT.len() - 1 - distance] = byte;
    }
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(&bytes).expect("the disk has space");
    let Ok(table) = Table::open(file, ID, &Compression::default()) else {
        return;
    };
    for is_resident in [false, true] {
        drop([Part::Filter, Part::Index].map(|part| table.set_resident(part, is_resident)));
        for no in (0..=u8::MAX).step_by(5) {
            if let Ok(found) = table.get(HashedKey::new(&[b'k', no])) {
                assert!(cfg!(fuzzing) || found == value(no).map(Bytes::from).into());
            }
        }
        let mut cursor = Cursor::new(&table, Bytes::from_static(b"k"), None, is_resident);
        while let Ok(true) = cursor.advance() {
            if let Ok(found) = cursor.value().map(Value::decode).transpose() {
                assert!(cfg!(fuzzing) || found == value(cursor.key()[1]));
            }
        }
    }
}
