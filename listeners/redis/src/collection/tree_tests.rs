//! Commands on trees against those on small collections, and the costs of large trees.

use std::sync::Arc;

use bytes::Bytes;
use catena_composite::Seal;
use catena_proto::limits::VALUE_BYTES_MAX;
use proptest::prelude::*;

use super::page::PAGES;
use super::tests::{KEYS, numbered};
use super::{Draft, Layout, Section, Span, Stored, Upkeep};
use crate::eval::driver::{Driver, show, unit};
use crate::eval::{Exec, Rows, Unit};
use crate::reply::Reply;

/// Commands for each type. `#` stands for a number, `-#` for an index, and `@` for a member.
const COMMANDS: [&str; 3] = [
    "RPUSH k @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @,\
     LPUSH k @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @ @,RPUSH k @,LPOP k,RPOP k 3,LTRIM k # -1,\
     LTRIM k 0 -#,LTRIM k # -#,LRANGE k # -#,LINDEX k #,LSET k # @,LREM k 1 @,LREM k -2 @,\
     LREM k 0 @,LPOS k @ COUNT 0,LPOS k @ RANK -2 MAXLEN 90,LINSERT k BEFORE @ @,\
     LINSERT k AFTER @ @,RPOPLPUSH k k,LRANGE k 0 -1",
    "ZADD k # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @ # @,\
     ZADD k 7 @ 7 @ 7 @ 7 @ 7 @ 7 @ 7 @ 7 @ 7 @ 7 @ 7 @ 7 @,ZADD k # @,ZINCRBY k # @,ZREM k @ @ @,\
     ZPOPMIN k,ZPOPMAX k 2,ZREMRANGEBYRANK k # -#,ZREMRANGEBYSCORE k # #,ZRANK k @,ZREVRANK k @,\
     ZMSCORE k @ @ @,ZCOUNT k # #,ZRANGE k # -#,ZREVRANGEBYSCORE k # 0 LIMIT 3 9,ZCARD k,\
     ZUNION 1 k WITHSCORES,ZINTERCARD 2 k k LIMIT 5,ZRANGE k 0 -1 WITHSCORES",
    "XADD k 0-* f @,XADD k 0-* f @,XADD k 0-* f @,XADD k 0-* f @,XADD k 0-* f @,XADD k 0-* f @,\
     XADD k MAXLEN 30 0-* f @,XGROUP CREATE k g 0 MKSTREAM,XGROUP CREATE k h 0 MKSTREAM,\
     XREADGROUP GROUP g c COUNT # STREAMS k >,XREADGROUP GROUP h d STREAMS k >,XACK k g 0-# 0-#,\
     XREADGROUP GROUP g c STREAMS k 0-#,XAUTOCLAIM k g e 0 0-# COUNT 3,XTRIM k MAXLEN #,\
     XTRIM k MINID 0-#,XDEL k 0-#,XGROUP DESTROY k h,XGROUP DELCONSUMER k g e,\
     XREVRANGE k + 0-# COUNT 4,XINFO STREAM k FULL COUNT 0",
];

/// Fills in a command. Some members share more than the key of a page, or of a row.
fn line(command: &str, mut seed: u64) -> String {
    let mut line = String::new();
    for letter in command.chars() {
        seed = catena_proto::rng::mix(seed.wrapping_add(1));
        let number = seed % 40;
        match letter {
            '#' => line += &number.to_string(),
            '@' => {
                line += &format!(
                    "{}{number}",
                    "m".repeat([1, 1, 200, 1100][number as usize % 4])
                )
            }
            _ => line.push(letter),
        }
    }
    line
}

