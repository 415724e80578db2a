//! Test support: random histories that are linearizable by construction, small corruptions of them,
//! and a brute-force reference checker.

use bytes::Bytes;
use catena_proto::ids::Seq;
use catena_proto::rng::Rng;

use super::model::Model;
use crate::check::history::History;
use crate::check::operation::{Expect, Op, Operation, Outcome, Process, Response};

/// Returns true with a probability of `percent` in 100.
fn chance(rng: &mut Rng, percent: u64) -> bool {
    rng.below(100) < percent
}

/// The parameters of a generated history.
#[derive(Clone, Copy, Debug)]
pub(in crate::check) struct Shape {
    pub(in crate::check) model: Model,
    pub(in crate::check) clients: u64,
    pub(in crate::check) operations: u64,
    /// The number of distinct values written; 0 gives each write a unique value.
    pub(in crate::check) values: u64,
    pub(in crate::check) reads_percent: u64,
    pub(in crate::check) unknown_percent: u64,
    /// The percentage of responses that include their version.
    pub(in crate::check) versions_percent: u64,
}

/// The key of all generated operations.
pub(in crate::check) const KEY: Bytes = Bytes::from_static(b"k");

/// A simple model of one key, deliberately independent of `key_state`.
#[derive(Clone, Debug, Default)]
struct Key {
    value: Option<Vec<u8>>,
    version: u64,
    seq: u64,
}

impl Key {
    fn write(&mut self, value: Option<Vec<u8>>, gap: u64) -> Option<Seq> {
        self.seq += 1 + gap;
        self.version = self.seq;
        self.value = value;
        Some(Seq::new(self.version))
    }

    fn apply(&mut self, op: &Op, gap: u64) -> Option<Response> {
        Some(match op {
            Op::Get => Response::Read {
                value: self.value.clone().map(Bytes::from),
                version: self.value.is_some().then_some(Seq::new(self.version)),
            },
            Op::Put { value } => Response::Written {
                version: self.write(Some(value.to_vec()), gap),
            },
            // Only the store expires keys; generated clients never request it.
            Op::Expire { .. } => return None,
            Op::Delete if self.value.is_none() => Response::Deleted {
                existed: Some(false),
                version: None,
            },
            Op::Delete => Response::Deleted {
                existed: Some(true),
                version: self.write(None, gap),
            },
            Op::Cas { expect, value } => {
                let holds = match expect {
                    Expect::Absent => self.value.is_none(),
                    Expect::Value(old) => self.value.as_deref() == Some(&old[..]),
                    Expect::Version(old) => self.value.is_some() && self.version == old.get(),
                };
                if holds {
                    Response::Written {
                        version: self.write(Some(value.to_vec()), gap),
                    }
                } else {
                    Response::Mismatch { version: None }
                }
            }
            Op::Incr { by } => {
                let old: i64 = match &self.value {
                    None => 0,
                    Some(value) => std::str::from_utf8(value).ok()?.parse().ok()?,
                };
                let sum = old.checked_add(*by)?;
                let version = self.write(Some(sum.to_string().into_bytes()), gap);
                Response::Counted {
                    value: Some(sum),
                    version,
                }
            }
            Op::Append { value } => {
                let mut whole = self.value.clone().unwrap_or_default();
                whole.extend_from_slice(value);
                Response::Written {
                    version: self.write(Some(whole), gap),
                }
            }
        })
    }
}

/// The state of an operation that has not returned.
enum Progress {
    Invoked,
    Applied(Response),
    Failed,
}

struct Pending {
    process: Process,
    op: Op,
    progress: Progress,
    /// True if the client has abandoned the operation.
    is_abandoned: bool,
}

