//! Tables against a map, corruption of every kind, and the effects of compression.
#![allow(clippy::disallowed_methods, reason = "the tests corrupt files")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{
    ErrorKind, Write, {self},
};
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use catena_proto::rng::Rng;
use proptest::prelude::*;

use crate::block::{CHECKSUM_BYTES, Extent, Footer, checksum};
use crate::index::Index;
use crate::*;

const ID: u64 = 0x1234_5678_9abc_def0;

type Entry = (Vec<u8>, Option<Vec<u8>>);
pub(crate) type Entries = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

pub(crate) fn write_with(compression: &Compression, fill: impl FnOnce(&mut Writer<'_>)) -> Table {
    let file = tempfile::tempfile().unwrap();
    let mut writer = Writer::new(&file, ID, compression, u64::MAX);
    fill(&mut writer);
    writer.finish().unwrap();
    Table::open(file, ID, compression).unwrap()
}

pub(crate) fn write(compression: &Compression, entries: &Entries) -> Table {
    write_with(compression, |writer| {
        for (key, value) in entries {
            writer.add(key, value.as_deref().map(Value::from)).unwrap();
        }
    })
}

/// Copies tables with ascending keys into one, as a compaction does.
pub(crate) fn copy(compression: &Compression, tables: &[Table]) -> Table {
    write_with(compression, |writer| {
        for table in tables {
            let mut cursor = Cursor::new(table, Bytes::new(), None, false);
            while cursor.advance().unwrap() {
                writer.add(cursor.key(), cursor.value()).unwrap();
            }
        }
    })
}

fn contents(table: &Table) -> Vec<u8> {
    let mut bytes = vec![0; table.file.bytes];
    table.file.read_raw(&(0..bytes.len()), &mut bytes).unwrap();
    bytes
}

fn file_with(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

fn get(table: &Table, key: &[u8]) -> io::Result<Option<Option<Vec<u8>>>> {
    Ok(match table.get(HashedKey::new(key))? {
        Lookup::Absent => None,
        Lookup::Tombstone => Some(None),
        Lookup::Value(value) => Some(Some(value.into())),
    })
}

fn scan(mut cursor: Cursor<'_>) -> io::Result<Vec<Entry>> {
    let mut found = Vec::new();
    while cursor.advance()? {
        let value = cursor.value().map(Value::decode).transpose()?;
        found.push((cursor.key().to_vec(), value));
    }
    Ok(found)
}

pub(crate) fn scan_all(table: &Table) -> io::Result<Entries> {
    scan(Cursor::new(table, Bytes::new(), None, false)).map(Entries::from_iter)
}

pub(crate) fn random_bytes(rng: &mut Rng, count: usize) -> Vec<u8> {
    (0..count).map(|_| rng.next_u64() as u8).collect()
}

/// Returns documents of about 1 KiB that share their field names. Other `kind`s share nothing.
pub(crate) fn documents(kind: u64, count: usize) -> Entries {
    let mut rng = Rng::new(kind);
    let names = Vec::from_iter((0..36).map(|_| format!("{:016x}", rng.next_u64())));
    let mut document = || {
        let field = |name| format!("\"{name}\":{},", rng.below(1_000_000_000));
        String::from_iter(names.iter().map(field)).into_bytes()
    };
    let entry = |no| (format!("{kind:03}/{no:08}").into_bytes(), Some(document()));
    (0..count).map(entry).collect()
}

fn percent_stored(table: &Table, entries: &Entries) -> usize {
    100 * table.file.bytes / entries.values().flatten().map(Vec::len).sum::<usize>()
}

/// Returns every block of an intact table.
fn blocks(table: &Table) -> Vec<Extent> {
    let (root, footer, mut all) = (table.root().unwrap(), &table.footer, Vec::new());
    for leaf in (0..root.len()).map(|no| root.child(no)) {
        let children = table.with_leaf(&leaf, &mut vec![], |contents| {
            let leaf = Index::parse(contents).unwrap();
            Vec::from_iter((0..leaf.len()).map(|no| leaf.child(no)))
        });
        all.extend(children.unwrap().into_iter().chain([leaf]));
    }
    let page = crate::filter::PAGE_BYTES + CHECKSUM_BYTES;
    let page_starts = footer.filter.clone().step_by(page);
    all.extend(page_starts.map(|start| start..start + page));
    all.extend([footer.root.clone(), footer.dictionaries.clone()]);
    all.push(table.file.bytes - Footer::BYTES..table.file.bytes);
    assert_eq!(all.iter().map(Extent::len).sum::<usize>(), table.file.bytes);
    all
}

/// Keys of few letters, which often are prefixes of each other.
fn any_key() -> impl Strategy<Value = Vec<u8>> {
    let letters = prop::collection::vec(prop::sample::select(&[0, 1, 255][..]), 1..12);
    (prop::sample::select(&[0, 0, 0, 9, 300][..]), letters)
        .prop_map(|(prefix, letters)| [vec![1; prefix], letters].concat())
}

fn any_value() -> impl Strategy<Value = Option<Vec<u8>>> {
    let sizes = prop_oneof![20 => 0..300_usize, 20 => 1_000..3_000_usize, 1 => Just(70_000)];
    let value = (sizes, any::<u64>()).prop_map(|(size, seed)| match seed % 4 {
        0 => vec![seed as u8; size],
        _ => random_bytes(&mut Rng::new(seed), size),
    });
    prop::option::weighted(0.9, value)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn reads_match_a_map(
        entries in prop::collection::btree_map(any_key(), any_value(), 1..500),
        others in prop::collection::vec(any_key(), 16),
        is_resident: [bool; 2],
    ) {
        let table = write(&Compression::default(), &entries);
        table.set_resident(Part::Filter, is_resident[0]).unwrap();
        table.set_resident(Part::Index, is_resident[1]).unwrap();
        table.verify().unwrap();
        for key in entries.keys().chain(&others) {
            prop_assert_eq!(get(&table, key).unwrap(), entries.get(key).cloned());
        }
        let bounds = Vec::from_iter(others.iter().chain(entries.keys().step_by(40)));
        for (pair, reverse) in bounds.windows(2).zip([false, true].into_iter().cycle()) {
            let (start, end) = (pair[0].clone(), pair[1].clone());
            let inside = entries.iter().filter(|(key, _)| (&start..&end).contains(key));
            let expected = Vec::from_iter(inside.map(|(key, value)| (key.clone(), value.clone())));
            let mut found = scan(Cursor::new(&table, start.into(), Some(end.into()), reverse)).unwrap();
            if reverse {
                found.reverse();
            }
            prop_assert_eq!(found, expected);
        }
        prop_assert_eq!(scan_all(&table).unwrap(), entries);
    }
}

#[test]
fn many_tiny_entries_and_the_longest_keys_are_read_back() {
    let key = |length, no: u16| [vec![7; length], no.to_be_bytes().to_vec()].concat();
    for (length, count) in [(0, 60_000), (65_533, 300)] {
        let entries = Entries::from_iter((0..count).map(|no| (key(length, no), None)));
        let table = write(&Compression::default(), &entries);
        assert!(scan_all(&table).unwrap() == entries);
        assert_eq!(get(&table, &key(length, count - 1)).unwrap(), Some(None));
    }
}

#[test]
fn a_writer_refuses_keys_that_a_reader_could_not_find() {
    let (file, compression) = (tempfile::tempfile().unwrap(), Compression::default());
    let new = || Writer::new(&file, ID, &compression, u64::MAX);
    assert!(new().add(b"", None).is_err() && new().finish().is_err());
    for key in [&b"bb"[..], b"b", b"ba", &[b'c'; 65_536]] {
        let mut writer = new();
        writer.add(b"bb", None).unwrap();
        assert!(writer.add(key, None).is_err());
    }
}

#[test]
fn the_filter_passes_few_absent_keys_and_the_same_from_the_file() {
    let entries = (0..20_000_u32).map(|no| (no.to_be_bytes().to_vec(), None));
    let table = write(&Compression::default(), &entries.collect());
    // A get that passes the filter now fails.
    let zeros = vec![0; table.footer.filter.start];
    let file = file_with(&contents(&table));
    file.write_all_at(&zeros, 0).unwrap();
    let table = Table::open(file, ID, &Compression::default()).unwrap();
    let passed = |is_resident| {
        table.set_resident(Part::Filter, is_resident).unwrap();
        Vec::from_iter((0..40_000_u32).filter(|no| get(&table, &no.to_be_bytes()).is_err()))
    };
    let resident = passed(true);
    assert!((20_000..20_140).contains(&resident.len()));
    assert!(resident[19_999] == 19_999 && resident == passed(false));
}

/// Returns a table with two leaves, whose blocks of plain values have equal sizes.
fn small_table() -> (Entries, Table) {
    let mut rng = Rng::new(1);
    let mut entries = documents(1, 4);
    entries.extend((0..70).map(|no| (vec![b'k', no], Some(random_bytes(&mut rng, 1_100)))));
    let table = write(&Compression::default(), &entries);
    (entries, table)
}

/// Checks that the corruption is detected, and that no read returns anything wrong.
fn assert_detected(entries: &Entries, bytes: &[u8], id: u64) {
    let is_corruption = |error: io::Error| {
        assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}");
    };
    let table = match Table::open(file_with(bytes), id, &Compression::default()) {
        Ok(table) => table,
        Err(error) => return is_corruption(error),
    };
    is_corruption(table.verify().unwrap_err());
    for is_resident in [false, true] {
        for part in [Part::Filter, Part::Index] {
            table
                .set_resident(part, is_resident)
                .unwrap_or_else(is_corruption);
        }
        for (key, value) in entries {
            let check = |found| assert_eq!(found, Some(value.clone()));
            get(&table, key).map_or_else(is_corruption, check);
        }
        scan_all(&table).map_or_else(is_corruption, |found| assert!(found == *entries));
    }
}

#[test]
fn a_flipped_bit_in_any_block_a_truncation_and_another_id_are_detected() {
    let (entries, table) = small_table();
    let bytes = contents(&table);
    for block in blocks(&table) {
        for offset in [block.start, block.end - 1] {
            let mut bytes = bytes.clone();
            bytes[offset] ^= 1;
            assert_detected(&entries, &bytes, ID);
        }
        assert_detected(&entries, &bytes[..block.start], ID);
    }
    assert_detected(&entries, &bytes, ID + 1);
}

/// Flips each bit of the bytes at `offsets` in turn, and checks that every entry is still read.
fn assert_corrected(table: &Table, offsets: impl Iterator<Item = usize>) {
    let (intact, entries) = (contents(table), scan_all(table).unwrap());
    let (file, compression) = (file_with(&intact), Compression::default());
    for offset in offsets {
        for bit in 0..8 {
            let flipped = intact[offset] ^ (1 << bit);
            file.write_all_at(&[flipped], offset as u64).unwrap();
            let opened = Table::open_tolerantly(file.try_clone().unwrap(), ID, &compression);
            let (table, fault) = opened.unwrap();
            let is_complete = scan_all(&table).is_ok_and(|found| found == entries);
            assert!(fault.is_some() && is_complete, "bit {bit} at {offset}");
        }
        file.write_all_at(&[intact[offset]], offset as u64).unwrap();
    }
}

/// Returns a table with one document for each size, whose trained dictionary is truncated to it.
fn table_with_dictionaries(sizes: &[usize]) -> Table {
    let (compression, entries) = (Compression::default(), documents(1, 300));
    let learned = write(&compression, &entries);
    let trained = &learned.value(3, &[]).unwrap().dictionary.unwrap().bytes;
    write_with(&compression, |writer| {
        for (size, (key, document)) in sizes.iter().zip(&entries) {
            let bytes = &trained[..trained.len().min(*size)];
            let (mut context, mut stored) = (zstd_safe::CCtx::create(), Vec::with_capacity(4096));
            let plain = document.as_deref().unwrap();
            context
                .compress_using_dict(&mut stored, plain, bytes, 1)
                .unwrap();
            let dictionary = compression.dictionary(bytes).unwrap();
            let value = Value {
                stored: &stored,
                dictionary: Some(&dictionary),
            };
            writer.add(key, Some(value)).unwrap();
        }
    })
}

#[test]
fn no_flipped_bit_in_the_root_the_dictionaries_or_the_footer_costs_an_entry() {
    let table = table_with_dictionaries(&[0, 256]);
    assert_corrected(&table, table.footer.root.start..table.file.bytes);
}

#[test]
fn the_lengths_are_corrected_in_a_list_that_is_too_long_to_try_every_bit() {
    let sizes = [16_000, 0, 15_000, 14_000, 13_000];
    let table = table_with_dictionaries(&sizes);
    let mut start = table.footer.dictionaries.start;
    for size in sizes {
        assert_corrected(&table, start..start + 4);
        start += 4 + size;
    }
    assert_eq!(start + CHECKSUM_BYTES, table.footer.dictionaries.end);
}

#[test]
fn an_intact_block_in_the_place_of_another_is_detected() {
    let (entries, table) = small_table();
    let (blocks, mut cases) = (blocks(&table), 0);
    for pair in blocks.windows(2).filter(|two| two[0].len() == two[1].len()) {
        let mut bytes = contents(&table);
        bytes.copy_within(pair[1].clone(), pair[0].start);
        assert_detected(&entries, &bytes, ID);
        cases += 1;
    }
    assert!(cases > 60);
}

#[test]
fn arbitrary_contents_with_right_checksums_cause_no_panic() {
    let (entries, table) = small_table();
    let (mut blocks, intact, mut rng) = (blocks(&table), contents(&table), Rng::new(2));
    // Most data blocks are alike.
    blocks.drain(4..60);
    let (file, compression) = (file_with(&intact), Compression::default());
    let mut refused = 0;
    for _ in 0..2_000 {
        let block = blocks[rng.below(blocks.len() as u64) as usize].clone();
        let mut bytes = intact[block.start..block.end - CHECKSUM_BYTES].to_vec();
        let limit = [16, bytes.len()][rng.below(2) as usize].min(bytes.len());
        for _ in 0..=rng.below(3) {
            let byte = [0, 255, rng.next_u64() as u8][rng.below(3) as usize];
            if let Some(place) = bytes.get_mut(rng.below(limit.max(1) as u64) as usize) {
                *place = byte;
            }
        }
        bytes.extend(checksum(ID, block.start, &bytes));
        file.write_all_at(&bytes, block.start as u64).unwrap();
        let read = Table::open(file.try_clone().unwrap(), ID, &compression).and_then(|table| {
            drop(table.set_resident(Part::Index, rng.below(2) == 0));
            entries
                .keys()
                .step_by(7)
                .for_each(|key| drop(get(&table, key)));
            scan(Cursor::new(&table, Bytes::new(), None, rng.below(2) == 0))
        });
        refused += usize::from(read.is_err());
        file.write_all_at(&intact[block.clone()], block.start as u64)
            .unwrap();
    }
    assert!(refused > 200, "the parsers refused only {refused} files");
}

#[test]
fn documents_shrink_with_a_dictionary_that_later_tables_share() {
    let (compression, entries) = (Compression::default(), documents(1, 1_000));
    let first = write(&compression, &entries);
    let second = write(&compression, &entries);
    assert!(percent_stored(&first, &entries) <= 45 && percent_stored(&second, &entries) <= 35);
    let [learned, reused] =
        [first.value(3, &[]), second.value(2, &[])].map(|value| value.unwrap().dictionary.unwrap());
    assert!(std::sync::Arc::ptr_eq(learned, reused));
    // A compaction after a restart copies the values with their dictionary.
    let copied = copy(&Compression::default(), std::slice::from_ref(&second));
    assert!(contents(&copied) == contents(&second));
    assert!(scan_all(&copied).unwrap() == entries);
}

#[test]
fn a_new_kind_of_values_without_field_names_gets_a_new_dictionary() {
    let documents = |kind, count| {
        let mut entries = documents(kind, count);
        let bytes = entries.values_mut().flatten().flatten();
        bytes
            .filter(|byte| **byte == b':')
            .for_each(|byte| *byte = b'=');
        entries
    };
    let compression = Compression::default();
    write(&compression, &documents(1, 260));
    let entries = documents(2, 2_200);
    let [learning, learned] = [(); 2].map(|()| write(&compression, &entries));
    assert!(percent_stored(&learning, &entries) > 45 && percent_stored(&learned, &entries) <= 35);
}

#[test]
fn incompressible_values_stay_plain_and_do_not_keep_their_neighbors_plain() {
    let (mut entries, mut rng) = (documents(1, 1_000), Rng::new(1));
    for (no, value) in entries.values_mut().enumerate() {
        if no < 400 || no % 2 == 0 {
            *value = Some(random_bytes(&mut rng, 1_000));
        }
    }
    let table = write(&Compression::default(), &entries);
    let (mut cursor, mut plain) = (Cursor::new(&table, Bytes::new(), None, false), 0);
    while cursor.advance().unwrap() {
        plain += usize::from(cursor.value().unwrap().plain().is_some());
    }
    assert!((700..780).contains(&plain), "{plain}");
}

#[test]
fn incompressible_neighbors_inflate_neither_a_larger_value_nor_one_that_was_compressed() {
    let (compression, mut rng) = (Compression::default(), Rng::new(1));
    let single = |no: u8| Entries::from([(vec![no, 100], Some(vec![no; 1_000]))]);
    for (neighbor_bytes, is_copied) in [(300, false), (1_000, true)] {
        let table = write_with(&compression, |writer| {
            for no in 0..20 {
                for neighbor in 0..20 {
                    let value = random_bytes(&mut rng, neighbor_bytes);
                    writer.add(&[no, neighbor], Some(value[..].into())).unwrap();
                }
                let other = Compression::default();
                let source = write(&other, &single(no));
                other.retire_dictionaries();
                let mut cursor = Cursor::new(&source, Bytes::new(), None, false);
                assert!(cursor.advance().unwrap());
                let plain = [no; 1_000];
                let value = cursor.value().filter(|_| is_copied);
                writer
                    .add(cursor.key(), value.or(Some(plain[..].into())))
                    .unwrap();
            }
        });
        let mut cursor = Cursor::new(&table, Bytes::new(), None, false);
        while cursor.advance().unwrap() {
            let is_plain = cursor.value().unwrap().plain().is_some();
            assert!(cursor.key()[1] < 100 || !is_plain, "{:?}", cursor.key());
        }
    }
}

#[test]
fn a_table_takes_over_a_bounded_number_of_dictionaries() {
    let kinds = Vec::from_iter((0..12).map(|kind| documents(kind, 5)));
    let tables = Vec::from_iter(kinds.iter().zip(0..).map(|(entries, kind)| {
        let compression = Compression::default();
        write(&compression, &documents(kind, 260));
        write(&compression, entries)
    }));
    let copied = copy(&Compression::default(), &tables);
    assert!(copied.check_kind(2 + 8).is_ok() && copied.check_kind(2 + 10).is_err());
    assert!(scan_all(&copied).unwrap() == Entries::from_iter(kinds.into_iter().flatten()));
}

#[test]
fn a_retired_dictionary_leaves_no_piece_of_a_deleted_value_in_a_new_table() {
    let (compression, deleted) = (Compression::default(), documents(1, 300));
    write(&compression, &deleted);
    // These have enough of the same names to get that dictionary, but lack the first.
    let mut kept = documents(1, 10);
    kept.values_mut()
        .flatten()
        .for_each(|value| value[1..17].fill(b'x'));
    let table = [write(&compression, &kept)];
    let piece = &deleted.values().flatten().next().unwrap()[1..17];
    let has_piece = |table: &Table| contents(table).windows(16).any(|part| part == piece);
    assert!(has_piece(&copy(&compression, &table)));
    compression.retire_dictionaries();
    let copied = copy(&compression, &table);
    assert!(!has_piece(&copied) && scan_all(&copied).unwrap() == kept);
}
