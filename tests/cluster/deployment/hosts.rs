//! Follows the steps that `catena init` prints, on three hosts and with unchanged files.

use std::process::Command;

use catena_testkit::{require, wait_until};
use serde_json::Value;

use super::network::{Machine, Network, USER_ID, wait_healthy};
use crate::harness::daemon::Daemon;
use crate::harness::{self};

const UNIT: &str = include_str!("../../../packaging/systemd/catena.service.in");
/// The hosts as `catena init` gets them: a name, an IPv4 address and an IPv6 address.
const HOSTS: [&str; 3] = ["db1.test", "10.77.0.2", "fd77::3"];
const NAMES: [&str; 4] = ["db1.test", "db2.test", "db3.test", "operator"];

/// Returns the commands of the step `name`.
pub(super) fn commands<'a>(init: &'a Value, name: &str) -> Vec<&'a str> {
    let steps = init["steps"].as_array().expect("a list").iter();
    let commands = steps.filter(|step| step["name"] == name);
    let commands = commands.flat_map(|step| step["commands"].as_array().expect("a list"));
    commands.filter_map(Value::as_str).collect()
}

/// Installs the package and the files on `hosts`, which are those of the output `printed`.
pub(super) fn install(printed: &Value, operator: &Machine, hosts: &[Machine]) {
    let install = commands(printed, "start")[0];
    for (host, scp) in hosts.iter().zip(commands(printed, "copy")) {
        // The directories that the package creates.
        let package = "install -d -m 750 -g catena /etc/catena; install -d /var/lib; \
                       install -d -m 700 -o catena /var/lib/catena";
        host.shell(package).ended(0);
        let source = scp.split(' ').nth(2).expect("scp -r SOURCE TARGET");
        let mut copy = Command::new("cp");
        copy.arg("-r").arg(operator.path("/srv").join(source));
        harness::finish(copy.arg(host.path("/srv/catena-config")), b"").ended(0);
        host.shell(&install.replace("sudo ", "")).ended(0);
    }
}

/// Does what `systemctl enable --now UNIT...` does on each host.
pub(super) fn start(hosts: &[Machine], systemctl: &str) -> Vec<Daemon> {
    let mut daemons = Vec::new();
    for host in hosts {
        for role in systemctl
            .split(' ')
            .filter_map(|word| word.strip_prefix("catena-"))
        {
            let line = UNIT
                .lines()
                .find_map(|line| line.strip_prefix("ExecStart=/usr/bin/"));
            let line = line.expect("the unit's command").replace("@ROLE@", role);
            daemons.push(host.start(role, host.command(USER_ID, "/").args(line.split(' '))));
        }
    }
    daemons
}

#[test]
#[ignore = "slow"]
fn the_printed_steps_lead_to_a_secured_cluster_that_survives_a_restart() {
    let Some(network) = Network::new(&NAMES) else {
        return;
    };
    let [hosts @ .., operator] = NAMES.map(|name| network.machine(name, name));
    let line = format!(
        "catena init {} --split-keys m --resp-port 6379 --output json",
        HOSTS.join(" ")
    );
    let init = operator.shell(&line).ended(0).json();

    let systemctl = commands(&init, "start")[1];
    install(&init, &operator, &hosts);
    let daemons = start(&hosts, systemctl);

    let check = commands(&init, "check");
    let admin = |script: &str| operator.shell(&format!("{}\n{script}", check[0]));
    wait_healthy(2, || admin("catena status"));
    wait_until("the check succeeds", || {
        admin(&check.join("\n")).status == 0
    });
    let scaling = admin("catena scaling status --output json").ended(0).json();
    assert_eq!(scaling["enabled"], true);
    admin("catena put zebra striped --timeout 60s").ended(0);
    admin("unset CATENA_CERT_FILE CATENA_KEY_FILE; catena get greeting").ended(7);
    let plaintext = admin("unset CATENA_CA_FILE CATENA_CERT_FILE CATENA_KEY_FILE; catena status");
    assert!(plaintext.stderr.contains("TLS required"), "{plaintext:?}");
    for daemon in &daemons {
        let log = daemon.log();
        assert!(
            !log.contains("private key") && !log.contains("not on loopback"),
            "{log}"
        );
    }

    admin(&(commands(&init, "monitor").concat() + " --timeout 60s")).ended(0);
    scrape(&operator);
    if let Some(path) = harness::tools::export_redis_path() {
        let steps = commands(&init, "redis").join(" &&\n");
        let counted = admin(&format!("{path}\n{steps}")).ended(0);
        assert_eq!(counted.text().lines().last(), Some("1"), "{counted:?}");
    }

    drop(daemons);
    let _daemons = start(&hosts, systemctl);
    wait_healthy(2, || admin("catena status"));
    let read = admin("catena get greeting --timeout 60s; catena get zebra --timeout 60s");
    assert!(
        read.ended(0)
            .text()
            .split_whitespace()
            .eq(["hello", "striped"])
    );
}

/// Fetches the metrics of every target in the scrape config, with the files that it names.
fn scrape(operator: &Machine) {
    if operator.shell("command -v curl").status != 0 {
        return require::skip("curl", "it is not installed");
    }
    let dir = "/srv/catena-cluster/prometheus";
    let config = std::fs::read_to_string(operator.path(dir).join("catena-scrape.yml"));
    let config = config.expect("the scrape config");
    let value = |key: &str| {
        let mut words = config.split_whitespace().skip_while(|word| *word != key);
        words.nth(1).expect("the key is set")
    };
    let targets: Vec<&str> = config.split('"').skip(1).step_by(2).collect();
    assert_eq!(targets.len(), 6, "{config}");
    for target in targets {
        let curl = format!(
            "cd {dir}; curl -sSfg --cacert {} -H \"Authorization: Bearer $(cat {})\" {}://{target}/metrics",
            value("ca_file:"),
            value("credentials_file:"),
            value("scheme:")
        );
        wait_until(&curl, || operator.shell(&curl).text().contains("\ncatena_"));
    }
}
