//! Masters that a test starts beside those of the ready file, or on an emptied folder.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::{Cluster, Process, command_again, wait_until};

impl Cluster {
    /// Starts another master with an empty folder, that waits to be added. It has the port of master 1, on an
    /// address of its own.
    #[track_caller]
    pub(crate) fn join_master(&mut self, id: u64) {
        let first = self.master(1);
        let own = |addr: &str| addr.replace("127.0.0.1", &format!("127.0.0.{id}"));
        let mut new = Process {
            id,
            addr: own(&first.addr),
            http: own(&first.http),
            dir: first.dir.with_file_name(format!("master-{id}")),
            ..first.clone()
        };
        let changes = [
            ("--master-id", id.to_string()),
            ("--dir", new.dir.display().to_string()),
            ("--listen", new.addr.clone()),
            ("--http", new.http.clone()),
        ];
        for (flag, value) in changes {
            let at = new.cmd.iter().position(|word| word == flag);
            new.cmd[at.expect("a flag of every master") + 1] = value;
        }
        new.cmd.extend(["--advertise".to_owned(), new.addr.clone()]);
        self.ready.masters.push(new);
        self.restart_master_with(id, &["--join"]);
    }

    /// A killed master's command, with more words at its end.
    #[track_caller]
    pub(crate) fn master_command(&self, id: u64, words: &[&str]) -> Command {
        let mut command = command_again(self.master(id), &[]);
        command.args(words);
        command
    }

    /// Runs it. Returns at once.
    #[track_caller]
    pub(crate) fn restart_master_with(&mut self, id: u64, words: &[&str]) {
        let child = self.master_command(id, words).spawn();
        let child = child.expect("the master's command starts");
        let before = self.masters_restarted.insert(id, child);
        assert!(before.is_none(), "master {id} was started twice");
    }

    /// Runs a killed master's command again with other values for some of its flags, and more variables around it.
    /// Returns at once.
    #[track_caller]
    pub(crate) fn restart_master_among(
        &mut self,
        id: u64,
        changes: &[(&str, &str)],
        variables: &[(String, String)],
    ) {
        let mut command = command_again(self.master(id), changes);
        let child = command.envs(variables.iter().cloned()).spawn();
        let child = child.expect("the master's command starts");
        let before = self.masters_restarted.insert(id, child);
        assert!(before.is_none(), "master {id} was started twice");
    }

    /// Runs a killed master's command again, by the binary under test.
    #[track_caller]
    pub(crate) fn upgrade_master(&mut self, id: u64) {
        self.restart_master_as(Path::new(env!("CARGO_BIN_EXE_catena")), id);
    }

    /// The same by another program.
    #[track_caller]
    pub(crate) fn restart_master_as(&mut self, program: &Path, id: u64) {
        let at = self.ready.masters.iter().position(|master| master.id == id);
        self.ready.masters[at.expect("a master")].cmd[0] = program.display().to_string();
        self.restart_master(id);
    }

    /// Waits until a master that this test started has ended by itself, and gives its exit status.
    #[track_caller]
    pub(crate) fn wait_master_ended(&mut self, id: u64) -> Option<i32> {
        let mut child = self.masters_restarted.remove(&id).expect("it was started");
        let mut ended = None;
        wait_until(&format!("master {id} ends by itself"), || {
            ended = child.try_wait().expect("it can be waited for");
            ended.is_some()
        });
        ended.and_then(|status| status.code())
    }

    /// Removes everything that a killed master remembers.
    #[track_caller]
    pub(crate) fn empty_master(&self, id: u64) {
        std::fs::remove_dir_all(&self.master(id).dir).expect("the master's folder");
    }

    /// The ids of the masters, as `catena master list` has them.
    pub(crate) fn master_ids(&self) -> Vec<u64> {
        let listed = self.run(&["master", "list", "--output", "json"]).lines();
        listed.iter().filter_map(|m| m["id"].as_u64()).collect()
    }

    /// Waits until a leader is there and every master answers.
    #[track_caller]
    pub(crate) fn wait_control_plane(&self) {
        let mut last = Value::Null;
        let healthy = super::holds_in_time(|| {
            last = self.status().unwrap_or(Value::Null);
            last["control_plane"] == "healthy"
        });
        assert!(healthy, "{last:#}\n{}", self.evidence());
    }
}
