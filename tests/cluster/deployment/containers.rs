//! Runs the commands of `compose.yaml` as plain processes, with the user, directories and health
//! check of the `Dockerfile`. No container engine takes part, and the image is not built.

use std::process::Command;

use catena_testkit::{require, wait_until};
use serde_json::Value;

use super::compose::{exec_form, instructions, services};
use super::network::{Machine, Network, wait_healthy};
use crate::harness::{self};

/// A service of the compose file, with its files and network.
struct Container<'a> {
    service: &'a Value,
    machine: Machine,
}

fn strings(list: &Value) -> Option<Vec<String>> {
    serde_json::from_value(list.clone()).ok()
}

impl<'a> Container<'a> {
    fn create(network: &Network, name: &str, service: &'a Value) -> Self {
        let shared = service["network_mode"].as_str();
        let host = shared.and_then(|mode| mode.strip_prefix("service:"));
        let mut machine = network.machine(name, host.unwrap_or("other"));
        let runs = instructions("RUN");
        let directories = runs.iter().find(|run| run.starts_with("install "));
        machine
            .shell(directories.expect("the image's directories"))
            .ended(0);
        for volume in service["volumes"].as_array().expect("volumes") {
            let (source, target) = match volume.as_str() {
                Some(short) => short.split_once(':'),
                None => volume["source"].as_str().zip(volume["target"].as_str()),
            }
            .expect("a source and a target");
            let mut source = network.dir("volumes").join(source);
            // Docker fills a new volume from the image, including the owner.
            if !source.exists() {
                let mut copy = Command::new("cp");
                copy.arg("-a").arg(machine.path(target)).arg(&source);
                harness::finish(&mut copy, b"").ended(0);
            }
            source.extend(volume["volume"]["subpath"].as_str());
            let mode = if volume["read_only"] == true {
                "ro"
            } else {
                "rw"
            };
            machine.mounts.push((source, target.to_owned(), mode));
        }
        Self { service, machine }
    }

    /// Returns a command that runs `words` in the container.
    fn exec(&self, words: &[String]) -> Command {
        let user = instructions("USER").concat();
        let uid = user.split(':').next().and_then(|id| id.parse().ok());
        let uid = uid.filter(|uid| *uid != 0).expect("a user other than root");
        let mut command = self.machine.command(uid, &instructions("WORKDIR").concat());
        for (name, value) in self.service["environment"]
            .as_object()
            .into_iter()
            .flatten()
        {
            command.env(name, value.as_str().expect("a string"));
        }
        command.args(words);
        command
    }

    /// Returns the container's command, or its entry point with `arguments` unless they are empty.
    fn command(&self, arguments: &str) -> Command {
        let given = arguments.split(' ').map(str::to_owned).collect();
        let own = strings(&self.service["command"]).unwrap_or_else(|| exec_form("CMD"));
        let arguments = if arguments.is_empty() { own } else { given };
        self.exec(&[exec_form("ENTRYPOINT"), arguments].concat())
    }

    fn is_healthy(&self) -> bool {
        let check = match strings(&self.service["healthcheck"]["test"]) {
            Some(test) => test[1..].to_vec(),
            None => exec_form("HEALTHCHECK"),
        };
        harness::finish(&mut self.exec(&check), b"").status == 0
    }
}

#[test]
#[ignore = "slow"]
fn the_compose_file_runs_a_cluster_as_plain_processes() {
    if Command::new("curl").arg("--version").output().is_err() {
        return require::skip("curl", "the health check uses it");
    }
    let services = services();
    // A host only holds the network that its master and node share.
    let is_host = |name: &&String| services[*name].get("entrypoint").is_some();
    let hosts = services.keys().filter(is_host).map(String::as_str);
    let Some(network) = Network::new(&hosts.chain(["other"]).collect::<Vec<_>>()) else {
        return;
    };
    let create = |name: &str| Container::create(&network, name, &services[name]);
    harness::finish(&mut create("init").command(""), b"").ended(0);

    let names = services.keys().filter(|name| !is_host(name));
    let names = names.filter(|name| services[*name].get("profiles").is_none());
    let containers: Vec<Container<'_>> = names.map(|name| create(name)).collect();
    assert_eq!(containers.len(), 6);
    assert!(!containers.iter().any(Container::is_healthy));
    let start = |it: &Container<'_>| it.machine.start("serve", &mut it.command(""));
    let daemons: Vec<_> = containers.iter().map(start).collect();
    for container in &containers {
        wait_until("the health check passes", || container.is_healthy());
        let found = container.machine.shell("find /etc /srv /var -name ca.key");
        assert_eq!(found.ended(0).text(), "");
    }
    let cli = create("cli");
    let run = |line: &str| harness::finish(&mut cli.command(line), b"");
    wait_healthy(1, || run(""));
    run("put greeting hello --timeout 60s").ended(0);
    wait_until("the backup can be restored", || {
        let listed = run("backup list /var/backups/catena");
        listed.text().contains("restorable from")
    });
    // The root file system is read-only, so temporary files need a volume.
    let temporary = cli.service["environment"]["TMPDIR"]
        .as_str()
        .expect("a directory");
    assert!(
        cli.service["volumes"]
            .to_string()
            .contains(&format!(":{temporary}\""))
    );
    run("backup verify /var/backups/catena").ended(0);
    run("backup restore /var/backups/catena --to-file all.jsonl").ended(0);

    // The data is in the volumes, so new containers find it.
    drop(daemons);
    let renewed = |(at, old): (usize, &Container<'_>)| {
        start(&Container::create(
            &network,
            &format!("new-{at}"),
            old.service,
        ))
    };
    let _daemons: Vec<_> = containers.iter().enumerate().map(renewed).collect();
    wait_healthy(1, || run(""));
    assert_eq!(run("get greeting --timeout 60s").text().trim(), "hello");
}
