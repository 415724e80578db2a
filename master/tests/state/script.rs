//! The script language of the scenarios and the table: one command per line, with its result as
//! text.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_master::state::rollout::{RolloutPlan, RolloutStep};
use catena_master::state::{
    Applied, ChainStep, Change, Controller, DesiredNodeState, Event, Evidence, Refused, Removal,
};
use catena_proto::config::{
    ChainConfig, ChainPhase, ConfigPosition, MasterInfo, Member, NodeInfo, Settings,
};
use catena_proto::ids::{
    ClusterId, ConfigVersion, DiskId, Epoch, Generation, Incarnation, MasterId, NodeId,
    SettingsVersion, ShardId,
};

use catena_proto::level::Level;
use catena_proto::quota::{Policy, QuotaChange};

use crate::state::checker::{CheckedState, chain};
use crate::state::format::{format_delta, list};
use crate::state::{access, merge, split};

/// A script interpreter over a checked state.
pub(crate) struct Script {
    pub(crate) checker: CheckedState,
    pub(crate) by: Controller,
    events_shown: u64,
}

/// Returns the default disk of a node in scripts: node 3 has disk 300.
pub(crate) fn disk_of(node: NodeId) -> DiskId {
    DiskId::new(u128::from(node.get()) * 100)
}

impl Script {
    pub(crate) fn new() -> Self {
        Self {
            checker: CheckedState::default(),
            by: Controller::Membership,
            events_shown: 0,
        }
    }

    /// Runs one line, and returns its output.
    pub(crate) fn line(&mut self, line: &str) -> Result<Vec<String>, String> {
        let (line, cause) = line.split_once(" because ").unwrap_or((line, "a test"));
        let words: Vec<&str> = line.split_whitespace().collect();
        let (verb, rest) = words.split_first().ok_or("an empty line")?;
        match *verb {
            "by" => {
                self.by = match rest {
                    ["loop"] => Controller::Membership,
                    ["placement"] => Controller::Placement,
                    ["operator"] => Controller::Operator,
                    ["rollout"] => Controller::Rollout,
                    ["system"] => Controller::System,
                    _ => return Err("by loop, placement, rollout, operator or system".into()),
                };
                return Ok(Vec::new());
            }
            "as" => {
                self.by = Controller::Operator;
                self.checker.actor = rest.first().and_then(|actor| actor.parse().ok());
                return Ok(Vec::new());
            }
            "access" if rest.is_empty() => return Ok(vec![access::show(&self.checker.state)]),
            "restore" => {
                self.checker.restore();
                return Ok(Vec::new());
            }
            "show" => return Ok(self.show()),
            "ranges" => return Ok(split::ranges(&self.checker.state)),
            "events" => return Ok(self.events()),
            "since" => {
                let position = position(rest.first().ok_or("since VERSION")?)?;
                return Ok(vec![match self.checker.state.delta_since(position) {
                    Some(delta) => format_delta(&delta),
                    None => "no delta from that version".into(),
                }]);
            }
            _ => {}
        }
        let change = self.change(verb, rest)?;
        Ok(vec![
            match self.checker.run(self.by.clone(), cause, change) {
                Applied::Changed(delta) => format_delta(&delta),
                Applied::Kept => "kept".into(),
                Applied::Refused(reason) => format!("refused: {reason}"),
            },
        ])
    }

