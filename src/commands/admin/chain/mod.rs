//! `catena chain`: looking at chains, and changing them by hand.

mod change;

use catena_client::admin::{LearnerSummary, MemberSummary};
use clap::Subcommand;

use super::cluster;
use super::status::{json, table};
use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;

/// What can be done with chains.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// One line a chain
    #[command(after_help = "Example:\n  catena chain list --output json")]
    List,
    /// One chain, member by member
    #[command(after_help = "Example:\n  catena chain show 1")]
    Show {
        /// The shard that the chain replicates
        shard: u64,
    },
    /// Take a node out of a chain; it stays out until it is added again
    #[command(after_help = "\
Refused (status 1) when no member that is in sync would be left. Writes go on; nothing is waited
out when the node lives.

Examples:
  catena chain remove-member 1 3 --dry-run
  catena chain remove-member 1 3")]
    RemoveMember(change::Args),
    /// Bring a node into a chain: it follows as a learner and becomes the tail once it has caught up
    #[command(after_help = "\
Examples:
  catena chain add-member 1 4 --dry-run
  catena chain add-member 1 4
  catena chain add-member 1 4 --no-wait && catena chain show 1")]
    AddMember(change::Args),
    /// Give a member's place to a node outside, which joins first
    #[command(after_help = "\
The chain is never shorter than before. The move is given up when the new node cannot come for 10 s.

Examples:
  catena chain move 1 3 4 --dry-run
  catena chain move 1 3 4               node 4 for node 3")]
    Move(change::MoveArgs),
    /// Put a chain's members into another order, head first
    #[command(after_help = "\
One member after the other leaves and comes back as tail, from its own log.

Example:
  catena chain reorder 1 2 3 1")]
    Reorder(change::ReorderArgs),
    /// Give up what only the other members had: the chain becomes this node alone (data loss)
    #[command(after_help = "\
The way out when every member that was in sync is gone for good, or when a replica is fenced. The
chain goes on with what this node has; writes that only the others had are lost. If no running node has
any data of the shard, it starts empty on this node. `catena why chain/SHARD` names the best node.
Asks first; a script has to pass --yes.

Examples:
  catena chain recover 1 2 --dry-run
  catena chain recover 1 2 --yes")]
    Recover(change::Args),
}

/// Runs one command.
pub(crate) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    match command {
        Command::List => list(global, output).await,
        Command::Show { shard } => show(shard, global, output).await,
        Command::RemoveMember(args) => args.run(change::Kind::Remove, global, output).await,
        Command::AddMember(args) => args.run(change::Kind::Add, global, output).await,
        Command::Recover(args) => args.run(change::Kind::Recover, global, output).await,
        Command::Move(args) => args.run(global, output).await,
        Command::Reorder(args) => args.run(global, output).await,
    }
}

async fn list(global: &Global, output: &mut Output) -> Result<(), Failure> {
    let chains = cluster::poll(global).await?.status().chains;
    if output.is_json() {
        return chains
            .iter()
            .try_for_each(|chain| output.json(&json::ChainLine::from(chain)));
    }
    table::print_chains(&chains, output)
}

async fn show(shard: u64, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let chains = cluster::poll(global).await?.status().chains;
    let Some(chain) = chains.iter().find(|chain| chain.shard == shard) else {
        return Err(no_such_chain(&format!("chain show {shard}")));
    };
    if output.is_json() {
        return output.json(&json::ChainLine::from(chain));
    }
    table::print_chains(std::slice::from_ref(chain), output)?;
    output.line(b"")?;
    let headers = [
        "node", "role", "in sync", "last", "durable", "commit", "applied", "reads", "why",
    ];
    let members = chain.members.iter().map(member_row);
    let learners = chain.learners.iter().map(learner_row);
    output.table(&headers, members.chain(learners).collect())
}

fn no_such_chain(what: &str) -> Failure {
    Failure::new(
        Exit::NotFound,
        "not_found",
        what,
        "no such chain",
        "`catena chain list` names those there are",
    )
}

fn member_row(member: &MemberSummary) -> Vec<String> {
    let mut row = vec![member.node.to_string(), member.role.to_string()];
    let yes = |yes: bool| if yes { "yes" } else { "no" }.to_owned();
    match &member.replica {
        None => row.extend(["?", "-", "-", "-", "-", "?", "it does not answer"].map(String::from)),
        Some(replica) => row.extend([
            yes(replica.in_sync),
            replica.last_seq.to_string(),
            replica.durable_seq.to_string(),
            replica.commit_seq.to_string(),
            replica.applied_seq.to_string(),
            yes(replica.serving_reads),
            replica.why.clone(),
        ]),
    }
    row
}

fn learner_row(learner: &LearnerSummary) -> Vec<String> {
    let done = learner.progress.map_or_else(String::new, |fraction| {
        format!("it has {:.0} % of the data", fraction * 100.0)
    });
    let mut row = vec![learner.node.to_string(), "learner".into()];
    row.extend(["no", "-", "-", "-", "-", "no"].map(String::from));
    row.push(done);
    row
}
