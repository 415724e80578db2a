use std::iter::{empty, once};

use super::*;

/// A Redis client of database 0, whose user is named after its connection's parity.
struct Connection(u64);

impl Origin for Connection {
    fn client(&self) -> Client {
        Client {
            api: Api::Redis,
            remote: Remote {
                connection: self.0,
                address: ([127, 0, 0, 1], 1).into(),
            },
            user: Text::of(Some(self.0 % 2)),
            name: Text::of(Some("n".repeat(100))),
        }
    }

    fn key(&self, key: &[u8]) -> Key {
        Key::new(Api::Redis, b"resp/0/", key)
    }
}

fn get(load: &Load, connection: u64, key: &str, bytes: usize) {
    load.record(&Connection(connection), once(key.as_bytes()), 1, bytes);
}

async fn next_second(load: &Load) {
    tokio::time::advance(Duration::from_secs(1)).await;
    load.tick();
}

fn named(entries: &[(Key, Rate)]) -> Vec<(String, f64, f64)> {
    let name = |key: &Key| String::from_utf8_lossy(key.name()).into_owned();
    let entry = |(key, rate): &(Key, Rate)| (name(key), rate.requests, rate.bytes);
    entries.iter().map(entry).collect()
}

#[track_caller]
fn assert_near(actual: f64, expected: f64, error: f64) {
    let is_near = (actual / expected - 1.0).abs() < error;
    assert!(is_near, "{actual} is not {expected}");
}

#[tokio::test(start_paused = true)]
async fn a_quiet_node_has_exact_rates_until_they_are_five_seconds_old() {
    let load = Load::default();
    let keys = ["/a/b:c", "/a/d"].map(str::as_bytes);
    load.record(&Connection(1), keys.into_iter(), 1, 40);
    load.record(&Connection(1), once(keys[0]), 0, 100);
    load.record(&Connection(3), empty(), 2, 0);
    get(&load, 2, "/a/d", 10);
    next_second(&load).await;
    let report = load.report(9, |_| true);
    let (requests, bytes) = (4.0, 150.0);
    assert_eq!(report.total, Rate { requests, bytes });
    let keys = [("/a/d".into(), 2.0, 30.0), ("/a/b:c".into(), 1.0, 120.0)];
    assert_eq!(named(&report.keys), keys);
    let prefixes = [("/a/".into(), 3.0, 150.0), ("/a/b:".into(), 1.0, 120.0)];
    assert_eq!(named(&report.prefixes), prefixes);
    let requests = |list: &[(Client, Rate)]| Vec::from_iter(list.iter().map(|it| it.1.requests));
    assert_eq!(requests(&report.users), [3.0, 1.0]);
    assert_eq!(requests(&report.connections), [2.0, 1.0, 1.0]);
    for _ in 0..4 {
        assert!(!load.report(9, |_| true).keys.is_empty());
        next_second(&load).await;
    }
    assert_eq!(load.report(9, |_| true).total, Rate::default());
}