    fn change(&self, verb: &str, words: &[&str]) -> Result<Change, String> {
        let first = words.first().copied().unwrap_or_default();
        Ok(match verb {
            "create" => Change::CreateCluster {
                cluster: ClusterId::new(option(words, "cluster")?.unwrap_or(7).into()),
                split_keys: match words.iter().position(|w| *w == "split") {
                    Some(at) => words[at + 1..]
                        .iter()
                        .map(|w| w.to_string().into())
                        .collect(),
                    None => Vec::new(),
                },
                replicas: number(first)? as usize,
                nodes: option(words, "nodes")?.unwrap_or(0) as usize,
                settings: Settings::default(),
            },
            "register" => {
                let node = NodeId::new(number(first)?);
                let port = option(words, "port")?.unwrap_or(7_000 + node.get());
                Change::RegisterNode {
                    node,
                    disk: self.disk(node, words)?,
                    addr: format!("127.0.0.1:{port}"),
                    http: String::new(),
                    zone: String::new(),
                }
            }
            "begin" => {
                let shard = ShardId::new(number(first)?);
                Change::BeginServing {
                    shard,
                    expected_epoch: self.epoch(shard, words)?,
                }
            }
            "confirm" => {
                let (shard, node) = pair(first)?;
                let period = self.period(shard, node);
                Change::ConfirmInSync {
                    shard,
                    node,
                    epoch: self.epoch(shard, words)?,
                    joined_epoch: option(words, "joined")?.map_or(period.1, Epoch::new),
                    disk: option(words, "disk")?.map_or(period.0, |d| DiskId::new(d.into())),
                }
            }
            "lose" => {
                let (shard, node) = pair(first)?;
                let period = self.period(shard, node);
                Change::LoseSync {
                    shard,
                    node,
                    joined_epoch: option(words, "joined")?.map_or(period.1, Epoch::new),
                    disk: period.0,
                }
            }
            "remove" | "append" | "reissue" | "recover" => {
                let shard = ShardId::new(number(first)?);
                let text = words[1..].join(" ");
                Change::ReconfigureChain {
                    shard,
                    expected_epoch: self.epoch(shard, words)?,
                    step: self.step(shard, &format!("{verb} {text}"))?,
                }
            }
            "learner" | "drop" | "want" | "unwant" => {
                let (shard, node) = pair(first)?;
                match verb {
                    "learner" => Change::AddLearner { shard, node },
                    "drop" => Change::DropLearner { shard, node },
                    "want" => Change::WantMember { shard, node },
                    _ => Change::UnwantMember { shard, node },
                }
            }
            "drain" | "decommission" | "undrain" | "settle" => Change::WishNode {
                node: NodeId::new(number(first)?),
                wish: match verb {
                    "drain" => Some(DesiredNodeState::Drain),
                    "decommission" => Some(DesiredNodeState::Decommission),
                    "undrain" => Some(DesiredNodeState::Return),
                    _ => None,
                },
            },
            "move" => {
                let (shard, from) = pair(first)?;
                let to = words.get(1).map(|word| number(word)).transpose()?;
                let to = to.map(NodeId::new);
                Change::MoveMember { shard, from, to }
            }
            "order" => Change::OrderChain {
                shard: ShardId::new(number(first)?),
                order: words[1..]
                    .iter()
                    .map(|word| number(word).map(NodeId::new))
                    .collect::<Result<_, String>>()?,
            },
            "merge" | "withdraw" | "plan" | "cancel" | "complete" => {
                merge::change(&self.checker.state, verb, words)?
            }
            "split" | "keep" | "unkeep" => split::change(&self.checker.state, verb, words)?,
            "forget" => Change::ForgetNode {
                node: NodeId::new(number(first)?),
            },
            "set" => Change::SetSettings {
                values: values(words)?,
            },
            "adopt" => {
                let shard = ShardId::new(number(first)?);
                let held = chain(&self.checker.state, shard).ok_or("no such shard")?;
                let epoch = self.epoch(shard, words)?;
                let nodes = words.iter().skip_while(|w| **w != "members").skip(1);
                let member = |word: &&str| {
                    let node = NodeId::new(number(word)?);
                    let held = held.members.iter().find(|m| m.node == node).copied();
                    Ok(held.unwrap_or(Member {
                        node,
                        disk: disk_of(node),
                        joined_epoch: epoch,
                    }))
                };
                let members = nodes.map(member).collect::<Result<Vec<_>, String>>()?;
                let info = |member: &Member| NodeInfo {
                    node: member.node,
                    disk: member.disk,
                    addr: format!("127.0.0.1:{}", 7_000 + member.node.get()),
                    http: String::new(),
                    zone: String::new(),
                };
                Change::Adopt {
                    nodes: members.iter().map(info).collect(),
                    chains: vec![ChainConfig {
                        epoch,
                        members,
                        ..held.clone()
                    }],
                }
            }
            "level" => Change::RaiseLevel {
                level: Level::new(number(first)? as u32),
                is_replicas_unknown: false,
            },
            "replicas" => Change::SetReplicas {
                replicas: number(first)? as usize,
            },
            "min-copies" => Change::SetMinCopies {
                shard: option(words, "shard")?.map(ShardId::new),
                min_copies: number(first)? as usize,
            },
            "quota" => Change::ChangeQuota(QuotaChange::Prefix {
                prefix: words[0].to_owned().into(),
                bytes: option(words, "bytes")?,
                policy: words.contains(&"lru").then_some(Policy::Lru),
            }),
            "limit" => Change::ChangeQuota(QuotaChange::User {
                user: words[0].parse().or(Err("limit USER"))?,
                requests_per_s: option(words, "requests")?,
                bytes_per_s: option(words, "bytes")?,
            }),
            "access" => access::change(words)?,
            "stop-waiting" => Change::StopWaiting,
            "thaw" => Change::Thaw {
                seen: ConfigPosition {
                    generation: Generation::new(option(words, "generation")?.unwrap_or(1)),
                    version: ConfigVersion::new(1_000),
                },
                settings_seen: SettingsVersion::new(option(words, "settings")?.unwrap_or(1)),
            },
            "masters" => Change::SetMasters {
                masters: words
                    .iter()
                    .map(|word| {
                        let id = number(word)?;
                        Ok(MasterInfo {
                            master: MasterId::new(id),
                            addr: format!("127.0.0.1:{}", 7_500 + id),
                            http: String::new(),
                        })
                    })
                    .collect::<Result<_, String>>()?,
            },
            "rollout" => Change::Rollout(self.rollout(first, &words[1..])?),
            "pause" | "resume" => Change::SwitchController {
                name: first.to_owned(),
                paused: verb == "pause",
            },
            "note" => Change::Note {
                what: first.to_owned(),
                subject: words[1..].join(" "),
            },
            "stored" => Change::SnapshotStored(position(first)?),
            _ => return Err(format!("no such command: {verb}")),
        })
    }