/// Generates a linearizable history.
pub(in crate::check) fn linearizable(seed: u64, shape: Shape) -> History {
    let mut rng = Rng::new(seed);
    let mut history = History::new();
    let mut key = Key::default();
    if shape.model == Model::KvAppend {
        key.value = Some(Vec::new());
    } else if shape.model == Model::Counter {
        key.value = Some(b"0".to_vec());
    }
    let mut pending: Vec<Pending> = Vec::new();
    let mut idle: Vec<u64> = (0..shape.clients).collect();
    let mut left = shape.operations;
    while left > 0 || pending.iter().any(|op| !op.is_abandoned) {
        let choice = rng.below(3);
        if choice == 0 && left > 0 && !idle.is_empty() {
            let process = Process::new(idle.swap_remove(rng.below(idle.len() as u64) as usize));
            let op = random_op(&mut rng, shape, left, &key);
            history
                .invoke(process, KEY, op.clone(), None)
                .expect("an idle process");
            pending.push(Pending {
                process,
                op,
                progress: Progress::Invoked,
                is_abandoned: false,
            });
            left -= 1;
        } else if !pending.is_empty() {
            let at = rng.below(pending.len() as u64) as usize;
            step_pending(
                &mut rng,
                shape,
                &mut history,
                &mut key,
                &mut pending,
                at,
                &mut idle,
            );
        }
    }
    history
}

fn step_pending(
    rng: &mut Rng,
    shape: Shape,
    history: &mut History,
    key: &mut Key,
    pending: &mut Vec<Pending>,
    at: usize,
    idle: &mut Vec<u64>,
) {
    let op = &mut pending[at];
    if matches!(op.progress, Progress::Invoked) && (!op.is_abandoned || chance(rng, 20)) {
        let gap = rng.below(3);
        op.progress = key
            .apply(&op.op, gap)
            .map_or(Progress::Failed, Progress::Applied);
        return;
    }
    if op.is_abandoned {
        if !matches!(op.progress, Progress::Invoked) || chance(rng, 5) {
            pending.swap_remove(at);
        }
        return;
    }
    let process = op.process;
    idle.push(process.get());
    if chance(rng, shape.unknown_percent) {
        history
            .complete(process, Outcome::Unknown, None)
            .expect("an operation in flight");
        // Half of the abandoned operations stay pending.
        op.is_abandoned = true;
        if chance(rng, 50) {
            pending.swap_remove(at);
        }
        return;
    }
    let outcome = match pending.swap_remove(at).progress {
        Progress::Applied(response) => Outcome::Ok(hide_version(rng, shape, response)),
        Progress::Invoked | Progress::Failed => Outcome::Failed,
    };
    history
        .complete(process, outcome, None)
        .expect("an operation in flight");
}

fn hide_version(rng: &mut Rng, shape: Shape, response: Response) -> Response {
    if chance(rng, shape.versions_percent) {
        return response;
    }
    match response {
        Response::Read { value, .. } => Response::Read {
            value,
            version: None,
        },
        Response::Written { .. } => Response::Written { version: None },
        Response::Mismatch { .. } => Response::Mismatch { version: None },
        Response::Deleted { existed, .. } => Response::Deleted {
            existed,
            version: None,
        },
        Response::Counted { value, .. } => Response::Counted {
            value,
            version: None,
        },
    }
}

fn random_op(rng: &mut Rng, shape: Shape, left: u64, key: &Key) -> Op {
    if chance(rng, shape.reads_percent) {
        return Op::Get;
    }
    let no = if shape.values == 0 {
        left
    } else {
        rng.below(shape.values)
    };
    let value = Bytes::from(format!("{no}"));
    let old = match &key.value {
        Some(old) if chance(rng, 60) => Expect::Value(Bytes::from(old.clone())),
        _ => Expect::Value(Bytes::from(format!("{}", rng.below(shape.values.max(4))))),
    };
    match shape.model {
        Model::Register if chance(rng, 40) => Op::Cas { expect: old, value },
        Model::Register => Op::Put { value },
        Model::KvAppend if chance(rng, 10) => Op::Put { value },
        Model::KvAppend => Op::Append {
            value: Bytes::from(format!("{no},")),
        },
        Model::Counter => Op::Incr {
            by: 1 + no as i64 % 3,
        },
        Model::Catena => match rng.below(7) {
            0 => Op::Delete,
            1 => Op::Incr {
                by: 1 + no as i64 % 3,
            },
            2 => Op::Append { value },
            3 => Op::Cas { expect: old, value },
            4 if shape.versions_percent > 0 => Op::Cas {
                expect: Expect::Version(Seq::new(key.version + rng.below(2))),
                value,
            },
            5 => Op::Cas {
                expect: Expect::Absent,
                value,
            },
            _ => Op::Put { value },
        },
    }
}

