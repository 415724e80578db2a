//! `catena cert`: creates, describes and revokes certificates.

mod authority;
mod issue;
mod revoke;
mod show;

use std::path::PathBuf;

use catena_proto::access::{Identity, Name};
use catena_proto::ids::{MasterId, NodeId};

use self::revoke::Action;
use crate::cli::exit::Failure;
use crate::cli::output::Output;
use crate::cli::runtime::run_single_threaded;
use crate::cli::{Global, arguments};

/// The text below `catena cert --help`.
pub(crate) const EXAMPLES: &str = "\
Only `revoke` and `unrevoke` need a cluster. Keep ca.key off the cluster's machines.

Examples:
  catena cert ca                            # certs/ca.pem and certs/ca.key
  catena cert master 1 --host 10.0.0.1
  catena cert node 1 --host n1.example.com
  catena cert admin alice
  catena cert show certs/*.pem";

/// Subcommands of `catena cert`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create or rotate the cluster's certificate authority (CA)
    Ca(authority::Args),
    /// Issue the certificate of a node
    #[command(after_help = "\
For a cluster from `catena init`, `catena add-host` also writes a new host's config files.

Examples:
  catena cert node 1 --host n1.example.com,10.0.1.1
  catena cert node 1 2 3    # three nodes on this machine
  catena cert node 1 --force    # renew, for the same hosts; the node reloads the files")]
    Node(ProcessArgs),
    /// Issue the certificate of a master
    #[command(after_help = "\
Examples:
  catena cert master 1 --host m1.example.com,10.0.0.1
  catena cert master 1 --force --valid-for 90d    # renew, for the same hosts")]
    Master(ProcessArgs),
    /// Issue the certificate of an admin, who has all rights and needs no user entry
    #[command(after_help = "Examples:\n  catena cert admin alice --valid-for 30d")]
    Admin(ClientArgs),
    /// Issue the certificate of a user, whose rights come from `catena user`
    #[command(after_help = "Examples:\n  catena cert user billing")]
    User(ClientArgs),
    /// Describe the certificates in PEM files, without verifying them
    #[command(after_help = "\
Examples:
  catena cert show certs/*.pem
  catena cert show /etc/catena/node.pem --output json")]
    Show {
        /// PEM files
        #[arg(required = true, value_name = "FILE", value_parser = arguments::path())]
        files: Vec<PathBuf>,
    },
    /// Make the cluster refuse a certificate, and end the streams that use it
    #[command(after_help = "\
Revokes every certificate with the same key. A renewed certificate has a new key, and the one that
it replaced is in NAME-old-N.pem.

Examples:
  catena cert revoke certs/admin-alice.pem
  catena cert revoke certs/node-1-old-1.pem    # after a renewal and a restart of the node
  catena cert revoke --key \"$DIGEST\"    # as `catena cert show` prints it")]
    Revoke {
        #[command(flatten)]
        args: revoke::Args,
        /// Revoke the key even if a running process or this command uses it
        #[arg(long)]
        force: bool,
    },
    /// Make the cluster accept a revoked certificate again
    #[command(after_help = "Examples:\n  catena cert unrevoke certs/admin-alice.pem")]
    Unrevoke(revoke::Args),
}

/// Arguments of `catena cert node` and `master`.
#[derive(Debug, clap::Args)]
pub(crate) struct ProcessArgs {
    /// IDs, from 1; each gets a certificate of its own
    #[arg(required = true, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    ids: Vec<u64>,
    /// DNS names and IP addresses at which clients reach the process, including its advertised
    /// host; repeat it or separate them with commas [default: those of the replaced certificate, or
    /// localhost,127.0.0.1,::1]
    #[arg(long, value_name = "HOST", value_parser = issue::hosts)]
    host: Vec<issue::Hosts>,
    #[command(flatten)]
    flags: issue::Flags,
}

/// Arguments of `catena cert admin` and `user`.
#[derive(Debug, clap::Args)]
pub(crate) struct ClientArgs {
    /// Name, of up to 64 letters, digits and the characters . _ - @
    name: Name,
    #[command(flatten)]
    flags: issue::Flags,
}

/// The flag that names the certificate directory.
#[derive(Debug, clap::Args)]
struct DirFlag {
    /// Directory of the CA and its certificates
    #[arg(long, value_name = "DIR", default_value = "certs", value_parser = arguments::path())]
    dir: PathBuf,
}

/// Runs a `catena cert` command.
pub(crate) fn run(command: Command, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let for_processes = |args: ProcessArgs, identity: fn(u64) -> Identity, output| {
        let identities = args.ids.into_iter().map(identity).collect();
        issue::run(identities, &args.host, &args.flags, output)
    };
    let for_client = |args: ClientArgs, identity: fn(Name) -> Identity, output| {
        issue::run([identity(args.name)].into(), &[], &args.flags, output)
    };
    match command {
        Command::Ca(args) => authority::run(&args, output),
        Command::Node(args) => for_processes(args, |id| Identity::Node(NodeId::new(id)), output),
        Command::Master(args) => {
            for_processes(args, |id| Identity::Master(MasterId::new(id)), output)
        }
        Command::Admin(args) => for_client(args, Identity::Admin, output),
        Command::User(args) => for_client(args, Identity::User, output),
        Command::Show { files } => show::run(&files, global.output, output),
        Command::Revoke { args, force } => {
            run_single_threaded(revoke::run(args, Action::Revoke { force }, global, output))
        }
        Command::Unrevoke(args) => {
            run_single_threaded(revoke::run(args, Action::Unrevoke, global, output))
        }
    }
}