    /// Parses a rollout step: `begin lease_ms=300`, or `widen 1 3`, `finish`, `back`, `pause` or
    /// `resume` for the newest settings.
    fn rollout(&self, verb: &str, words: &[&str]) -> Result<RolloutStep, String> {
        let newest = self.checker.state.settings_versions().next_back();
        let newest = newest.map_or(SettingsVersion::ZERO, |entry| entry.settings.version);
        let version = option(words, "version")?.map_or(newest, SettingsVersion::new);
        Ok(match verb {
            "begin" => RolloutStep::Begin {
                values: values(words)?,
                plan: RolloutPlan::default(),
            },
            "widen" => RolloutStep::Widen {
                version,
                nodes: words
                    .iter()
                    .take_while(|word| **word != "version")
                    .map(|word| number(word).map(NodeId::new))
                    .collect::<Result<_, _>>()?,
                before: Some(Box::default()),
                is_last: false,
            },
            "finish" => RolloutStep::Finish { version },
            "back" => RolloutStep::Back { version },
            "pause" | "resume" => RolloutStep::Pause {
                version,
                paused: verb == "pause",
            },
            _ => return Err(format!("no such step: {verb}")),
        })
    }

    /// Parses a chain step: `remove 3 dead by 1 witness 2, 2 unsynced`, `append 4`, `reissue` or
    /// `recover 2`.
    pub(crate) fn step(&self, shard: ShardId, text: &str) -> Result<ChainStep, String> {
        let (verb, rest) = text.split_once(' ').unwrap_or((text, ""));
        let words: Vec<&str> = rest.split_whitespace().collect();
        Ok(match verb {
            "remove" => ChainStep::Remove(
                rest.split(',')
                    .map(|one| self.removal(shard, one))
                    .collect::<Result<_, _>>()?,
            ),
            "append" => {
                let node = NodeId::new(number(words.first().ok_or("append NODE")?)?);
                ChainStep::Append {
                    node,
                    disk: self.disk(node, &words)?,
                }
            }
            "reissue" => ChainStep::Reissue,
            "recover" => ChainStep::Recover {
                node: NodeId::new(number(words.first().ok_or("recover NODE")?)?),
                version_target: catena_proto::ids::Seq::new(option(&words, "above")?.unwrap_or(0)),
            },
            _ => return Err(format!("no such step: {verb}")),
        })
    }