/// Returns the history with one response altered, or `None` if it has no suitable response.
pub(in crate::check) fn falsify(history: &History, seed: u64) -> Option<History> {
    let mut rng = Rng::new(seed);
    let reported = |operation: &&Operation| {
        matches!(
            operation.outcome,
            Outcome::Ok(
                Response::Read { .. } | Response::Counted { .. } | Response::Mismatch { .. }
            )
        )
    };
    let candidates: Vec<Operation> = history
        .operations()
        .iter()
        .filter(reported)
        .cloned()
        .collect();
    let victim = candidates.get(rng.below(candidates.len() as u64) as usize)?;
    let other = &candidates[rng.below(candidates.len() as u64) as usize];
    let response = match (&victim.outcome, &other.outcome) {
        (Outcome::Ok(Response::Mismatch { .. }), _) => Response::Written { version: None },
        (Outcome::Ok(Response::Read { .. }), Outcome::Ok(Response::Read { value, version }))
            if other != victim =>
        {
            Response::Read {
                value: value.clone(),
                version: *version,
            }
        }
        (Outcome::Ok(Response::Read { .. }), _) => Response::Read {
            value: Some(Bytes::from(format!("{}", rng.below(4)))),
            version: None,
        },
        (_, _) => Response::Counted {
            value: Some(rng.below(6) as i64),
            version: None,
        },
    };
    Some(with_outcome(history, |operation| {
        if operation.call == victim.call {
            Outcome::Ok(response.clone())
        } else {
            operation.outcome.clone()
        }
    }))
}

/// Returns the same invocations and completions with different outcomes.
pub(in crate::check) fn with_outcome(
    history: &History,
    outcome: impl Fn(&Operation) -> Outcome,
) -> History {
    let mut events: Vec<_> = Vec::new();
    for operation in history.operations() {
        events.push((operation.call, operation, None));
        if let Some(end) = operation.end {
            events.push((end, operation, Some(outcome(operation))));
        }
    }
    events.sort_by_key(|(event_no, ..)| *event_no);
    let mut again = History::new();
    for (_, operation, outcome) in events {
        match outcome {
            None => {
                let Operation {
                    process, key, op, ..
                } = operation.clone();
                again
                    .invoke(process, key, op, None)
                    .expect("the original order of events");
            }
            Some(outcome) => {
                again
                    .complete(operation.process, outcome, None)
                    .expect("the original order of events");
            }
        }
    }
    again
}

/// Returns true if a single-key history is linearizable, by trying every order of every subset of
/// the unknown operations.
pub(in crate::check) fn brute_force(model: Model, history: &History) -> bool {
    let initial = match model {
        Model::KvAppend => Some(Vec::new()),
        Model::Counter => Some(b"0".to_vec()),
        Model::Register | Model::Catena => None,
    };
    let operations: Vec<&Operation> = history
        .operations()
        .iter()
        .filter(|operation| operation.outcome != Outcome::Failed)
        .collect();
    let mut placed = vec![false; operations.len()];
    // The first "write" is the initial state, with version 0.
    let writes = vec![Some(0)];
    extend(&operations, &mut placed, &initial, &writes, &initial)
}

