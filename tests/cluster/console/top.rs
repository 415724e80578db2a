//! The page that shows who causes the load.

use super::MARKUP;
use super::browser::Browser;
use crate::harness::Cluster;
use crate::harness::wire::Connection;

#[test]
#[ignore = "slow"]
fn the_page_shows_a_hot_key_as_text_and_a_dead_node_as_unknown() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1"]);
    let mut client = Connection::open_when_serving(cluster.resp_addr(1));
    client.run("CLIENT SETNAME worker");
    let key = format!("job:\u{202e}{MARKUP}");
    // Its commands end with the connection, when the test kills the node.
    std::thread::spawn(move || {
        loop {
            client.send(&["GET", &key]);
            client.send(&["BLPOP", "empty", "0.1"]);
            if client.try_read().and(client.try_read()).is_err() {
                return;
            }
        }
    });
    browser.open(&format!("http://{}/", cluster.node(2).http));
    browser.wait_for_text("header a", "Top");
    browser.eval("document.querySelector('header a').click()");
    browser.wait_for_text("#top .key", &format!(r"job:\u{{202e}}{MARKUP}"));
    browser.wait_for_text("#top", "worker");
    assert_eq!(browser.texts("main img"), [""; 0]);
    browser.screenshot("top");

    cluster.kill(1);
    browser.wait_for_text("#notices", "The load of node 1 is unknown");
    cluster.kill(2);
    browser.wait_for_text("#notices", "does not respond");
    assert_eq!(browser.texts("#top section"), [""; 0]);
    assert_eq!(browser.errors, [""; 0]);
}
