//! Exports of every layout, which are run again in a second model of a shard.

use super::*;
use crate::collection::{Layout, Upkeep, upkeep_of};
use crate::eval::driver::Driver;

const READS: [&str; 6] = [
    "HGETALL hash",
    "SMEMBERS set",
    "LRANGE list 0 -1",
    "ZRANGE zset 0 -1 WITHSCORES",
    "XINFO STREAM stream FULL COUNT 0",
    "GET string",
];

impl SavedRows for Vec<(Bytes, Bytes)> {
    fn count(&self) -> u64 {
        self.len() as u64
    }

    fn key(&self, number: u64) -> io::Result<Bytes> {
        Ok(self[number as usize].0.clone())
    }

    fn value(&self, number: u64) -> io::Result<(Bytes, Option<u64>)> {
        Ok((self[number as usize].1.clone(), None))
    }
}

/// Returns the commands for all rows, without the first one, which is `SELECT`.
fn export(driver: &Driver) -> Result<Vec<Command>, ExportError> {
    let rows = driver.rows.iter();
    let rows = Vec::from_iter(rows.map(|(key, row)| (key.clone(), row.0.clone())));
    let (mut exporter, mut output) = (Exporter::default(), Vec::new());
    for number in 0..rows.count() {
        exporter.export(&rows, number, &mut output)?;
    }
    let take_length = |input: &mut Bytes| {
        let line = input.split_to(memchr::memchr(b'\n', input).unwrap() + 1);
        let length = str::from_utf8(&line[1..]).unwrap().trim();
        length.parse::<usize>().unwrap()
    };
    let (mut input, mut commands) = (Bytes::from(output), Vec::new());
    while !input.is_empty() {
        commands.push(Vec::from_iter((0..take_length(&mut input)).map(|_| {
            let length = take_length(&mut input);
            input.split_to(length + 2).slice(..length)
        })));
    }
    assert_eq!(commands.len() as u64, exporter.commands());
    assert_eq!(commands.remove(0), ["SELECT", "0"]);
    Ok(commands)
}

/// Checks that the commands make the same keys, and returns them.
#[track_caller]
fn assert_round_trip(driver: &mut Driver) -> Vec<Command> {
    let (commands, mut copy) = (export(driver).unwrap(), Driver::default());
    let word = |word: &Bytes| match str::from_utf8(word).unwrap() {
        "" => "\"\"".to_owned(),
        text => text.to_owned(),
    };
    let line = |command: &Command| Vec::from_iter(command.iter().map(word)).join(" ");
    run_all(&mut copy, commands.iter().map(line).collect());
    for read in READS {
        let reply = driver.call(read);
        assert!(
            copy.call(read) == reply,
            "{read}: {:?}",
            driver.context.layout
        );
    }
    commands
}

fn run(driver: &mut Driver, line: &str) {
    let reply = driver.call(line);
    assert!(!matches!(reply, Reply::Error(..)), "{line:.80}: {reply:?}");
}

/// Runs many commands in a few transactions, which is faster.
fn run_all(driver: &mut Driver, lines: Vec<String>) {
    for lines in lines.chunks(lines.len() / 32 + 1) {
        let reply = driver.exec(&Vec::from_iter(lines.iter().map(String::as_str)));
        let is_ok = |reply: &Reply| !matches!(reply, Reply::Error(..));
        let are_ok = matches!(&reply, Reply::Array(replies) if replies.iter().all(is_ok));
        assert!(are_ok, "{reply:?}");
    }
}

fn add(driver: &mut Driver, command: &str, count: u64, words: impl Fn(u64) -> String) {
    let words = Vec::from_iter((0..count).map(words)).join(" ");
    run(driver, &format!("{command} {words}"));
}

/// Fills the types other than streams. Some names are too long for a row's key.
fn fill(driver: &mut Driver, count: u64) {
    let name = |at: u64| format!("{}{at}", "m".repeat(if at % 9 == 8 { 1100 } else { 1 }));
    add(driver, "HSET hash", count, |at| {
        format!("{} {at}", name(at))
    });
    add(driver, "SADD set", count, name);
    add(driver, "RPUSH list", count, name);
    let scored = |at| format!("{} {}", (at % 7) as f64 / 3.0, name(at));
    add(driver, "ZADD zset", count, scored);
    run(driver, "ZADD zset -inf low inf high 5e-324 tiny");
    run(driver, "LINSERT list BEFORE m1 between");
    run(driver, "SET string value");
}

