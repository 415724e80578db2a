//! The web console in headless Chromium, against the URL that `catena dev` prints.

mod browser;
mod knowledge;
mod reading;
mod top;

use rustix::process::Signal;
use serde_json::json;

use self::browser::Browser;
use crate::harness::{Cluster, signal};

/// User text that changes the page if it is taken for markup.
const MARKUP: &str = "<img src=x onerror=alert(1)>";
const FIRST_CHAIN: &str = "#chains tbody tr:first-child";
/// The titles of the groups of problems, and of the problems that they cause.
const CAUSES: &str = ".problems > li > .heading strong";
const EFFECTS: &str = ".problems > li > .effects + ul > li > .heading strong";

/// Returns the URL that `dev` has printed.
fn printed_url(cluster: &Cluster) -> String {
    let output = cluster.dev_output();
    let url = output
        .lines()
        .find_map(|line| line.strip_prefix("web console: "));
    assert_eq!(url, Some(cluster.ready().console.as_str()), "{output}");
    cluster.ready().console.clone()
}

/// Opens the console of `dev --secure`, which has one shard, as the user `viewer`.
fn log_in(browser: &mut Browser, cluster: &Cluster) {
    let output = cluster.dev_output();
    let file = output
        .lines()
        .find_map(|line| line.split_once("the token in "));
    let token = std::fs::read_to_string(file.expect(&output).1).expect("a token");
    // The browser sends these credentials only in response to a challenge.
    let login = format!("https://viewer:{}@", token.trim());
    browser.open(&printed_url(cluster).replace("https://", &login));
    browser.wait_for_text("#summary", "1 of 1 healthy");
}

/// Passes each further state to the JavaScript function `edit` before the page sees it.
fn edit_states(browser: &mut Browser, edit: &str) {
    browser.eval(&format!(
        "const realFetch = fetch;
        globalThis.fetch = async (url) => {{
            const response = await realFetch(url);
            if (response.status !== 200) return response;
            const state = await response.json();
            ({edit})(state);
            return Response.json(state);
        }};"
    ));
}

/// Waits until shard 1 is drawn with `members` members and no problem. Returns them, head first,
/// and the epoch.
#[track_caller]
fn drawn_chain(browser: &mut Browser, members: usize) -> (Vec<u64>, u64) {
    let parts = "[data-shard='1'] :is(.epoch, .member.ok .id, .member:not(.ok))";
    let numbers = |texts: &[String]| -> Option<Vec<u64>> {
        let number = |text: &String| text.trim_start_matches("node ").parse().ok();
        texts.iter().map(number).collect()
    };
    let is_complete =
        |texts: &[String]| numbers(texts).is_some_and(|numbers| numbers.len() == 1 + members);
    let numbers = numbers(&browser.wait_for(parts, is_complete)).expect("numbers");
    (numbers[1..].to_vec(), numbers[0])
}

