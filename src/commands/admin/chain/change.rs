//! One change of one chain: what would happen, whether the operator means it, and that it is done.

use catena_proto::wire;
use serde::Serialize;

use super::no_chain;
use super::wait::{Goal, until};
use crate::cli::Global;
use crate::cli::change_flags::How;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::commands::admin::sizes::Sizes;
use crate::commands::admin::status::{Seen, gather, picture};

/// What every change of a chain understands.
#[derive(Clone, Debug, clap::Args)]
struct ChainHow {
    #[command(flatten)]
    how: How,
    /// Only if the chain is in this epoch [default: whichever it is in]
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    expect_epoch: u64,
}

/// Arguments of the changes that are about one node.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// The shard that the chain replicates
    shard: u64,
    /// The node's id
    node: u64,
    #[command(flatten)]
    how: ChainHow,
}

/// Arguments of `catena chain move`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MoveArgs {
    /// The shard that the chain replicates
    shard: u64,
    /// The member that leaves
    from: u64,
    /// The node that takes its place
    to: u64,
    #[command(flatten)]
    how: ChainHow,
}

/// Arguments of `catena chain reorder`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ReorderArgs {
    /// The shard that the chain replicates
    shard: u64,
    /// Every member, head first
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<u64>,
    #[command(flatten)]
    how: ChainHow,
}

impl Args {
    /// Runs a change that is about one node.
    pub(crate) async fn run(
        self,
        kind: fn(u64) -> Kind,
        global: &Global,
        output: &mut Output,
    ) -> Result<(), Failure> {
        run(self.shard, kind(self.node), self.how, global, output).await
    }
}

impl MoveArgs {
    /// Runs `catena chain move`.
    pub(crate) async fn run(self, global: &Global, output: &mut Output) -> Result<(), Failure> {
        let kind = Kind::Move(self.from, self.to);
        run(self.shard, kind, self.how, global, output).await
    }
}

impl ReorderArgs {
    /// Runs `catena chain reorder`.
    pub(crate) async fn run(self, global: &Global, output: &mut Output) -> Result<(), Failure> {
        run(
            self.shard,
            Kind::Reorder(self.nodes),
            self.how,
            global,
            output,
        )
        .await
    }
}

/// Which change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The node leaves.
    Remove(u64),
    /// It joins.
    Add(u64),
    /// The chain becomes it alone.
    Recover(u64),
    /// The first gives its place to the second.
    Move(u64, u64),
    /// The members stand in this order.
    Reorder(Vec<u64>),
}

impl Kind {
    const fn word(&self) -> &'static str {
        match self {
            Self::Remove(_) => "remove-member",
            Self::Add(_) => "add-member",
            Self::Recover(_) => "recover",
            Self::Move(..) => "move",
            Self::Reorder(_) => "reorder",
        }
    }

    /// The nodes that it names.
    fn nodes(&self) -> Vec<u64> {
        match self {
            Self::Remove(node) | Self::Add(node) | Self::Recover(node) => vec![*node],
            Self::Move(from, to) => vec![*from, *to],
            Self::Reorder(order) => order.clone(),
        }
    }

    fn change(&self) -> wire::change_chain_request::Change {
        use wire::change_chain_request::Change;
        match self {
            Self::Remove(node) => Change::RemoveNodeId(*node),
            Self::Add(node) => Change::AddNodeId(*node),
            // The operator said so, or only asks what would happen.
            Self::Recover(node) => Change::Recover(wire::Recover {
                node_id: *node,
                accept_data_loss: true,
            }),
            Self::Move(from, to) => Change::Move(wire::MemberMove {
                from_node_id: *from,
                to_node_id: *to,
            }),
            Self::Reorder(order) => Change::Reorder(wire::MemberOrder {
                node_ids: order.clone(),
            }),
        }
    }

    /// When it is done; `epoch` is the one that the masters have decided.
    fn goal(&self, epoch: u64) -> Goal {
        match self {
            Self::Remove(node) => Goal::Gone(*node, epoch),
            Self::Add(node) => Goal::Member(*node),
            Self::Recover(_) => Goal::InSync(epoch),
            Self::Move(from, to) => Goal::Moved(*from, *to),
            Self::Reorder(order) => Goal::Ordered(order.clone()),
        }
    }
}

/// What scripts get.
#[derive(Clone, Debug, Serialize)]
struct ChangeLine {
    shard: u64,
    /// The node that joins, leaves or stays; of an order, the tail.
    node: u64,
    change: &'static str,
    dry_run: bool,
    before: Option<Shape>,
    after: Option<Shape>,
    /// What a new member copies; at least.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    effects: Vec<String>,
    config_version: Option<u64>,
    /// Whether it was waited for.
    in_force: bool,
}