/// Returns true if the operations that are not yet `placed` in the order can be added to it
/// consistently. `writes` has the version of each placed write, if known.
fn extend(
    operations: &[&Operation],
    placed: &mut Vec<bool>,
    value: &Option<Vec<u8>>,
    writes: &[Option<u64>],
    initial: &Option<Vec<u8>>,
) -> bool {
    let certain = |operation: &Operation| matches!(operation.outcome, Outcome::Ok(_));
    if operations
        .iter()
        .zip(placed.iter())
        .all(|(op, placed)| *placed || !certain(op))
    {
        return true;
    }
    for at in 0..operations.len() {
        let operation = operations[at];
        let too_early = operations.iter().zip(placed.iter()).any(|(other, placed)| {
            !placed && certain(other) && other.end.is_some_and(|end| end < operation.call)
        });
        if placed[at] || too_early {
            continue;
        }
        let mut key = Key {
            value: value.clone(),
            version: 0,
            seq: 0,
        };
        let reported = match &operation.outcome {
            Outcome::Ok(response) => Some(response),
            _ => None,
        };
        for (value, writes) in results(&mut key, operation, reported, writes, initial) {
            placed[at] = true;
            let found =
                versions_can_grow(&writes) && extend(operations, placed, &value, &writes, initial);
            placed[at] = false;
            if found {
                return true;
            }
        }
    }
    false
}

type After = (Option<Vec<u8>>, Vec<Option<u64>>);

/// Returns the states that can follow an operation with this response; none if the response is
/// impossible.
fn results(
    key: &mut Key,
    operation: &Operation,
    reported: Option<&Response>,
    writes: &[Option<u64>],
    initial: &Option<Vec<u8>>,
) -> Vec<After> {
    let before = key.value.clone();
    let last = *writes.last().expect("the initial state");
    // Evaluate a version condition here, since only `writes` has the versions.
    let (op, named) = match &operation.op {
        Op::Cas {
            expect: Expect::Version(version),
            value,
        } => {
            let version = version.get();
            let exists = before.is_some();
            match reported {
                Some(Response::Mismatch { .. }) => {
                    let can = !exists || last != Some(version);
                    return if can {
                        vec![(before, writes.to_vec())]
                    } else {
                        Vec::new()
                    };
                }
                _ if !exists || last.is_some_and(|last| last != version) => return Vec::new(),
                _ => (
                    Op::Put {
                        value: value.clone(),
                    },
                    Some(version),
                ),
            }
        }
        op => (op.clone(), None),
    };
    let Some(response) = key.apply(&op, 0) else {
        return Vec::new();
    };
    let mut writes = writes.to_vec();
    if named.is_some() {
        *writes.last_mut().expect("the initial state") = named;
    }
    let wrote = key.version > 0;
    let reported_version = match (&response, reported) {
        (_, None) => None,
        (
            Response::Read { value: is, .. },
            Some(Response::Read {
                value: reported,
                version,
            }),
        ) => {
            let reported = reported
                .as_ref()
                .map(|reported| reported.to_vec())
                .or(initial.clone());
            if reported != is.as_ref().map(|is| is.to_vec()) {
                return Vec::new();
            }
            *version
        }
        (Response::Written { .. }, Some(Response::Written { version }))
        | (Response::Mismatch { .. }, Some(Response::Mismatch { version })) => *version,
        (
            Response::Deleted { existed: is, .. },
            Some(Response::Deleted {
                existed: reported,
                version,
            }),
        ) if reported.is_none() || is == reported => *version,
        (
            Response::Counted { value: is, .. },
            Some(Response::Counted {
                value: reported,
                version,
            }),
        ) if reported.is_none() || is == reported => *version,
        _ => return Vec::new(),
    }
    .map(Seq::get);
    if wrote {
        writes.push(reported_version);
    } else if let Some(reported) = reported_version {
        let last = writes.last_mut().expect("the initial state");
        if last.is_some_and(|last| last != reported) {
            return Vec::new();
        }
        *last = Some(reported);
    }
    vec![(key.value.clone(), writes)]
}

/// Returns true if the writes without a known version can be given versions so that all versions
/// increase.
fn versions_can_grow(writes: &[Option<u64>]) -> bool {
    let mut least = 0;
    for version in writes {
        match version {
            Some(version) if *version < least => return false,
            Some(version) => least = *version + 1,
            None => least += 1,
        }
    }
    true
}