    fn removal(&self, shard: ShardId, text: &str) -> Result<Removal, String> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let node = NodeId::new(number(words.first().ok_or("a removal names a node")?)?);
        let by = option(&words, "by")?.map(NodeId::new);
        let named = || by.ok_or("expected `by NODE`");
        let (early, late) = (Duration::from_secs(1), Duration::from_secs(2));
        let evidence = match words.get(1) {
            Some(&"dead") => Evidence::SeemsDead {
                survivor: named()?,
                survivor_reported: if words.contains(&"late") || words.contains(&"tie") {
                    early
                } else {
                    late
                },
                last_sign: if words.contains(&"late") { late } else { early },
                witness: option(&words, "witness")?.map_or(named()?, NodeId::new),
            },
            Some(&"lives") => Evidence::Lives {
                fellow: named()?,
                epoch: match option(&words, "at")? {
                    Some(epoch) => Epoch::new(epoch),
                    None => self.epoch(shard, &[])?,
                },
                incarnation: Incarnation::new(1),
            },
            Some(&"unsynced") => Evidence::Unsynced,
            _ => return Err(format!("no such evidence: {text}")),
        };
        Ok(Removal { node, evidence })
    }

    /// Returns the number after the word `epoch`, or else the chain's current epoch.
    fn epoch(&self, shard: ShardId, words: &[&str]) -> Result<Epoch, String> {
        let held = chain(&self.checker.state, shard).map(|c| c.epoch);
        Ok(option(words, "epoch")?.map_or(held.unwrap_or_default(), Epoch::new))
    }

    /// Returns the number after the word `disk`, or else the node's default disk.
    fn disk(&self, node: NodeId, words: &[&str]) -> Result<DiskId, String> {
        Ok(option(words, "disk")?.map_or(disk_of(node), |d| DiskId::new(d.into())))
    }

    fn period(&self, shard: ShardId, node: NodeId) -> (DiskId, Epoch) {
        let entry = chain(&self.checker.state, shard)
            .and_then(|c| c.members.iter().find(|m| m.node == node));
        entry.map_or((disk_of(node), Epoch::ZERO), |m| (m.disk, m.joined_epoch))
    }

    fn show(&self) -> Vec<String> {
        let state = &self.checker.state;
        let Some(config) = state.config() else {
            return vec!["no cluster".into()];
        };
        let mut lines = vec![format!(
            "version {}, {} nodes, lease {} ms{}",
            config.position.version,
            config.nodes.len(),
            config.settings.lease_ms,
            if state.is_paused("membership") {
                ", membership is paused"
            } else {
                ""
            }
        )];
        for (node, wish) in state.desired_states() {
            lines.push(format!("node {node}: {wish:?}"));
        }
        if let Some(frozen) = state.frozen() {
            lines.push(format!("frozen: {frozen:?}"));
        }
        for (shard, record) in state.shards() {
            let mut line = format!("shard {shard}: {}", self.format_chain(*shard));
            let learners = config.learners.iter().filter(|l| l.shard == *shard);
            if !record.order().is_empty() {
                line += &format!(", to be {}", list(record.order()));
            }
            for (from, to) in record.moves() {
                line += &format!(", {from} moves to {to}");
            }
            for (word, nodes) in [
                ("learners", learners.map(|l| l.node).collect::<Vec<_>>()),
                ("wanted", record.wanted().iter().copied().collect()),
                ("unwanted", record.unwanted().iter().copied().collect()),
            ] {
                if !nodes.is_empty() {
                    line += &format!(", {word} {}", list(&nodes));
                }
            }
            lines.push(line);
        }
        lines
    }

    /// Formats the epoch and members. `*` marks a member in sync, and `+` one that joined in this
    /// epoch.
    pub(crate) fn format_chain(&self, shard: ShardId) -> String {
        let state = &self.checker.state;
        let Some(chain) = chain(state, shard) else {
            return "no chain".into();
        };
        format!("epoch {}, {}", chain.epoch, self.format_members(shard))
    }

    pub(crate) fn format_members(&self, shard: ShardId) -> String {
        let state = &self.checker.state;
        let (Some(chain), Some(record)) = (chain(state, shard), state.shard(shard)) else {
            return "no chain".into();
        };
        let members: Vec<String> = chain
            .members
            .iter()
            .map(|m| {
                let in_sync = record.in_sync().contains(&m.node);
                let fresh = m.joined_epoch == chain.epoch && chain.phase == ChainPhase::Serving;
                format!(
                    "{}{}{}",
                    m.node,
                    if in_sync { "*" } else { "" },
                    if fresh { "+" } else { "" }
                )
            })
            .collect();
        let phase = match chain.phase {
            ChainPhase::Creating => "creating ",
            ChainPhase::Serving => "",
        };
        format!("{phase}{}", members.join(" "))
    }

    fn events(&mut self) -> Vec<String> {
        let fresh: Vec<&Event> = self
            .checker
            .state
            .events()
            .filter(|e| e.no > self.events_shown)
            .collect();
        let lines = fresh
            .iter()
            .map(|e| {
                let by = match e.by {
                    Controller::Membership => "loop",
                    Controller::Placement => "placement",
                    Controller::Rollout => "rollout",
                    Controller::Operator => "operator",
                    Controller::System => "system",
                    Controller::Scaling => "scaling",
                };
                let actor = self.checker.state.actor_of(e.no);
                let by = actor.unwrap_or(by);
                format!(
                    "{} v{} {by}: {} {}: {}",
                    e.no, e.version, e.action, e.subject, e.cause
                )
            })
            .collect();
        self.events_shown = fresh.last().map_or(self.events_shown, |e| e.no);
        lines
    }
}