#[tokio::test(start_paused = true)]
async fn a_hot_key_and_a_rare_large_one_show_in_a_sudden_flood_within_bounded_memory() {
    let load = Load::default();
    for second in 0..3 {
        for number in 0..200_000 {
            match number % 10 {
                _ if number == 777 => get(&load, 1, "large", 4 << 20),
                0 => get(&load, 2, "hot", 100),
                _ => get(&load, number, &format!("{second}-{number}"), 100),
            }
            assert!(load.window.lock().len() < samples::SAMPLES_PER_TICK_MAX);
        }
        next_second(&load).await;
        let report = load.report(1, |_| true);
        let [hot, large] = &named(&report.keys)[..] else {
            panic!("{report:?}");
        };
        assert_eq!((&*hot.0, &*large.0, large.1), ("hot", "large", 1.0));
        assert_near(hot.1, 20_000.0, 0.3);
        assert_near(report.total.requests, 200_000.0, 0.1);
        assert_eq!(report.connections[0].0.remote.connection, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn large_values_and_large_batches_hide_no_key_with_a_tenth_of_the_requests() {
    let load = Load::default();
    let batch = Vec::from_iter((0..1000).map(|number| number.to_string()));
    for _ in 0..4 {
        for _ in 0..20 {
            get(&load, 1, "hot", 10);
            for _ in 0..9 {
                load.record(
                    &Connection(2),
                    batch.iter().map(String::as_bytes),
                    1,
                    1 << 20,
                );
            }
        }
        next_second(&load).await;
    }
    let report = load.report(2000, |_| true);
    let hot = named(&report.keys).into_iter().find(|it| it.0 == "hot");
    assert_near(hot.expect("the key is listed").1, 20.0, 0.2);
}

#[tokio::test(start_paused = true)]
async fn hidden_keys_count_only_in_totals_and_a_long_key_is_marked_as_cut() {
    let load = Load::default();
    get(&load, 1, "secret:1", 1);
    get(&load, 1, &"x".repeat(4096), 1);
    let report = load.report(9, |key| key.name().starts_with(b"x"));
    assert!(report.has_hidden_keys && report.prefixes.is_empty());
    assert_eq!((report.total.requests, report.keys.len()), (2.0, 1));
    let key = report.keys[0].0;
    assert!(key.is_partial && key.row().len() == KEY_BYTES_MAX);
    assert!(!load.report(9, |_| true).has_hidden_keys);
}

#[tokio::test(start_paused = true)]
async fn the_slow_log_keeps_the_slowest_of_each_second_with_their_stages() {
    let (load, ms) = (Load::default(), Duration::from_millis);
    let run = |took_ms| {
        let mut stages = Stages::after(ms(2), Stage::Disk);
        stages.enter(Stage::Commit, ms(5));
        if load.is_slow(Api::Redis, ms(took_ms)) {
            load.record_slow(&Connection(1), "set", once(&b"k"[..]), stages, ms(took_ms));
        }
    };
    let times = || {
        let requests = load.slow_requests(Api::Redis);
        Vec::from_iter(requests.iter().map(|it| it.stages.total().as_millis()))
    };
    [9, 50, 10, 30, 20, 40, 15].into_iter().for_each(run);
    assert_eq!(times(), [40, 20, 30, 50]);
    assert!(!load.is_slow(Api::Redis, ms(20)) && load.is_slow(Api::Etcd, ms(20)));
    let stages = Vec::from_iter(load.slow_requests(Api::Redis)[0].stages.spent_us());
    assert_eq!(
        stages,
        [("queue", 2000), ("disk", 3000), ("commit", 35_000)]
    );
    for _ in 0..300 {
        load.tick();
        run(11);
    }
    assert_eq!(times(), [11; 256]);
    load.clear_slow_requests(Api::Redis);
    assert!(times().is_empty());
}

#[test]
fn shared_requests_keep_their_totals_and_the_proportions_of_their_rows() {
    let load = Load::default();
    for number in 0..40_000_u32 {
        let side = u8::from(number % 4 == 0);
        load.record_shared(&[&[side], &number.to_be_bytes()[..]].concat(), true, 3);
        load.record_shared(b"hot", false, 2);
    }
    let shared = load.tick();
    assert_eq!(shared.len(), 1 + shared::ENTRIES_MAX);
    let sum = |is_counted: fn(&Shared) -> bool| -> u64 {
        let counted = shared.iter().filter(|it| is_counted(it));
        counted.map(|it| it.count).sum()
    };
    assert_eq!(
        [sum(|it| !it.is_write), sum(|it| it.is_write)],
        [80_000, 120_000]
    );
    assert_near(sum(|it| it.row[0] == 0) as f64, 90_000.0, 0.2);
    assert_eq!(
        (load.tick(), load.shared_totals()),
        (Vec::new(), [80_000, 120_000])
    );
}
