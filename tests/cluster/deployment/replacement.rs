//! Follows the steps that `catena add-host` prints, to replace a host of a secured cluster.

use catena_testkit::wait_until;

use super::hosts::{commands, install, start};
use super::network::{Network, wait_healthy};

const NAMES: [&str; 4] = ["db1", "db2", "db3", "operator"];

#[test]
#[ignore = "slow"]
fn a_new_host_takes_the_address_of_a_dead_one_once_that_is_forgotten() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let Some(network) = Network::new(&NAMES) else {
        return;
    };
    let [hosts @ .., operator] = NAMES.map(|name| network.machine(name, name));
    let catena = |line: &str| operator.shell(&format!("catena {line} --output json"));
    let admin = |line: &str| operator.shell(&format!(". catena-cluster/admin.env\n{line}"));
    let init = catena("init db1 db2 db3").ended(0).json();
    install(&init, &operator, &hosts);
    let mut daemons = start(&hosts, commands(&init, "start")[1]);
    wait_healthy(1, || admin("catena status"));
    admin("catena put greeting hello --timeout 60s").ended(0);
    daemons.truncate(4);

    let added = catena("add-host db3 --replace db3").ended(0).json();
    let new_host = [network.machine("new", "db3")];
    install(&added, &operator, &new_host);
    // The host starts too early: node 3 still has its address.
    let new = start(&new_host, commands(&added, "start")[1]);
    let refusal = "db3:7401 is the address of node 3";
    wait_until("the node logs the refusal", || {
        new[1].log().contains(refusal)
    });
    wait_until("the refusal is an event", || {
        admin("catena events").text().contains(refusal)
    });
    let unknown = admin("catena node forget 4 --dry-run");
    assert!(unknown.stderr.contains("not registered"), "{unknown:?}");

    wait_until("node 3 has left its chain", || {
        admin("catena node forget 3 --dry-run").status == 0
    });
    for step in ["remove", "join"] {
        admin(&commands(&added, step).join("\n")).ended(0);
    }
    wait_healthy(1, || admin("catena status"));
    let read = admin("catena get greeting --timeout 60s").ended(0);
    assert_eq!(read.text().trim(), "hello");
}
