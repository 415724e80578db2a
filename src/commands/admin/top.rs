//! `catena top`: prints who causes the cluster's load.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the time between refreshes"
)]

use std::io::IsTerminal;
use std::time::Duration;

use catena_client::admin::top::{Connection, Entry, Key, LIMIT_MAX, Order, SlowRequest, Top};

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_bytes};
use crate::cli::{Global, cluster};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor to the top of a terminal, and clears the screen.
const CLEAR: &[u8] = b"\x1b[H\x1b[2J";

/// Arguments of `catena top`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Queries every node, and needs no master. In a terminal it refreshes until Ctrl-C.

Examples:
  catena top
  catena top --by bytes --limit 20 --once
  catena top --output json | jq '.connections[0]'")]
pub(crate) struct Args {
    /// Rank by requests or by bytes
    #[arg(long, value_enum, default_value_t = By::Requests)]
    by: By,
    /// Rows of each table, up to 100
    #[arg(long, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(LIMIT_MAX)))]
    limit: u32,
    /// Print once, also in a terminal
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum By {
    Requests,
    Bytes,
}

/// Runs `catena top`.
pub(crate) async fn run(args: &Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let mut top = Ok(read(args, global).await?);
    if args.once || output.is_json() || !std::io::stdout().is_terminal() {
        return print(&top?, output);
    }
    loop {
        output.bytes(CLEAR)?;
        match &top {
            Ok(top) => print(top, output)?,
            Err(Failure { why, .. }) => {
                output.line(format!("the load is unknown; retrying: {why}").as_bytes())?;
            }
        }
        output.flush()?;
        tokio::time::sleep(REFRESH_INTERVAL).await;
        top = read(args, global).await;
    }
}

async fn read(args: &Args, global: &Global) -> Result<Top, Failure> {
    let reports = cluster::poll(global).await?.top(global.timeout).await;
    if reports.values().all(Result::is_err) {
        let first = reports.into_values().find_map(Result::err);
        return Err(Failure::new(
            Exit::Unavailable,
            "unreachable",
            "no node reports its load",
            first.unwrap_or_else(|| "the cluster has no nodes".into()),
            "`catena status` shows the nodes and their releases",
        ));
    }
    let order = match args.by {
        By::Requests => Order::Requests,
        By::Bytes => Order::Bytes,
    };
    Ok(Top::of(&reports, order, args.limit as usize))
}

fn print(top: &Top, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.json(top);
    }
    let requests: Vec<f64> = top
        .nodes
        .iter()
        .filter_map(|it| it.requests_per_s)
        .collect();
    let bytes = top.nodes.iter().filter_map(|it| it.bytes_per_s).sum();
    let [rate, bytes] = rates(requests.iter().sum(), bytes);
    let (known, all) = (requests.len(), top.nodes.len());
    let headline = format!("{rate} requests/s   {bytes}/s   from {known} of {all} nodes");
    output.line(headline.as_bytes())?;
    for node in &top.nodes {
        if let Some(why) = &node.unknown {
            output.line(format!("the load of node {} is unknown: {why}", node.node).as_bytes())?;
        }
    }
    if top.has_hidden_keys {
        output.line(b"keys that you may not read are left out")?;
    }
    let key = |key: &Key| [api(key), key_text(key)];
    print_rates(["api", "key"], &top.keys, key, output)?;
    let prefix = |key: &Key| [api(key), key.text.clone()];
    print_rates(["api", "prefix"], &top.prefixes, prefix, output)?;
    print_rates(["user"], &top.users, |it| [user(it.user.as_ref())], output)?;
    let connection = |it: &Connection| {
        let (name, user) = (it.name.clone().unwrap_or_default(), user(it.user.as_ref()));
        [
            it.connection.clone(),
            it.api.clone(),
            it.address.clone(),
            user,
            name,
        ]
    };
    let headers = ["connection", "api", "address", "user", "name"];
    print_rates(headers, &top.connections, connection, output)?;
    if !top.slowest.is_empty() {
        let headers = ["slowest", "stages", "ended", "connection", "request"];
        output.line(b"")?;
        output.table(&headers, top.slowest.iter().map(slow_row).collect())?;
    }
    Ok(())
}

fn print_rates<T, const N: usize>(
    headers: [&str; N],
    entries: &[Entry<T>],
    cells: impl Fn(&T) -> [String; N],
    output: &mut Output,
) -> Result<(), Failure> {
    if entries.is_empty() {
        return Ok(());
    }
    let row = |entry: &Entry<T>| {
        let rates = rates(entry.requests_per_s, entry.bytes_per_s);
        rates.into_iter().chain(cells(&entry.what)).collect()
    };
    output.line(b"")?;
    let headers = [&["requests/s", "bytes/s"], &headers[..]].concat();
    output.table(&headers, entries.iter().map(row).collect())
}

fn rates(requests: f64, bytes: f64) -> [String; 2] {
    let decimals = usize::from(requests < 10.0);
    [format!("{requests:.decimals$}"), format_bytes(bytes as u64)]
}

fn api(key: &Key) -> String {
    match &key.space {
        Some(space) => format!("{}/{space}", key.api),
        None => key.api.clone(),
    }
}

fn key_text(key: &Key) -> String {
    format!("{}{}", key.text, if key.partial { "…" } else { "" })
}

fn user(user: Option<&String>) -> String {
    user.map_or("anonymous", String::as_str).to_owned()
}

fn slow_row(request: &SlowRequest) -> Vec<String> {
    let stages = request.stages.iter();
    let stages = stages.map(|it| (&it.stage, 100 * it.duration_us / request.duration_us.max(1)));
    let stages = stages.filter(|(_, percent)| *percent > 0);
    let stages = Vec::from_iter(stages.map(|(stage, percent)| format!("{stage} {percent}%")));
    let mut words = vec![request.operation.clone()];
    words.extend(request.keys.iter().map(key_text));
    vec![
        format!("{} ms", request.duration_us / 1000),
        stages.join(", "),
        request.ended.clone().unwrap_or_default(),
        request.from.connection.clone(),
        words.join(" "),
    ]
}
