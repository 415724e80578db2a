//! Sends a change of the access table, and follows it until the nodes have stored it.

#![allow(clippy::disallowed_methods, reason = "runtime: polls the masters")]

use std::time::Duration;

use catena_client::admin::ClusterView;
use catena_client::{Cause, Error, Masters, change_account};
use catena_proto::access::{AccessChange, AccessVersion, AccountChange};
use catena_proto::wire::NodeAccessVersion;
use serde::Serialize;

use super::list_or_dash;
use super::token::NewToken;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, note};
use crate::cli::{Global, arguments, cluster};
use crate::commands::admin::progress::Spinner;

/// Interval between updates of the progress line.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The flags of every command that changes the access table.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct WaitFlags {
    /// Return once the masters have accepted the change, without waiting for the nodes
    #[arg(long)]
    no_wait: bool,
    /// Stop waiting for connected nodes after this time, and exit with status 6; the change
    /// continues
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = arguments::duration)]
    wait_timeout: Duration,
}

/// A change that a command is about to make.
pub(crate) struct Request<C = AccessChange> {
    /// The command, for errors, such as `user add alice`.
    pub(crate) what: String,
    pub(crate) change: C,
    pub(crate) wait: WaitFlags,
}

/// A kind of change of the access table.
pub(crate) trait TableChange: std::fmt::Display {
    async fn send(&self, masters: &Masters, timeout: Duration) -> Result<AccessVersion, Error>;

    /// Returns a line for the deny file, if a node without the change grants too much.
    fn deny_line(&self) -> Option<String>;
}

/// The JSON output of a change.
#[derive(Serialize)]
struct ChangeLine<'a> {
    change: String,
    /// `null` if the outcome is unknown.
    access_version: Option<AccessVersion>,
    /// The nodes that have not stored the change; `null` if that is unknown, as it is in a line with
    /// a `token`, which precedes the wait.
    nodes_behind: Option<&'a [u64]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<&'a str>,
}

/// The outcome of waiting for the nodes.
#[derive(Default)]
struct Spread {
    /// The nodes that have not stored the change; `None` if the leader never reported them.
    behind: Option<Vec<u64>>,
    is_timed_out: bool,
    /// True if the masters no longer accept the caller, whose own access the change has ended.
    is_caller_refused: bool,
}

impl<C: TableChange> Request<C> {
    /// Makes the change and prints the result.
    pub(crate) async fn run(self, global: &Global, output: &mut Output) -> Result<(), Failure> {
        self.run_with(None, global, output).await
    }

    /// Makes a change that may add `token`. The token is handed over unless the change has
    /// certainly failed.
    pub(super) async fn run_with(
        self,
        token: Option<&NewToken>,
        global: &Global,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let view = cluster::poll(global).await;
        let view = view.map_err(|failure| self.suggest_deny_file(failure))?;
        let masters = view.masters_client();
        token.map_or(Ok(()), NewToken::save)?;
        let version = match self.change.send(&masters, global.timeout).await {
            Ok(version) => version,
            Err(error) => {
                let mut failure = self.suggest_deny_file(Failure::write(&self.what, &error));
                if matches!(error.cause(), Cause::Refused(_) | Cause::NoSuch(_))
                    && error.security().is_none()
                {
                    // The SDK's help is about chains, and the masters' message names the fix.
                    failure.help.clear();
                }
                match token {
                    Some(token) if error.is_unknown() => {
                        if output.is_json() {
                            self.print_json(None, None, Some(token), output)?
                        } else {
                            token.print(output)?
                        }
                        failure.help = token.help_if_unknown();
                    }
                    Some(token) => token.discard(),
                    None => {}
                }
                return Err(failure);
            }
        };
        // Before the wait, which the operator may interrupt.
        let shown = token.filter(|token| token.secret_to_print().is_some());
        match shown {
            Some(_) if output.is_json() => self.print_json(Some(version), None, token, output)?,
            Some(token) => token.print(output)?,
            None => {}
        }
        let spread = if self.wait.no_wait {
            Spread::default()
        } else {
            self.wait_for_nodes(&view, version, global).await
        };
        let done = format!("done: {} (access table {version})", self.change);
        match token {
            _ if output.is_json() && shown.is_some() => {}
            _ if output.is_json() => {
                self.print_json(Some(version), spread.behind.as_deref(), token, output)?;
            }
            // Nothing but the token goes to stdout.
            Some(token) => note(&format!("{done}\n{}\n", token.whereabouts())),
            None => output.line(done.as_bytes()).and_then(|()| output.flush())?,
        }
        self.report(&spread)
    }

    /// Adds the way to revoke access without masters, if they are unavailable.
    fn suggest_deny_file(&self, mut failure: Failure) -> Failure {
        if let Some(line) = self.change.deny_line().filter(|_| failure.retryable) {
            failure.help = format!(
                "start a majority of the masters; to revoke the access without them, add the line \
                 `{line}` to the deny file of every process (deny.txt in its data directory)"
            );
        }
        failure
    }