/// Returns the stored collection `k`, after checking that its header counts exactly its rows.
fn stored(driver: &Driver) -> Option<Draft> {
    let (key, seal) = (Bytes::from(KEYS[0]), Seal::default());
    let Stored::Collection(kind, header) = Stored::of(seal, &key, &driver.rows.get(&key)?.0) else {
        panic!("k is a string");
    };
    let prefix = seal.element_prefix(&key, header.generation?);
    let rows = Span::prefix(prefix).select(&driver.rows).count();
    assert_eq!(header.extent().unwrap().rows, rows as u64);
    Draft::decode(&key, kind, &header)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 8, ..ProptestConfig::default() })]

    #[test]
    fn a_tree_answers_as_a_small_collection_does_at_every_stage_of_its_upkeep(
        commands in prop::sample::select(&COMMANDS[..]),
        blocks in prop::collection::vec((prop::collection::vec(any::<u64>(), 1..6), 0..4_usize), 30),
        (level_rises_at, folded_bytes_max) in (0..20_usize, prop::sample::select(&[1, 1500, usize::MAX][..])),
        (has_cache, is_script) in any::<(bool, bool)>(),
    ) {
        let commands = Vec::from_iter(commands.split(','));
        let [mut small, _, mut paged] = Driver::layouts();
        small.context.layout.small_max = [(u64::MAX, u64::MAX); 2];
        paged.context.layout = Layout { folded_bytes_max, kept_skip_max: 1, ..paged.context.layout };
        paged.context.cache = has_cache.then(Arc::default);
        let mut history = Vec::new();
        for (at, (seeds, upkeep_steps)) in blocks.into_iter().enumerate() {
            paged.context.layout.has_pages = at + 10 >= level_rises_at;
            let pick = |seed: &u64| line(commands[*seed as usize % commands.len()], *seed);
            let lines = Vec::from_iter(seeds.iter().map(pick));
            let run = |driver: &mut Driver, lines: &[String]| {
                let calls = lines.iter().map(|line| format!("redis.pcall('{}')", line.replace(' ', "','")));
                show(&if is_script {
                    driver.eval(&format!("return {{{}}}", Vec::from_iter(calls).join(",")), &[], &[])
                } else {
                    driver.exec(&Vec::from_iter(lines.iter().map(String::as_str)))
                })
            };
            // The header of the small collection would be too large to store.
            history.extend(lines.iter().map(|line| unit(line)));
            let expected = replies_after(&small, &history, lines.len());
            let found = run(&mut paged, &lines).replace(&"m".repeat(100), "~");
            prop_assert_eq!(found, expected.replace(&"m".repeat(100), "~"), "block {}", at);
            for step in 0..upkeep_steps {
                stored(&paged);
                paged.keep_up(&KEYS[0].into(), step != 2);
            }
        }
        paged.finish_upkeep("k");
        if let Some(draft) = stored(&paged) {
            prop_assert_eq!(draft.upkeep(true), None);
            prop_assert_eq!(draft.len(Section(0)), draft.len(draft.kind.counted(Section(0))));
            prop_assert_eq!(draft.len(PAGES), linked_pages(&paged, &draft));
        }
    }
}

/// Runs all of `history` in one buffer, and returns the last `count` replies.
fn replies_after(driver: &Driver, history: &[Unit], count: usize) -> String {
    let block = Unit::Exec(Exec::new(history.to_vec(), Vec::new()));
    let run = driver.clone().plan(Rows::default(), &[block]).unwrap();
    let Reply::Array(replies) = &run.replies[0] else {
        panic!("{:?}", run.replies);
    };
    show(&Reply::Array(replies[replies.len() - count..].to_vec()))
}

/// Returns the number of pages that can be reached from the roots.
fn linked_pages(driver: &Driver, draft: &Draft) -> u64 {
    let base = draft.base.as_ref().unwrap();
    let prefix = Seal::default().element_prefix(&base.key, base.generation);
    let (mut nodes, mut count) = (
        Vec::from_iter(draft.trees.values().map(|tree| tree.root.clone())),
        0,
    );
    while let Some(node) = nodes.pop() {
        for child in node.children().filter(|_| !node.link.is_leaf()) {
            let row = |name: [u8; 8]| {
                Some(
                    driver.rows[&super::row_key(&prefix, PAGES, &name)]
                        .0
                        .clone(),
                )
            };
            nodes.extend(super::page::Node::of_rows(
                child.link,
                child.link.names().map(row),
            ));
            count += 1;
        }
    }
    count
}

/// Returns the size of all rows.
fn stored_bytes(driver: &Driver) -> usize {
    driver
        .rows
        .iter()
        .map(|(key, row)| key.len() + row.0.len())
        .sum()
}