/// A chain's members in an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Shape {
    epoch: u64,
    members: Vec<u64>,
}

impl Shape {
    fn of(chain: Option<&wire::ChainConfig>) -> Option<Self> {
        chain.map(|chain| Self {
            epoch: chain.epoch,
            members: chain.members.iter().map(|m| m.node_id).collect(),
        })
    }

    fn text(&self) -> String {
        let members: Vec<String> = self.members.iter().map(u64::to_string).collect();
        format!("epoch {}: {}", self.epoch, members.join(" > "))
    }
}

async fn run(
    shard: u64,
    kind: Kind,
    how: ChainHow,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let nodes = kind.nodes();
    let words: Vec<String> = nodes.iter().map(u64::to_string).collect();
    let what = format!("chain {} {shard} {}", kind.word(), words.join(" "));
    let ChainHow { how, expect_epoch } = how;
    let recovers = matches!(kind, Kind::Recover(_));
    if recovers {
        how.check_terminal(&what)?;
    }
    let seen = gather(global).await?;
    check_names(&what, shard, &nodes, &seen)?;
    let send = async |dry_run| {
        let request = wire::ChangeChainRequest {
            shard_id: shard,
            expected_epoch: expect_epoch,
            change: Some(kind.change()),
            dry_run,
            ..Default::default()
        };
        let masters = seen.to_masters();
        let answer = masters.change_chain(request, global.timeout).await;
        answer.map_err(|error| Failure::write(what.clone(), &error))
    };
    if how.asks() && (recovers || matches!(kind, Kind::Reorder(_))) {
        let plan = send(true).await?;
        if recovers {
            how.confirm(&what, &plan.effects)?;
        } else if !plan.risks.is_empty() {
            how.confirm(&what, &plan.risks)?;
        }
    }
    let answer = send(how.dry_run).await?;
    let mut line = ChangeLine {
        shard,
        node: *nodes.last().unwrap_or(&0),
        change: kind.word(),
        dry_run: how.dry_run,
        before: Shape::of(answer.before.as_ref()),
        after: Shape::of(answer.after.as_ref()),
        bytes: None,
        effects: answer.effects,
        config_version: answer.position.map(|p| p.version),
        in_force: false,
    };
    line.effects.extend(answer.risks);
    if how.dry_run && matches!(kind, Kind::Add(_) | Kind::Move(..)) {
        let source = line.before.as_ref().and_then(|shape| shape.members.first());
        let sizes = Sizes::ask(&seen, &[(shard, source.copied().unwrap_or(0))]).await;
        line.bytes = sizes.of(shard);
        line.effects.push(format!(
            "{} are copied, or less: what its own log still has is not",
            sizes.text()
        ));
    }
    if !how.dry_run && !how.no_wait {
        let epoch = line.after.as_ref().map_or(0, |shape| shape.epoch);
        let goal = kind.goal(epoch);
        let look = format!("catena why chain/{shard}");
        let chain = how
            .wait(&what, &look, until(&what, shard, &goal, global))
            .await?;
        line.after = Some(Shape {
            epoch: chain.epoch,
            members: chain.members.iter().map(|member| member.node).collect(),
        });
        line.in_force = true;
    }
    show(&line, output)
}

fn check_names(what: &str, shard: u64, nodes: &[u64], seen: &Seen) -> Result<(), Failure> {
    let drawn = picture(seen);
    if !drawn.chains.iter().any(|chain| chain.shard == shard) {
        return Err(no_chain(what));
    }
    if let Some(node) = nodes.iter().find(|node| !seen.nodes.contains_key(*node)) {
        return Err(Failure::new(
            Exit::NotFound,
            "not_found",
            what,
            format!("there is no node {node}"),
            "`catena node list` names those there are",
        ));
    }
    Ok(())
}

fn show(line: &ChangeLine, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.json(line);
    }
    let shape = |shape: &Option<Shape>| shape.as_ref().map_or_else(|| "-".into(), Shape::text);
    let verb = match (line.dry_run, line.in_force) {
        (true, _) => "would change",
        (false, true) => "changed",
        (false, false) => "is changing",
    };
    let text = format!(
        "shard {} {verb}: {}  ->  {}",
        line.shard,
        shape(&line.before),
        shape(&line.after)
    );
    output.line(text.as_bytes())?;
    for effect in &line.effects {
        output.line(format!("  {effect}").as_bytes())?;
    }
    if line.dry_run {
        output.line(b"nothing was changed")?;
    }
    Ok(())
}
