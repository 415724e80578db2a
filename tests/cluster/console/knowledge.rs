//! The console claims nothing that it cannot know, and keeps nothing that its user may not see.

use super::browser::Browser;
use super::{CAUSES, EFFECTS, log_in, printed_url};
use crate::harness::Cluster;

/// The current rates and latencies in the legends of the plots.
const CURRENT: &str = "#plots .legend strong";

#[test]
#[ignore = "slow"]
fn what_only_a_dead_process_knows_is_shown_as_unknown() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::start_with_masters(&["--nodes", "1"]);
    cluster.set_quota("jobs/ --bytes 1MiB");
    browser.open(&printed_url(&cluster));
    browser.wait_for_text("#quotas", "jobs/");
    browser.wait_for_text("#alarms", "No alarms");

    let follower = cluster.leader() % 3 + 1;
    cluster.kill_master(follower);
    browser.wait_for(CAUSES, |it| it == [format!("master {follower} is down")]);
    assert_eq!(
        browser.texts("#alarms code"),
        [""; 0],
        "`why` has no master"
    );
    browser.wait_for_text(".tile.unknown", "unknown for 1 of 4 processes");

    let others = (1..=3).filter(|id| *id != follower);
    others.for_each(|id| cluster.kill_master(id));
    browser.wait_for(CAUSES, |texts| texts == ["3 masters are down"]);
    let gaps = [
        "The masters' alarms are unknown",
        "The use of quotas is unknown",
    ];
    assert_eq!(browser.texts(EFFECTS), gaps);
    assert_eq!(browser.texts(".tile.ok h2"), ["Nodes ✓"]);
    browser.screenshot("unknown");
    let status = cluster.run(&["status"]).text();
    assert!(status.contains("QUOTA_FULL, are unknown"), "{status}");

    (1..=3).for_each(|id| cluster.restart_master(id));
    cluster.wait_control_plane();
    browser.open(&format!("http://{}/", cluster.master(1).http));
    browser.wait_for_text("#identity", "master 1");
    browser.wait_for_text("#link", "config version");
    browser.wait_for_text("#link", "in effect on 1 of 1");
    browser.wait_for_text("#plots .failed strong", "0");
    cluster.kill_all();
    browser.wait_for_text("#nodes", "no response");
    assert_eq!(browser.texts(CURRENT), ["–"; 7]);
    assert!(browser.texts("#link")[0].contains("in effect on 0 of 1"));
    assert_eq!(browser.texts("#nodes [data-label=Effective]"), ["–"]);
    assert_eq!(browser.texts(":is(#nodes .badge, #alarms *).ok"), [""; 0]);
    browser.screenshot("no-nodes");
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn a_revoked_login_clears_the_page_and_asks_for_another() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let cluster = Cluster::start(&["--secure", "--nodes", "1", "--masters", "1"]);
    let admin = |args: &[&str]| cluster.run_as_printed(false, args).ended(0);
    let expect_cleared = |browser: &mut Browser| {
        browser.wait_for_text("#notices", "Your login is no longer valid");
        assert_eq!(browser.texts("#identity, #freshness, main"), [""; 3]);
        assert_eq!(browser.texts("main *"), [""; 0]);
        assert_eq!(browser.eval("document.title"), "Catena");
    };
    log_in(&mut browser, &cluster);

    admin(&["user", "revoke", "viewer", "monitor"]);
    expect_cleared(&mut browser);
    browser.screenshot("revoked");
    admin(&["user", "grant", "viewer", "monitor"]);
    browser.tab_to("login");
    browser.press("Enter");
    browser.wait_for_text("#summary", "1 of 1 healthy");

    admin(&["user", "remove", "viewer"]);
    expect_cleared(&mut browser);
    assert_eq!(browser.errors, [""; 0]);
}
