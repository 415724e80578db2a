//! `catena whoami`: shows the caller's identity and rights, as one process sees them.

#![allow(clippy::disallowed_methods, reason = "runtime: staggers requests")]

use std::time::Duration;

use catena_proto::access::Grant;
use catena_proto::wire::WhoAmIResponse;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::Serialize;

use super::list_or_dash;
use super::role::{self, GrantLine};
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// The time after which the other endpoints are asked too, in case the first one is dead.
const HEAD_START: Duration = Duration::from_millis(150);

/// Arguments of `catena whoami`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Asks the first endpoint that responds, and needs no master. Invalid credentials are an error even
where `auth` is not enforced, so they can be tested in advance.

Examples:
  catena whoami --ca-file ca.pem --token-file alice.token
  catena whoami --profile production --output json")]
pub(crate) struct Args {}

/// The JSON output of `catena whoami`.
#[derive(Debug, Serialize)]
struct WhoAmILine<'a> {
    /// `null` for an anonymous caller.
    identity: Option<&'a str>,
    roles: &'a [String],
    grants: Vec<GrantLine>,
    endpoint: &'a str,
    tls: bool,
    auth: &'a str,
}

/// Runs `catena whoami`.
pub(super) async fn run(_args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let (endpoints, connector) = (global.endpoints()?, global.connector()?);
    let connector = &connector;
    let requests = endpoints
        .iter()
        .enumerate()
        .map(|(at, endpoint)| async move {
            if at > 0 {
                tokio::time::sleep(HEAD_START).await;
            }
            (endpoint, connector.who_am_i(endpoint, global.timeout).await)
        });
    let mut responses: FuturesUnordered<_> = requests.collect();
    let mut failure = None;
    while let Some((endpoint, response)) = responses.next().await {
        match response {
            Ok(response) => return print(endpoint, &response, output),
            Err(error) if error.security().is_some() => {
                return Err(Failure::read("whoami", &error));
            }
            Err(error) => failure = Some(Failure::read("whoami", &error)),
        }
    }
    failure.map_or(Ok(()), Err)
}

fn print(endpoint: &str, response: &WhoAmIResponse, output: &mut Output) -> Result<(), Failure> {
    let grants = response.grants.iter().map(|grant| Grant {
        prefix: grant.prefix.clone(),
        read: grant.read,
        write: grant.write,
    });
    let grants: Vec<Grant> = grants.collect();
    let line = WhoAmILine {
        identity: Some(response.identity.as_str()).filter(|name| !name.is_empty()),
        roles: &response.roles,
        grants: grants.iter().map(GrantLine::from).collect(),
        endpoint,
        tls: response.tls,
        auth: &response.auth,
    };
    if output.is_json() {
        return output.json(&line);
    }
    let row = vec![
        line.identity.unwrap_or("anonymous").to_owned(),
        list_or_dash(line.roles),
        endpoint.to_owned(),
        if line.tls { "yes" } else { "no" }.to_owned(),
        line.auth.to_owned(),
    ];
    output.table(&["identity", "roles", "endpoint", "tls", "auth"], vec![row])?;
    if line.identity.is_some() {
        role::print_rights(line.roles.iter().map(String::as_str), &grants, output)?;
    }
    if line.auth != "enforce" {
        output
            .line(b"\nthis process does not enforce rights: anyone may read and write all keys")?;
    }
    Ok(())
}