/// Returns the list, the sorted set or the stream `k` of 20,000 elements, numbered from 1.
fn filled(kind: &str, has_pages: bool) -> Driver {
    let mut driver = Driver::default();
    driver.context.layout.has_pages = has_pages;
    for start in (1..20_000).step_by(5000) {
        let numbers = start..start + 5000;
        match kind {
            "list" => driver.call(&numbered("RPUSH k", 5000, |at| (start + at).to_string())),
            "zset" => driver.call(&numbered("ZADD k", 5000, |at| {
                format!("{0} {0}", start + at)
            })),
            _ => {
                let lines = Vec::from_iter(numbers.map(|id| format!("XADD k {id} f v")));
                driver.exec(&Vec::from_iter(lines.iter().map(String::as_str)))
            }
        };
    }
    driver.context.layout.has_pages = true;
    driver
}

#[test]
fn ranks_and_trims_read_a_few_pages_and_add_no_data() {
    for (kind, cases) in [
        (
            "list",
            &[
                ("LINDEX k 9999", "10000"),
                ("LRANGE k 12000 12001", "[12001 12002]"),
                ("LTRIM k 5000 -2001", "OK"),
                ("LINDEX k 0", "5001"),
                ("LLEN k", "13000"),
            ][..],
        ),
        (
            "zset",
            &[
                ("ZRANK k 10000", "9999"),
                ("ZCOUNT k 5000 (15000", "10000"),
                ("ZRANGEBYSCORE k 3 inf LIMIT 9000 1", "[9003]"),
                ("ZREMRANGEBYSCORE k 2 16000", "15999"),
                ("ZMSCORE k 1 8000 16001", "[1 nil 16001]"),
                ("ZREMRANGEBYRANK k 1 3000", "3000"),
                ("ZRANGE k 0 1", "[1 19001]"),
            ],
        ),
        (
            "stream",
            &[
                ("XTRIM k MAXLEN 15000", "5000"),
                ("XTRIM k MINID ~ 17001 LIMIT 0", "12000"),
                ("XRANGE k - + COUNT 1", "[[17001-0 [f v]]]"),
            ],
        ),
    ] {
        let mut driver = filled(kind, true);
        for (line, expected) in cases {
            let before = stored_bytes(&driver);
            driver.check(line, expected);
            assert!(driver.rows_read < 30, "{line}: {}", driver.rows_read);
            assert!(stored_bytes(&driver) <= before, "{line}");
        }
        let before = stored_bytes(&driver);
        assert!(driver.finish_upkeep("k") > 0);
        assert!(stored_bytes(&driver) < before * 3 / 4, "{kind}");
    }
}

#[test]
fn members_of_a_removed_range_are_gone_before_they_are_swept() {
    let mut driver = filled("zset", true);
    driver.check("ZREMRANGEBYSCORE k 3 19998", "19996");
    driver.check("ZADD k 5000 5000 1 6000", "2");
    for is_swept in [false, true] {
        assert_eq!(stored(&driver).unwrap().len(Section(0)) == 6, is_swept);
        driver.check("ZRANGE k 0 -1", "[1 6000 2 5000 19999 20000]");
        driver.check("ZREM k 7000", "0");
        let page = driver.show("ZSCAN k 0 COUNT 300");
        assert!(page.matches(' ').count() <= 12, "{page}");
        for _ in 0..20 {
            let member = driver.show("ZRANDMEMBER k");
            assert_ne!(driver.show(&format!("ZSCORE k {member}")), "nil");
        }
        driver.finish_upkeep("k");
    }
}

#[test]
fn rows_are_converted_in_place_and_before_a_large_trim() {
    for (kind, trim, reply) in [
        ("list", "LTRIM k 12000 -1", "OK"),
        ("zset", "ZREMRANGEBYRANK k 0 11999", "12000"),
        ("stream", "XTRIM k MAXLEN 8000", "12000"),
    ] {
        let mut driver = filled(kind, false);
        driver.context.layout.batch_ops_max = 10_000;
        let (generation, before) = (
            stored(&driver).unwrap().base.unwrap().generation,
            stored_bytes(&driver),
        );
        assert_eq!(
            driver.keep_up(&KEYS[0].into(), false),
            Some(Upkeep::Convert)
        );
        assert!(stored_bytes(&driver) < before);
        driver.check(trim, reply);
        let draft = stored(&driver).unwrap();
        assert_eq!(draft.upkeep(true).unwrap().0, Upkeep::Sweep);
        assert_eq!(draft.base.unwrap().generation, generation);
    }
}