#[test]
#[ignore = "slow"]
fn the_console_shows_a_failover_and_goes_on_without_masters() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::start_with_masters(&["--split-keys", MARKUP, "--zones", "<b>z</b>"]);
    browser.open(&printed_url(&cluster));
    browser.wait_for_text("#summary", "2 of 2 healthy");
    browser.open(&format!("http://{}/", cluster.master(1).http));
    browser.wait_for_text("#identity", "master 1");
    browser.wait_for_text("#control", "leader");

    let [head, tail] = ["head", "tail"].map(|role| cluster.with_role(1, role));
    browser.open(&format!("http://{}/", cluster.node(head).http));
    browser.wait_for_text("#identity", &format!("node {head}"));
    let (before, epoch) = drawn_chain(&mut browser, 3);
    assert_eq!((before[0], before[2]), (head, tail));
    browser.wait_for_text("#chains .range", MARKUP);
    browser.wait_for_text("#nodes", "<b>z</b>");
    browser.wait_for_text("#chains .copies", "copies 3 of 3 · floor 2");
    for panel in ["#nodes", "#control"] {
        browser.wait_for_text(&format!("{panel} .stop"), "may stop: yes");
    }
    cluster.run(&["put", "key", &"v".repeat(2048)]).ended(0);
    browser.wait_for_text("[data-shard='2'] .size", "2.0 KiB");
    for (column, unit) in [("#nodes .cpu", "%"), ("#nodes .memory", "iB")] {
        browser.wait_for(column, |cells| {
            cells.len() == 3 && cells.iter().all(|cell| cell.ends_with(unit))
        });
    }
    browser.screenshot("healthy");

    cluster.kill(tail);
    browser.wait_for_text("#events", "remove-member");
    browser.wait_for_text("#chains", "degraded");
    browser.wait_for_text("#chains .copies", "copies 2 of 3");
    browser.wait_for_text("#nodes .stop", "may stop: no");
    let (after, next_epoch) = drawn_chain(&mut browser, 2);
    assert_eq!(after, before[..2]);
    assert!(next_epoch > epoch);
    browser.wait_for(CAUSES, |texts| texts == [format!("node {tail} is down")]);
    browser.wait_for(EFFECTS, |texts| texts == ["2 chains are degraded"]);
    browser.wait_for_text("#alarms", "catena why chain/1");
    for column in [".cpu", ".memory"] {
        let of_dead_node = format!("#nodes tbody tr:first-child {column}");
        assert_eq!(browser.texts(&of_dead_node), ["–"]);
    }
    browser.wait_for("#alarms .why dd", |lines| !lines.is_empty());
    let set = [
        "settings",
        "set",
        "repair_bytes_per_s=50000000",
        "--because",
        MARKUP,
    ];
    cluster.run(&set).ended(0);
    browser.wait_for_text("#rollout", MARKUP);
    browser.wait_for_text("#events", MARKUP);
    assert_eq!(browser.texts("main :is(img, b)"), [""; 0]);
    browser.screenshot("failover");

    // One master hangs and the others are gone. The page is loaded afresh.
    signal(cluster.master(1).pid, Signal::STOP);
    (2..=3).for_each(|id| cluster.kill_master(id));
    browser.call("Page.reload", json!({}));
    browser.wait_for_text("#control", "no response within");
    cluster.kill_master(1);
    browser.wait_for_text("#notices", "No leading master responds");
    browser.wait_for_text("#events .stale", "Stale since");
    assert_eq!(drawn_chain(&mut browser, 2), (after, next_epoch));
    assert_eq!(browser.texts("#nodes meter").len(), 2);
    browser.wait_for("#plots .writes .peak", |peaks| {
        cluster.run(&["put", "1", "without masters"]).ended(0);
        peaks
            .iter()
            .any(|peak| peak.parse().is_ok_and(|value: f64| value > 0.0))
    });
    browser.wait_for("#plots .write_p99 .peak", |texts| {
        texts.first().is_some_and(|text| text.ends_with('s'))
    });
    browser.screenshot("no-masters");

    cluster.kill(head);
    browser.wait_for_text("#notices", "does not respond");
    browser.screenshot("server-gone");
    assert_eq!(browser.errors, [""; 0]);
    let parses_markup = "try { document.head.innerHTML = ''; true } catch { false }";
    assert_eq!(browser.eval(parses_markup), false, "the policy is in force");
}

/// Makes the page see 1,000 copies of the real chain, of which shard 777 is blocked. Shard 300 is
/// the largest, 400 has the most requests, 500 has the most writes, and 1 is not measured.
const THOUSAND_SHARDS: &str = "
    (state) => {
        state.chains = Array.from({ length: 1000 }, (_, at) => ({
            ...state.chains[0],
            shard: at + 1,
            epoch: state.collected_at_ms % 100000,
            state: at + 1 === 777 ? 'blocked' : 'healthy',
            bytes: at === 0 ? null : at + 1 === 300 ? 10000 : 999,
            reads_per_s: at === 0 ? null : at + 1 === 400 ? 100 : 0,
            writes_per_s: at === 0 ? null : at + 1 === 500 ? 20 : 0,
        }));
        globalThis.addProblems?.(state);
    }";

