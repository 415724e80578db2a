//! `catena add-host`: adds hosts to the directory that `catena init` wrote.
//!
//! It changes no existing file, and deletes none. It adds these to the directory:
//!
//! ```text
//! hosts/HOST/, certs/          the new hosts' files, as `catena init` writes them
//! added/master-4.node-6.txt    the steps of one run, under the highest IDs that it assigned
//! replaced/HOST.N/             the former directory of a host that was replaced
//! ```

mod config;
mod existing;
mod plan;
mod steps;
mod write;

use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use self::existing::Existing;
use self::plan::Addition;
use super::HostLine;
use super::host_list::{self, HostList};
use super::steps::Step;
use crate::cli::arguments;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena add-host`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Writes a directory for each new host, and prints the next steps. Each node and master gets an ID
that the directory has never had, and the options in the file of the newest one, or of the one that
it replaces. No host is contacted, and no file is ever overwritten.

Examples:
  catena add-host db4 db5 db6 --zones a,b,c
  catena add-host db4 db5 --masters 2    # each with a node and a master
  catena add-host --masters m4,m5 --dir prod    # only masters
  catena add-host db4 --replace db3
  catena add-host db3 --replace db3 --output json    # a new machine at the old address")]
#[command(mut_arg(host_list::ID, |hosts| hosts.required_unless_present("masters")))]
pub(crate) struct Args {
    #[command(flatten)]
    hosts: HostList,
    /// Directory that `catena init` wrote
    #[arg(long, value_name = "DIR", default_value = "catena-cluster", value_parser = arguments::path())]
    dir: PathBuf,
    /// Number of the new hosts that also run a master, or a comma-separated list of the new
    /// masters' hosts [default: 0]
    #[arg(long, value_name = "N|LIST")]
    masters: Option<String>,
    /// Comma-separated failure domains, one for each HOST in order; required if the nodes have zones
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    zones: Vec<String>,
    /// Comma-separated lost hosts, one for each HOST in order, which takes over its roles and zone.
    /// Their directories move to replaced/
    #[arg(long, value_name = "LIST", conflicts_with = "masters")]
    replace: Option<String>,
    /// ID of the first new node, if nodes were added in another way [default: the next one]
    #[arg(long, value_name = "N")]
    first_node_id: Option<u64>,
    /// ID of the first new master, if masters were added in another way [default: the next one]
    #[arg(long, value_name = "N")]
    first_master_id: Option<u64>,
    /// Validity period of the certificates [default: that of the newest node's]
    #[arg(long, value_name = "DURATION", value_parser = arguments::duration)]
    valid_for: Option<Duration>,
}

/// The JSON output of `catena add-host`.
#[derive(Debug, Serialize)]
struct AddedLine<'a> {
    cluster_id: String,
    dir: String,
    secure: bool,
    hosts: Vec<HostLine<'a>>,
    warnings: &'a [String],
    steps: &'a [Step],
}

/// Runs `catena add-host`.
pub(crate) fn run(args: &Args, output: &mut Output) -> Result<(), Failure> {
    let existing = Existing::open(&args.dir)?;
    let addition = Addition::new(args, &existing)?;
    let steps = steps::of(&existing, &addition);
    let text = steps::describe(&existing, &addition, &steps);
    let mut warnings = addition.warnings(&existing);
    let files = config::files(&existing, &addition, args.valid_for, &text, &mut warnings)?;
    write::write(&existing.dir, &addition.replaced, &files)?;
    if !output.is_json() {
        return super::print(&text, &warnings, output);
    }
    output.json(&AddedLine {
        cluster_id: existing.cluster.to_string(),
        dir: existing.dir.display().to_string(),
        secure: addition.is_secure(),
        hosts: HostLine::list(&existing.dir, &addition.machines),
        warnings: &warnings,
        steps: &steps,
    })
}
