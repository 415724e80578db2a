//! The legibility of the console and its filter, at any width.

use serde_json::json;

use super::browser::Browser;
use super::{CAUSES, edit_states, printed_url};
use crate::harness::Cluster;

/// Puts long texts into the tiles, the nodes, the problems and the events, and degrades chain 1.
const LONG_TEXTS: &str = "
    (state) => {
        const long = 'a-long-name-'.repeat(12);
        state.backup.why = `cannot reach ${long}`;
        Object.assign(state.nodes[0], {
            addr: `${long}:7401`,
            health: 'slow',
            may_stop: { verdict: 'no', why: 'shard 1 would lose its last copy' },
        });
        state.alarms = [{ name: 'QUOTA_FULL', detail: 'x\\u202e  y', subject: null, since: null }];
        state.events = [{ no: 1, at_ms: 0, actor: long, action: 'split', subject: '', cause: long }];
        state.quotas = [{
            kind: 'prefix', name: long, measure: 'bytes', used: 1, limit: 2, state: 'ok',
            evict: 'lru', evicted_keys: 0,
        }];
        Object.assign(state.chains[0], {
            state: 'degraded',
            why: 'under-replicated: 2 of 3 members; node 9 is catching up as a learner',
        });
    }";

/// Lists the elements whose text is cut, sticks out of the page, or is only in a tooltip. A cell of
/// the overview is only a shortcut to its chain.
const UNREADABLE: &str = "
    [...document.querySelectorAll('body :not(svg *, .cell)')]
        .filter((it) => it.title
            || it.getBoundingClientRect().right > document.documentElement.clientWidth
            || (getComputedStyle(it).overflowX !== 'visible' && it.scrollWidth > it.clientWidth))
        .map((it) => `${it.tagName}.${it.className}`)";

/// Sets the width of the page in pixels.
fn resize(browser: &mut Browser, width: u32) {
    let metrics = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
    browser.call("Emulation.setDeviceMetricsOverride", metrics);
}

/// Returns the top edge of each element that matches, in pixels.
fn tops(browser: &mut Browser, selector: &str) -> Vec<f64> {
    let tops = browser.eval(&format!(
        "[...document.querySelectorAll({selector:?})].map(it => it.getBoundingClientRect().top)"
    ));
    serde_json::from_value(tops).expect("numbers")
}

/// Opens the console of a cluster with these boundaries, and with [`LONG_TEXTS`].
fn open(browser: &mut Browser, nodes: &str, boundaries: &[&str]) -> Cluster {
    let cluster = Cluster::start(&["--nodes", nodes, "--split-keys", &boundaries.join(",")]);
    browser.open(&printed_url(&cluster));
    browser.wait_for_text("#summary", "healthy");
    edit_states(browser, LONG_TEXTS);
    let healthy = boundaries.len();
    browser.wait_for_text("#summary", &format!("{healthy} of {} healthy", healthy + 1));
    browser.wait_for_text("#alarms", "QUOTA_FULL");
    cluster
}

#[test]
fn text_is_whole_and_in_order_and_the_page_fits_every_width() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let long = "tenant/acme-corporation/orders/".repeat(5);
    let boundaries = ["a  b", "b\u{202e}12\u{a0}", &long, "א/1"];
    let _cluster = open(&mut browser, "3", &boundaries);

    let starts = "[...document.querySelectorAll('.range > :first-child')].map(it => it.innerText)";
    let escaped = r"b\u{202e}12\u{a0}";
    let shown = json!(["a  b", "a  b", escaped, long, "א/1"]);
    assert_eq!(browser.eval(starts), shown);
    let detail = browser.eval("document.querySelector('#alarms bdi').innerText");
    assert_eq!(detail, r"x\u{202e}  y");
    let is_in_order = "{
        const text = document.querySelector('[data-shard=\"5\"] .range > *').firstChild;
        const left = (at) => {
            const range = new Range();
            range.setStart(text, at);
            range.setEnd(text, at + 1);
            return range.getBoundingClientRect().left;
        };
        left(0) < left(2)
    }";
    assert_eq!(browser.eval(is_in_order), true, "right-to-left letters");
    browser.wait_for_text("#nodes .stop", "would lose its last copy");
    browser.wait_for_text(CAUSES, "node 1 is slow");

    for width in [375, 768, 1024, 1280, 1680] {
        resize(&mut browser, width);
        browser.screenshot(&format!("width-{width}"));
        assert_eq!(browser.eval(UNREADABLE), json!([]), "{width} px");
        let members = tops(&mut browser, "[data-shard='4'] .member");
        assert_eq!(members, [members[0]; 3], "a chain wraps at {width} px");
        let heading = tops(&mut browser, "[data-shard='4'] :is(.shard, .badge)");
        assert!((heading[0] - heading[1]).abs() < 20.0, "{width} px");
        let [problems, chains] = ["#alarms", "#chains"].map(|it| tops(&mut browser, it)[0]);
        assert!(problems < chains, "the problems come first at {width} px");
    }
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn the_filter_finds_what_the_page_prints() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let long = format!("{}-x", "k".repeat(200));
    let _cluster = open(&mut browser, "1", &["a", "b  c\u{200f}", &long]);
    for (query, shards) in [
        ("a", "1 2"),
        (&long, "3 4"),
        ("b  c\u{200f}", "2 3"),
        (r"c\u{200f}", "2 3"),
        ("[−∞, a)", "1"),
        ("3", "3"),
        ("chain/2", "2"),
        ("Shard 2", "2"),
        ("shard:2", "2"),
        ("chain 2, 4", "2 4"),
        ("node 1", "1 2 3 4"),
        ("node/1 healthy", "2 3 4"),
        ("node 2", ""),
        ("node 9", "1"),
        ("under-replicated: 2 of 3 members", "1"),
    ] {
        browser.eval("document.getElementById('filter').select()");
        browser.eval("document.getElementById('filter').focus()");
        browser.call("Input.insertText", json!({ "text": query }));
        let shown = browser.texts("#chains tbody .shard").join(" ");
        assert_eq!(shown, shards, "{query}");
    }
    assert_eq!(browser.errors, [""; 0]);
}