/// Returns the rule that a refusal names, or `–` for an invalid command.
pub(crate) fn format_refusal(reason: &Refused) -> String {
    match reason {
        Refused::Rule { rule, .. } => rule.clone(),
        Refused::EpochMoved { .. } => "epoch".into(),
        Refused::NoNode(_) | Refused::NoShard(_) | Refused::Invalid(_) => "–".into(),
    }
}

fn values(words: &[&str]) -> Result<BTreeMap<String, u64>, String> {
    let pairs = words.iter().map(|word| {
        let (name, value) = word.split_once('=').ok_or("NAME=VALUE")?;
        Ok((name.to_owned(), number(value)?))
    });
    pairs.collect()
}

fn pair(text: &str) -> Result<(ShardId, NodeId), String> {
    let (shard, node) = text.split_once('.').ok_or("expected SHARD.NODE")?;
    Ok((ShardId::new(number(shard)?), NodeId::new(number(node)?)))
}

fn position(text: &str) -> Result<ConfigPosition, String> {
    let version = number(text)?;
    Ok(ConfigPosition {
        generation: Generation::new(u64::from(version > 0)),
        version: ConfigVersion::new(version),
    })
}

fn option(words: &[&str], name: &str) -> Result<Option<u64>, String> {
    let at = words.iter().position(|w| *w == name);
    at.map(|at| number(words.get(at + 1).copied().unwrap_or_default()))
        .transpose()
}

fn number(text: &str) -> Result<u64, String> {
    text.parse()
        .map_err(|_| format!("`{text}` is not a number"))
}