fn upkeep(driver: &Driver, row: &'static str) -> Option<Upkeep> {
    let row = Bytes::from(row);
    upkeep_of(Seal::default(), &row, &driver.rows[&row].0, true)
}

#[test]
#[ignore = "slow"]
fn every_layout_is_exported_in_commands_of_bounded_length() {
    for count in [3, STEP_ELEMENTS_MAX, 2 * STEP_ELEMENTS_MAX + 1] {
        for mut driver in Driver::layouts() {
            fill(&mut driver, count);
            let longest = assert_round_trip(&mut driver).iter().map(Vec::len).max();
            assert!(longest <= Some(2 + 2 * STEP_ELEMENTS_MAX as usize));
        }
    }
}

#[test]
#[ignore = "slow"]
fn collections_are_exported_at_every_stage_of_their_upkeep() {
    let [_, mut driver, _] = Driver::layouts();
    fill(&mut driver, 3 * STEP_ELEMENTS_MAX);
    driver.context.layout.has_pages = true;
    for row in ["resp/0/list", "resp/0/zset"] {
        driver.keep_up(&row.into(), true);
        assert_eq!(upkeep(&driver, row), Some(Upkeep::Convert));
    }
    assert_round_trip(&mut driver);

    driver.finish_upkeep("list");
    driver.finish_upkeep("zset");
    run(&mut driver, "LTRIM list 1500 -1");
    run(&mut driver, "ZREMRANGEBYRANK zset 100 1600");
    for row in ["resp/0/list", "resp/0/zset"] {
        assert_eq!(upkeep(&driver, row), Some(Upkeep::Sweep));
    }
    assert_round_trip(&mut driver);

    driver.context.layout = Layout {
        folded_bytes_max: 1,
        ..driver.context.layout
    };
    add(&mut driver, "ZADD zset", 500, |at| {
        format!("{} m{at}", at % 3)
    });
    assert_eq!(upkeep(&driver, "resp/0/zset"), Some(Upkeep::Fold));
    assert_round_trip(&mut driver);
}

#[test]
#[ignore = "slow"]
fn a_stream_keeps_its_consumers_and_the_pending_entries_that_were_removed() {
    for mut driver in Driver::layouts() {
        run(&mut driver, "XGROUP CREATE stream all 0 MKSTREAM");
        assert_round_trip(&mut driver);
        let lines = (1..=STEP_ELEMENTS_MAX + 200).flat_map(|at| {
            let consumer = format!("XGROUP CREATECONSUMER stream all c{at}");
            [format!("XADD stream {at} f {at} f \"\""), consumer]
        });
        run_all(&mut driver, lines.collect());
        for line in [
            "XGROUP CREATE stream late 900",
            "XREADGROUP GROUP all alice STREAMS stream >",
            "XREADGROUP GROUP late alice COUNT 200 STREAMS stream >",
            "XCLAIM stream all bob 0 2 1100 IDLE 5000 RETRYCOUNT 7",
            "XACK stream all 3 1000",
            "XTRIM stream MINID 500",
        ] {
            run(&mut driver, line);
        }
        assert_round_trip(&mut driver);
        run(&mut driver, "XDEL stream 1000 1025 1224");
        assert_round_trip(&mut driver);
        run(&mut driver, "XTRIM stream MAXLEN 0");
        assert_round_trip(&mut driver);
    }
}

#[test]
#[ignore = "slow"]
fn large_elements_get_a_command_each_even_if_one_run_could_not_hold_them() {
    const COUNT: usize = REPLY_BYTES_MAX / (3 << 20) + 1;
    let value = Bytes::from(vec![b'v'; 3 << 20]);
    for mut driver in Driver::layouts().into_iter().skip(1) {
        let push = command("RPUSH", ["list".into(), value.clone()]);
        for _ in 0..COUNT {
            driver.call_args(push.clone());
        }
        assert!(export(&driver).unwrap()[1..] == vec![push; COUNT]);
    }
}

#[test]
fn any_missing_row_fails_the_export() {
    for mut driver in Driver::layouts().into_iter().skip(1) {
        fill(&mut driver, 20);
        assert_round_trip(&mut driver);
        for row in driver.rows.keys() {
            let Some(element) = Seal::default().element(row) else {
                continue;
            };
            let mut damaged = driver.clone();
            damaged.rows.remove(row);
            let failed = export(&damaged);
            assert!(matches!(failed, Err(ExportError::Incomplete(key)) if key == element.key));
        }
    }
}