#[test]
fn scattered_edits_beyond_a_batch_are_folded_later_and_copy_nothing() {
    let mut driver = filled("zset", true);
    driver.context.layout.folded_bytes_max = 100 << 10;
    let generation = stored(&driver).unwrap().base.unwrap().generation;
    for round in 1..=2 {
        let moves = |at| format!("{}.{round} {}", 20_000 - at * 20, at * 20 + 1);
        driver.check(&numbered("ZADD k CH", 1000, moves), "1000");
        assert_eq!(
            stored(&driver).unwrap().upkeep(true).unwrap().0,
            Upkeep::Fold
        );
        driver.check(
            "ZRANGE k -2 -1 WITHSCORES",
            &format!("[20000 20000 1 {}]", driver.clone().show("ZSCORE k 1")),
        );
        driver.check("ZRANK k 10000", "9998");
    }
    assert!(driver.finish_upkeep("k") > 1);
    driver.check("ZRANK k 10000", "9998");
    assert_eq!(
        stored(&driver).unwrap().base.unwrap().generation,
        generation
    );
}

#[test]
fn scattered_writes_read_their_leaves_but_no_inner_page_again() {
    let mut driver = Driver::default();
    for start in (0..20_000).step_by(5000) {
        let entry = |at| format!("{0} {0:0100}", start + at);
        driver.call(&numbered("ZADD k", 5000, entry));
    }
    driver.context.cache = Some(Arc::default());
    let moves = |round: usize| move |at| format!("{0}.5 {0:0100}", at * 200 + round * 40);
    for round in 0..5 {
        driver.check(&numbered("ZADD k CH", 100, moves(round)), "100");
        // One for the header, and one for the members and their leaves.
        let round_trips = driver.round_trips;
        assert!(round < 2 || round_trips == 2, "{round}: {round_trips}");
    }
}

#[test]
fn a_scattered_removal_that_fitted_a_batch_as_rows_copies_nothing() {
    let (mut driver, member) = (Driver::default(), |number: usize| format!("{number:0150}"));
    driver.call(&numbered("ZADD k", 80_000, |at| {
        format!("{at} {}", member(at))
    }));
    let generation = stored(&driver).unwrap().base.unwrap().generation;
    driver.check(&numbered("ZREM k", 11_000, |at| member(7 * at)), "11000");
    assert_eq!(
        stored(&driver).unwrap().base.unwrap().generation,
        generation
    );
}

#[test]
fn a_trim_of_rows_that_fits_a_batch_reads_no_values_and_needs_no_space() {
    for converted_steps in [0, 1] {
        let mut driver = Driver::with_layout(Layout::default());
        driver.call(&numbered("RPUSH k", 2000, |_| "v".repeat(2000)));
        driver.context.layout.has_pages = true;
        for _ in 0..converted_steps {
            driver.keep_up(&KEYS[0].into(), true);
        }
        let run = driver
            .plan(Rows::default(), &[unit("LTRIM k 1900 -1")])
            .unwrap();
        assert!(run.commit.plan.generations.is_empty() && driver.held_bytes < 1 << 20);
    }
}

#[test]
fn a_long_block_takes_steps_in_proportion_to_its_commands() {
    for (kind, command) in [
        ("list", "LSET k # v"),
        ("stream", "XADD k MAXLEN 20000 * f v"),
    ] {
        let lines = Vec::from_iter((0..13_000).map(|at| command.replace('#', &at.to_string())));
        let mut driver = filled(kind, true);
        driver.context.cache = Some(Arc::default());
        let reply = driver.exec(&Vec::from_iter(lines.iter().map(String::as_str)));
        assert!(matches!(reply, Reply::Array(_)), "{reply:?}");
    }
}

