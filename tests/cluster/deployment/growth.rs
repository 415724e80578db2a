//! Follows the steps of `catena init` and `catena add-host`, from one host to five replicas and back.

use catena_testkit::wait_until;
use serde_json::json;

use super::hosts::{commands, install, start};
use super::network::{Network, wait_healthy};

const NAMES: [&str; 6] = ["db1", "db2", "db3", "db4", "db5", "operator"];

#[test]
#[ignore = "slow"]
fn a_cluster_that_began_on_one_host_gets_three_copies_by_itself() {
    let Some(network) = Network::new(&NAMES) else {
        return;
    };
    let [hosts @ .., operator] = NAMES.map(|name| network.machine(name, name));
    let admin = |line: &str| operator.shell(&format!(". catena-cluster/admin.env\n{line}"));
    let deploy = |line: &str, hosts| {
        let printed = operator.shell(&format!("catena {line} --output json"));
        let printed = printed.ended(0).json();
        install(&printed, &operator, hosts);
        let daemons = start(hosts, commands(&printed, "start")[1]);
        for command in commands(&printed, "join") {
            wait_until(command, || admin(command).status == 0);
        }
        daemons
    };
    let wait_copies = |copies: u32| {
        wait_until(&format!("the chain has {copies} copies"), || {
            let listed = admin("catena chain list --output json");
            let chain = (listed.status == 0).then(|| listed.json());
            chain.is_some_and(|it| json!([it["copies"], it["min_copies"]]) == json!([copies, 2]))
        });
    };
    let first = deploy("init db1", &hosts[..1]);
    wait_until("a write succeeds", || {
        admin("catena put greeting hello").status == 0
    });

    let _more = deploy("add-host db2 db3 --masters 2", &hosts[1..3]);
    let steps = operator.shell("cat catena-cluster/added/*").ended(0).text();
    assert!(steps.contains("Add db2, db3 to the endpoints"), "{steps}");
    let add = "s/db1:7401/&,db2:7401,db3:7401/";
    admin(&format!("sed -i '{add}' catena-cluster/admin.env")).ended(0);
    wait_copies(3);
    wait_healthy(1, || admin("catena status"));
    let _last = deploy("add-host db4 db5", &hosts[3..]);
    wait_until("five nodes are enough", || {
        admin("catena chain replicas 5 --dry-run").status == 0
    });
    admin("catena chain replicas 5 && catena chain replicas 3 --yes").ended(0);

    drop(first);
    wait_copies(3);
    let read = admin("catena incr count --timeout 60s && catena get greeting").ended(0);
    assert!(read.text().split_whitespace().eq(["1", "hello"]));
}
