//! Commands that inspect and change the cluster.
//!
//! These modules hold only arguments and printing. The logic is in `catena_client::admin`.

pub(super) mod access;
mod backup;
mod chain;
mod config;
mod controller;
mod disconnect;
mod events;
mod master;
mod may_stop;
mod node;
mod progress;
mod quota;
mod resize;
mod rollout;
mod scaling;
mod settings;
mod standby;
mod status;
mod timestamp;
mod top;
pub(super) mod version_floor;
mod why;

use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::Output;
use crate::cli::runtime::{run_multi_threaded, run_single_threaded as block_on};

/// The admin commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show the health of the cluster; works while parts of it are down
    Status(status::Args),
    /// Show the busiest keys, users and connections, and the slowest requests
    Top(top::Args),
    /// Close a client's connection, or all connections of a user
    Disconnect(disconnect::Args),
    /// Inspect, split and merge chains, and change their members
    #[command(
        subcommand,
        after_help = "Examples:\n  catena chain list\n  catena chain add-member 1 4"
    )]
    Chain(chain::Command),
    /// Inspect, drain, compact and forget nodes
    #[command(
        subcommand,
        after_help = "Examples:\n  catena node list\n  catena node drain 3"
    )]
    Node(node::Command),
    /// Inspect, add and remove masters
    #[command(
        subcommand,
        after_help = "Examples:\n  catena master list\n  catena master transfer"
    )]
    Master(master::Command),
    /// Ask whether a node or master may stop now, or wait until it may
    MayStop(may_stop::Args),
    /// Retire the nodes and masters above an ID, before an orchestrator stops them
    Resize(resize::Args),
    /// List, verify and restore backups
    #[command(subcommand, after_help = backup::HELP)]
    Backup(backup::Command),
    /// Keep a standby cluster in another region, and switch to it
    #[command(subcommand, after_help = standby::HELP)]
    Standby(standby::Command),
    /// Inspect the propagation of the cluster config to the nodes
    #[command(subcommand, after_help = "Examples:\n  catena config versions")]
    Config(config::Command),
    /// Show the control plane's event log
    Events(events::Args),
    /// Explain what blocks a chain, a node or a drain, and how to fix it
    Why(why::Args),
    /// Pause and resume automatic failover, repair, rebalancing, splitting and merging
    #[command(
        subcommand,
        after_help = "Examples:\n  catena controller pause placement\n  catena controller resume"
    )]
    Controller(controller::Command),
    /// Automatically split large or hot shards, and merge small and idle ones
    #[command(
        subcommand,
        after_help = "Examples:\n  catena scaling status\n  catena scaling enable"
    )]
    Scaling(scaling::Command),
    /// Limit the size of key prefixes and the rates of users
    #[command(
        subcommand,
        after_help = "Examples:\n  catena quota set logs/ --bytes 10GiB\n  catena quota list"
    )]
    Quota(quota::Command),
    /// Show and change cluster settings
    #[command(
        subcommand,
        after_help = "Examples:\n  catena settings get\n  catena settings set lease_ms=800"
    )]
    Settings(settings::Command),
    /// Roll out setting changes in waves
    #[command(
        subcommand,
        after_help = "Examples:\n  catena rollout start lease_ms=800\n  catena rollout status"
    )]
    Rollout(rollout::Command),
    #[command(flatten)]
    Access(access::Command),
}

/// Runs an admin command.
pub(crate) fn run(command: Command, global: &Global, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Status(args) => block_on(status::run(args, global, output)),
        Command::Top(args) => block_on(top::run(&args, global, output)),
        Command::Disconnect(args) => block_on(disconnect::run(args, global, output)),
        Command::Chain(command) => block_on(chain::run(command, global, output)),
        Command::Node(command) => block_on(node::run(command, global, output)),
        Command::Master(command) => block_on(master::run(command, global, output)),
        Command::MayStop(args) => block_on(may_stop::run(&args, global, output)),
        Command::Resize(args) => block_on(resize::run(&args, global, output)),
        // Downloads must go on while the command checks, sorts or writes what it has.
        Command::Backup(command) => run_multi_threaded(backup::run(command, global, output)),
        Command::Standby(command) => run_multi_threaded(standby::run(command, global, output)),
        Command::Config(command) => block_on(config::run(command, global, output)),
        Command::Events(args) => block_on(events::run(args, global, output)),
        Command::Why(args) => block_on(why::run(args, global, output)),
        Command::Controller(command) => block_on(controller::run(command, global, output)),
        Command::Scaling(command) => block_on(scaling::run(command, global, output)),
        Command::Quota(command) => block_on(quota::run(command, global, output)),
        Command::Settings(command) => block_on(settings::run(command, global, output)),
        Command::Rollout(command) => block_on(rollout::run(command, global, output)),
        Command::Access(command) => block_on(access::run(command, global, output)),
    }
}