#[test]
fn members_with_a_long_common_start_are_not_read_together() {
    let job = |number: usize| format!("{}{number:04}", "j".repeat(2000));
    for has_pages in [true, false] {
        let mut driver = Driver::default();
        driver.context.layout.has_pages = has_pages;
        driver.call(&numbered("ZADD k", 1000, |at| {
            format!("5 {}", job(at * 7 % 1000))
        }));
        driver.check("ZPOPMIN k", &format!("[{} 5]", job(0)));
        // Rows with one stem must all be read, but only the wanted ones are kept.
        assert!(driver.held_bytes < 500 << 10, "{}", driver.held_bytes);
        driver.context.layout.has_pages = true;
        driver.finish_upkeep("k");
        for (line, expected) in [
            (format!("ZREM k {}", job(500)), "1".into()),
            (format!("ZRANK k {}", job(700)), "698".into()),
            ("ZPOPMAX k".into(), format!("[{} 5]", job(999))),
        ] {
            driver.check(&line, &expected);
            assert!(driver.rows_read < 120, "{line:.9}: {}", driver.rows_read);
        }
    }
}

#[test]
fn a_search_keeps_only_its_matches() {
    let mut driver = Driver::default();
    let value = |number: usize| format!("{number:01000}");
    driver.call(&numbered("RPUSH k", 5000, value));
    for (line, expected) in [
        (format!("LPOS k {}", value(4998)), "4998"),
        (format!("LREM k 0 {}", value(2500)), "1"),
        (format!("LINSERT k AFTER {} x", value(4000)), "5000"),
        ("LPOS k x RANK -1".into(), "4000"),
    ] {
        driver.check(&line, expected);
        assert!(
            driver.held_bytes < 400 << 10,
            "{line:.9}: {}",
            driver.held_bytes
        );
    }
}

#[test]
fn a_search_among_large_elements_keeps_none() {
    let mut driver = Driver::default();
    driver.call(&numbered("RPUSH k", 20, |at| {
        format!("{}{at}", "v".repeat(100_000))
    }));
    driver.check("LPOS k absent", "nil");
    assert!(driver.held_bytes < 100_000, "{}", driver.held_bytes);
}

#[test]
fn an_element_may_fill_a_row_and_is_not_written_again_beside_others() {
    let mut driver = Driver::default();
    let largest = Bytes::from(vec![b'v'; VALUE_BYTES_MAX]);
    driver.call_args(vec!["RPUSH".into(), "k".into(), largest.clone()]);
    for line in ["RPUSH k b", "LPUSH k a"] {
        let run = driver.plan(Rows::default(), &[unit(line)]).unwrap();
        assert!(run.commit.bytes() < 1000 && driver.commit(run.commit));
    }
    assert_eq!(driver.call("LINDEX k 1"), Reply::Bulk(largest.clone()));
    driver.check("LPOS k b", "2");
    let larger = [&largest[..], b"v"].concat().into();
    let reply = driver.call_args(vec!["RPUSH".into(), "k".into(), larger]);
    assert_eq!(show(&reply), "-ERR Refused(LargeElement)");
    driver.check("LTRIM k 2 2", "OK");
    assert!(stored(&driver).is_some() && stored_bytes(&driver) < 1000);
}

#[test]
fn the_stored_bytes_of_a_tree_do_not_change() {
    let [_, _, mut driver] = Driver::layouts();
    driver.call("ZADD k 0 a 0 b 0 c 0 d");
    let body = Bytes::from(stored(&driver).unwrap().encode(Some(9)));
    let pages = driver
        .rows
        .iter()
        .rev()
        .take(2)
        .map(|(key, row)| format!("{:x} {:x}", key.slice(key.len() - 9..), row.0));
    let leaves = [
        "050000000000000004 09800000000000000063000980000000000000006400",
        "050000000000000002 09800000000000000061000980000000000000006200",
    ];
    assert_eq!(Vec::from_iter(pages), leaves);
    let parts = [
        "0000000000000006 0000000000000060 04 00 0900000000000000",
        "ffffffffffffffff 21 01 00 00 00010424 14 0180 01000212 09800000000000000063 02000212",
        "00000000 00",
        "04 3c 00 070274c9c7a7ca64 0732b61e964e1f61 00 00",
        "04 24 00 09800000000000000061 09800000000000000064 00 00",
        &"00000000000000".repeat(3),
        "02 00 00 080000000000000002 080000000000000004 00 00",
    ];
    assert_eq!(format!("{body:x}"), parts.concat().replace(' ', ""));
}
