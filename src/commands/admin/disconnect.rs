//! `catena disconnect`: closes a client's connection, or all connections of a user.

use catena_proto::access::{Identity, NameError};
use catena_proto::wire::disconnect_request::Target;
use serde_json::json;

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::{Global, cluster};

/// Arguments of `catena disconnect`.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
#[command(after_help = "\
Needs an admin, and no master. Requests in flight may still take effect. Most clients connect again,
so limit the user with `catena quota set`, or revoke its access.

Examples:
  catena disconnect 2/17
  catena disconnect --user alice")]
pub(crate) struct Args {
    /// A connection as `catena top` shows it
    #[arg(value_name = "NODE/NUMBER", value_parser = parse_connection)]
    connection: Option<(u64, u64)>,
    /// Close this user's connections on every node
    #[arg(long, value_name = "NAME", value_parser = parse_user)]
    user: Option<Identity>,
}

fn parse_connection(text: &str) -> Result<(u64, u64), &'static str> {
    let parts = text.split_once('/');
    let parsed = parts.and_then(|(node, number)| node.parse().ok().zip(number.parse().ok()));
    parsed.ok_or("expected a connection of `catena top`, such as 2/17; for a user, pass --user")
}

fn parse_user(text: &str) -> Result<Identity, NameError> {
    if text.contains('/') {
        text.parse()
    } else {
        text.parse().map(Identity::User)
    }
}

/// Runs `catena disconnect`.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let (node, target, what) = match (args.connection, args.user) {
        (Some((node, number)), _) => {
            let what = format!("disconnect {node}/{number}");
            (Some(node), Target::Connection(number), what)
        }
        (None, user) => {
            let user = user.map(|user| user.to_string()).unwrap_or_default();
            (
                None,
                Target::User(user.clone()),
                format!("disconnect {user}"),
            )
        }
    };
    let view = cluster::poll(global).await?;
    let results = view.disconnect(node, target, global.timeout).await;
    let closed: u64 = results.values().flatten().map(|it| it.closed).sum();
    if let Some((node, Err(error))) = results.iter().find(|(_, result)| result.is_err()) {
        let failure = Failure::write(format!("{what} at node {node}"), error);
        if closed == 0 {
            return Err(failure);
        }
        let why = format!("{}; other nodes have closed {closed}", failure.why);
        let help = "run the command again once the node responds";
        return Err(Failure::new(
            Exit::Unknown,
            failure.code,
            failure.what,
            why,
            help,
        ));
    }
    if closed == 0 {
        let (why, help) = match node {
            Some(_) if results.is_empty() => {
                ("there is no such node", "`catena status` lists the nodes")
            }
            Some(_) => (
                "no such connection is open",
                "`catena top` shows the busiest ones",
            ),
            None => (
                "no open connection has logged in as this user",
                "close an anonymous client's connection by its NODE/NUMBER from `catena top`",
            ),
        };
        return Err(Failure::new(Exit::NotFound, "not_found", what, why, help));
    }
    if output.is_json() {
        return output.json(&json!({ "closed": closed }));
    }
    let plural = if closed == 1 { "" } else { "s" };
    output.line(format!("closed {closed} connection{plural}").as_bytes())
}