    fn print_json(
        &self,
        access_version: Option<AccessVersion>,
        nodes_behind: Option<&[u64]>,
        token: Option<&NewToken>,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let line = ChangeLine {
            change: self.change.to_string(),
            access_version,
            nodes_behind,
            token_id: token.map(|token| token.digest().short()),
            token: token.and_then(NewToken::secret_to_print),
        };
        let printed = output.json(&line).and_then(|()| output.flush());
        match token.filter(|_| line.token.is_some()) {
            Some(token) => printed.map_err(|failure| token.lost(&failure)),
            None => printed,
        }
    }

    async fn wait_for_nodes(
        &self,
        view: &ClusterView,
        version: AccessVersion,
        global: &Global,
    ) -> Spread {
        let masters = view.masters_client();
        let lagging = async || {
            let nodes = masters.access_versions(global.timeout).await.ok()?.nodes;
            let lacks = |node: &NodeAccessVersion| node.version.map(Into::into) < Some(version);
            Some(nodes.into_iter().filter(lacks).collect::<Vec<_>>())
        };
        let ids =
            |nodes: &[NodeAccessVersion]| nodes.iter().map(|node| node.node_id).collect::<Vec<_>>();
        let spinner = Spinner::new();
        // The SDK gives a node time to reconnect, which is wasted on one that responds to nobody.
        let is_down = |node: &NodeAccessVersion| {
            let polled = view.nodes.get(&node.node_id);
            !node.connected && polled.is_some_and(|polled| polled.status.is_err())
        };
        let follow = async {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                let lagging = lagging().await;
                if lagging.as_ref().is_some_and(|all| all.iter().all(is_down)) {
                    return lagging;
                }
                let awaited = lagging.map(|lagging| nodes(&ids(&lagging)));
                let awaited = awaited.as_deref().unwrap_or("the masters");
                spinner.update(format!("waiting for {awaited}"));
            }
        };
        let waited = tokio::select! {
            waited = masters.wait_for_access(version, self.wait.wait_timeout) => waited,
            down = follow => {
                return Spread { behind: down.as_deref().map(ids), ..Spread::default() };
            }
        };
        let (lagging, is_timed_out) = match waited {
            Ok(behind) if behind.is_empty() => (Some(Vec::new()), false),
            Err(error) if error.security().is_some() => (None, false),
            _ => {
                let nodes = lagging().await;
                let is_awaited =
                    |nodes: &Vec<NodeAccessVersion>| nodes.iter().any(|node| node.connected);
                let is_timed_out = nodes.as_ref().is_none_or(is_awaited);
                (nodes, is_timed_out)
            }
        };
        Spread {
            behind: lagging.as_deref().map(ids),
            is_timed_out,
            is_caller_refused: lagging.is_none() && !is_timed_out,
        }
    }

    /// Names the nodes that lack the change. Fails if the wait for them timed out.
    fn report(&self, spread: &Spread) -> Result<(), Failure> {
        let mut help = "a node fetches it from the leader or a peer once its `tls` is \"dial\" or \
                        \"require\"; `catena security status` shows each node's table"
            .to_owned();
        if let Some(line) = self.change.deny_line() {
            help += &format!(
                "; to revoke the access at once, add the line `{line}` to the node's deny \
                 file (deny.txt in its data directory)"
            );
        }
        let behind = spread.behind.as_deref().filter(|ids| !ids.is_empty());
        if spread.is_timed_out {
            let (who, timeout) = (behind.map(nodes), self.wait.wait_timeout);
            let who = who.unwrap_or_else(|| "the nodes".to_owned());
            let why = format!("the change was made, but not confirmed by {who} within {timeout:?}");
            return Err(Failure::new(
                Exit::Unknown,
                "not_in_force",
                &self.what,
                why,
                help,
            ));
        }
        if spread.is_caller_refused {
            note(
                "warning: the change has ended your own access, so the nodes were not awaited\n\
                 help: another admin can check them with `catena security status`\n",
            );
        }
        if let Some(behind) = behind.map(nodes) {
            note(&format!(
                "warning: the change is not confirmed by {behind}: no connection to the leader\n\
                 help: {help}\n"
            ));
        }
        Ok(())
    }
}

impl TableChange for AccessChange {
    async fn send(&self, masters: &Masters, timeout: Duration) -> Result<AccessVersion, Error> {
        masters.change_access(self, timeout).await
    }

    fn deny_line(&self) -> Option<String> {
        match self {
            Self::RemoveUser(user) | Self::RemoveFromUser(user, _) => Some(format!("user/{user}")),
            Self::RemoveRole(_) | Self::Revoke(..) => Some("user/NAME".into()),
            Self::RevokeKey(key) => Some(format!("key/{key}")),
            _ => None,
        }
    }
}

impl TableChange for AccountChange {
    async fn send(&self, masters: &Masters, timeout: Duration) -> Result<AccessVersion, Error> {
        change_account(masters, self, timeout).await
    }

    fn deny_line(&self) -> Option<String> {
        match self {
            Self::SetPassword(user, _) => Some(format!("user/{user}")),
            Self::Etcd(..) | Self::Restore(_) => None,
        }
    }
}

fn nodes(ids: &[u64]) -> String {
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", list_or_dash(ids))
}
