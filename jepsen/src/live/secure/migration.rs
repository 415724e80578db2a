//! Takes a plaintext cluster to required TLS and enforced authorization by rolling restarts.

#![allow(clippy::disallowed_methods, reason = "runtime: waits for a heartbeat")]

use std::time::Duration;

use catena_security::{AuthMode, TlsMode};

use super::{Journal, Secured, ensure, eventually, text};
use crate::live::nemesis::SHUTDOWN_TIMEOUT;
use crate::live::probe;
use crate::live::testbed::{Launch, Member};

/// The name of a step in the summary.
pub(super) const MIGRATION_STEP: &str = "migration-step";
/// Pause after the restart of a master, which exceeds the leader's heartbeat interval. A node that
/// stops before its first heartbeat does not hand over its chains, and rejoins after a backoff.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(1500);

/// A step of the migration, which is complete on every process before the next begins.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Restart(TlsMode, AuthMode),
    MoveClients,
}

/// The steps, in order.
pub(super) const STEPS: [Step; 6] = [
    Step::Restart(TlsMode::Accept, AuthMode::Off),
    Step::Restart(TlsMode::Dial, AuthMode::Off),
    Step::MoveClients,
    Step::Restart(TlsMode::Require, AuthMode::Off),
    Step::Restart(TlsMode::Require, AuthMode::Audit),
    Step::Restart(TlsMode::Require, AuthMode::Enforce),
];

impl Secured<'_> {
    /// Takes all steps, up to the first that fails.
    pub(super) async fn migrate(&self, replicas: usize, journal: &Journal<'_>) {
        let members = self.testbed.members();
        let plaintext = members.filter_map(|member| Some((member, self.testbed.launch(member)?)));
        let plaintext: Vec<(Member, Launch)> = plaintext.collect();
        for step in STEPS {
            let text = match step {
                Step::Restart(tls, auth) => format!("all restart with tls = {tls}, auth = {auth}"),
                Step::MoveClients => "users are created, and the clients move to TLS".to_owned(),
            };
            let operation = async {
                match step {
                    Step::Restart(tls, auth) => {
                        self.restart_each(&plaintext, tls, auth, replicas).await
                    }
                    Step::MoveClients => self.move_clients().await,
                }
            };
            if !journal.record(MIGRATION_STEP, &text, operation).await {
                return;
            }
        }
    }

    /// Restarts one process at a time, and waits for the cluster to be healthy after each.
    async fn restart_each(
        &self,
        plaintext: &[(Member, Launch)],
        tls: TlsMode,
        auth: AuthMode,
        replicas: usize,
    ) -> Result<(), String> {
        for (member, launch) in plaintext {
            let (member, mut launch) = (*member, launch.clone());
            if auth == AuthMode::Enforce {
                let denied = eventually(|| self.status(member)).await?.denied;
                ensure(denied == 0, || {
                    format!("the audit on {member} would have refused {denied} calls")
                })?;
            }
            let exit = self.testbed.terminate(member, SHUTDOWN_TIMEOUT).await;
            launch.cmd.extend(self.flags(member, tls, auth));
            self.testbed.start(member, launch).await.map_err(text)?;
            ensure(exit.is_some_and(|status| status.success()), || {
                format!("{member} did not shut down cleanly within {SHUTDOWN_TIMEOUT:?}: {exit:?}")
            })?;
            let status = eventually(|| self.status(member)).await?;
            let modes = (status.tls, status.auth);
            ensure(modes == (tls.to_string(), auth.to_string()), || {
                format!("{member} runs in the modes {modes:?}")
            })?;
            eventually(|| self.check_healthy(replicas)).await?;
            if matches!(member, Member::Master(_)) {
                tokio::time::sleep(HEARTBEAT_WAIT).await;
            }
        }
        Ok(())
    }

    /// Fails unless every chain is complete and serves, and every master follows a leader.
    pub(super) async fn check_healthy(&self, replicas: usize) -> Result<(), String> {
        let members = self.testbed.members();
        let members: Vec<_> = members.map(|member| (member, self.addr(member))).collect();
        let status = probe::poll(&members, &self.testbed.connector()).await;
        status
            .first_problem(&members, replicas)
            .map_or(Ok(()), Err)?;
        status.masters.iter().try_for_each(|(master, status)| {
            ensure(status.leader_id != 0, || format!("{master} has no leader"))
        })
    }

    /// Moves all clients to TLS, and waits until no plaintext connection is left.
    async fn move_clients(&self) -> Result<(), String> {
        self.update_operator()?;
        self.add_users().await?;
        for member in self.testbed.members() {
            let has_none = || async {
                let left = self.status(member).await?.plaintext_connections;
                ensure(left == 0, || {
                    format!("{member} has {left} plaintext connections")
                })
            };
            eventually(has_none).await?;
        }
        Ok(())
    }
}