/// Adds two dead nodes and a full disk on two others, with the chains that suffer from each.
const PROBLEMS: &str = "
    globalThis.addProblems = (state) => {
        const [node] = state.nodes;
        const dead = { ...node, state: 'down', responds: false, zone: 'b', why: 'refused' };
        state.nodes.push({ ...dead, id: '8' }, { ...dead, id: '9' });
        const degrade = (chains, why) => chains.forEach((it) => {
            Object.assign(it, { state: 'degraded', why: why(it.shard) });
        });
        degrade(state.chains.slice(0, 48), (id) => `shard ${id} has 2 of 3 desired members`);
        degrade(state.chains.slice(48, 53), () => 'writes are refused: the disk is full on node 1');
        const since = '1970-01-01T00:00:00.001Z';
        state.alarms = [1, 2].map((id) => (
            { name: 'DISK_FULL', detail: `node ${id}: full`, subject: `node/${id}`, since }
        ));
    };";

#[test]
fn after_logging_in_a_thousand_shards_are_usable_by_keyboard_in_both_themes() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let cluster = Cluster::start(&["--secure", "--nodes", "1"]);
    log_in(&mut browser, &cluster);

    edit_states(&mut browser, THOUSAND_SHARDS);
    browser.wait_for_text(FIRST_CHAIN, "777");
    assert_eq!(browser.texts("#overview .cell").len(), 1000);
    assert_eq!(browser.texts("#chains tbody tr").len(), 10);
    browser.screenshot("thousand-shards");

    browser.tab_to("chains-next");
    browser.press("Enter");
    browser.wait_for_text("#chains .pager", "11–20 of 1,000");
    let epochs = browser.texts("#chains .epoch");
    browser.wait_for("#chains .epoch", |now| now != epochs);
    browser.press("Enter");
    browser.wait_for_text("#chains .pager", "21–30 of 1,000");

    for (order, first) in [
        ("size", ["300", "2", "3"]),
        ("load", ["400", "500", "2"]),
        ("writes", ["500", "2", "3"]),
        ("problems", ["777", "1", "2"]),
    ] {
        browser.tab_to(&format!("order-{order}"));
        browser.press("Enter");
        assert_eq!(browser.texts("#chains tbody .shard")[..3], first, "{order}");
    }

    browser.eval(PROBLEMS);
    let causes = [
        "2 nodes are unreachable in zone b",
        "2 × DISK_FULL",
        "chain 777 is blocked",
    ];
    browser.wait_for(CAUSES, |texts| texts == causes);
    let effects = ["48 chains are degraded", "5 chains are degraded"];
    assert_eq!(browser.texts(EFFECTS), effects);
    browser.screenshot("problems");
    browser.eval("document.querySelector('.effects + ul button').click()");
    browser.wait_for_text("#alarms .pager", "1–3 of 48");
    browser.tab_to("similar-next");
    browser.press("Enter");
    browser.wait_for_text("#alarms", "chain 6 is degraded");

    browser.tab_to("filter");
    browser.call("Input.insertText", json!({ "text": "shard:42" }));
    browser.wait_for("#chains tbody .shard", |shards| shards == ["42"]);

    let background = "getComputedStyle(document.body).backgroundColor";
    let mut backgrounds = Vec::new();
    for scheme in ["light", "dark"] {
        let feature = json!({ "name": "prefers-color-scheme", "value": scheme });
        browser.call(
            "Emulation.setEmulatedMedia",
            json!({ "features": [feature] }),
        );
        backgrounds.push(browser.eval(background));
    }
    assert_ne!(backgrounds[0], backgrounds[1]);
    browser.screenshot("dark");
    browser.tab_to("theme");
    browser.press("Enter");
    assert_eq!(browser.eval(background), backgrounds[0]);
    assert_eq!(browser.errors, [""; 0]);
}
