//! One write under way: who is asked, what follows a try, and how it ends.
//!
//! The steps are those of `client/src/data.rs` and `client/src/shared.rs`, with simulated time and nodes in the
//! place of tasks and connections; every decision is `plan`'s.

use catena_chainnode::replica::Refusal;
use catena_chainnode::sim::World;
use catena_client::plan::Mutant;
use catena_client::plan::retry::{Kind, Moment, Next, Tries, Trouble, Verdict};
use catena_client::plan::session::NoName;
use catena_proto::errors::Reason;
use catena_proto::ids::ShardId;
use catena_proto::op::{Command, Outcome, RequestId};
use catena_proto::time::Mono;

use super::{Clients, Patience};
use crate::check::operation::{Outcome as Seen, Process, Response};

/// Tries of one kind, and the pauses between them.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    tries: Tries,
    pauses: u32,
}

impl Attempt {
    const fn new(kind: Kind, mutant: Option<Mutant>) -> Self {
        Self {
            tries: Tries::with_mutant(kind, mutant),
            pauses: 0,
        }
    }
}

/// Where a write is.
#[derive(Clone, Copy, Debug)]
enum At {
    /// Its next try begins at this moment.
    Due(Mono),
    /// Another worker opens the session that it needs.
    InLine,
    /// A try is under way.
    Sent { number: u64, node: u64, since: Mono },
}

/// A write under way.
#[derive(Debug)]
pub(super) struct Doing {
    command: Command,
    /// Where its key lies.
    shard: ShardId,
    kind: Kind,
    began: Mono,
    attempt: Attempt,
    /// It opens the session that it needs: an operation of its own.
    opening: Option<Attempt>,
    name: Option<RequestId>,
    at: At,
}

/// Does one write after the other.
#[derive(Debug)]
pub(super) struct Worker {
    sdk: usize,
    pub(super) doing: Option<Doing>,
    pub(super) last: Option<Seen>,
}

impl Worker {
    pub(super) const fn new(sdk: usize) -> Self {
        Self {
            sdk,
            doing: None,
            last: None,
        }
    }

    pub(super) fn begin(
        &mut self,
        (shard, command): (ShardId, Command),
        kind: Kind,
        mutant: Option<Mutant>,
        now: Mono,
    ) {
        self.last = None;
        self.doing = Some(Doing {
            command,
            shard,
            kind,
            began: now,
            attempt: Attempt::new(kind, mutant),
            opening: None,
            name: None,
            at: At::Due(now),
        });
    }

    /// When it goes on by itself.
    pub(super) fn due(&self, patience: &Patience) -> Option<Mono> {
        let doing = self.doing.as_ref()?;
        let end = doing.began.plus(patience.of_operation);
        Some(match doing.at {
            At::Due(at) => at,
            At::InLine => end,
            At::Sent { since, .. } if doing.kind == Kind::Session => {
                end.min(since.plus(patience.of_try))
            }
            At::Sent { .. } => end,
        })
    }
}

impl Clients {
    /// Works off what replicas answered; false if that was nothing.
    pub(super) fn take_replies(&mut self, world: &mut World) -> bool {
        let replies = std::mem::take(&mut world.replies);
        let any = !replies.is_empty();
        for (number, result) in replies {
            // What nobody waits for any more changes nothing.
            if let Some(w) = self.by_request.remove(&number) {
                self.answered(w, result, world);
            }
        }
        any
    }

    fn answered(&mut self, w: usize, result: Result<Outcome, Refusal>, world: &mut World) {
        let worker = &mut self.workers[w];
        let Some(doing) = &mut worker.doing else {
            return;
        };
        let At::Sent { node, .. } = doing.at else {
            return;
        };
        match result {
            Ok(Outcome::SessionOpened { session }) if doing.opening.is_some() => {
                doing.opening = None;
                doing.at = At::Due(world.now);
                let held = self.sdks[worker.sdk].session(doing.shard);
                held.plan.opened(session);
                held.opener = None;
            }
            Ok(outcome) => self.finish(w, answer(outcome)),
            Err(refusal) => {
                let mut told = refusal.to_client_error();
                let held = world.replicas(node).remove(&doing.shard);
                let routed = matches!(told.reason, Reason::WrongChain | Reason::NotReady);
                if let Some(chain) = held.and_then(|r| r.chain()).filter(|_| routed) {
                    told = told.route(chain.clone(), Vec::new());
                }
                self.trouble(w, &Trouble::Refused(Box::new(told)), world);
            }
        }
    }

    /// The connection to this node breaks; what was sent may arrive all the same.
    pub(super) fn lose(&mut self, w: usize, node: u64, world: &mut World) {
        let doing = self.workers[w].doing.as_ref();
        if let Some(At::Sent {
            number, node: to, ..
        }) = doing.map(|d| d.at)
            && to == node
        {
            self.by_request.remove(&number);
            self.trouble(w, &Trouble::Lost("the connection broke".into()), world);
        }
    }

    /// A worker does what it can do now; false if it waits.
    pub(super) fn proceed(&mut self, w: usize, world: &mut World) -> bool {
        let worker = &self.workers[w];
        let (Some(doing), Some(due)) = (&worker.doing, worker.due(&self.patience)) else {
            return false;
        };
        let (at, sdk, shard) = (doing.at, worker.sdk, doing.shard);
        match at {
            At::Sent { node, .. } if !world.is_up(node) => self.lose(w, node, world),
            At::Sent { number, .. } if world.now >= due => {
                self.by_request.remove(&number);
                self.trouble(w, &Trouble::Silent, world);
            }
            At::Due(_) if world.now >= due => self.send(w, world),
            At::InLine if world.now >= due => self.finish(w, Seen::Failed),
            At::InLine if self.sdks[sdk].session(shard).opener.is_none() => self.send(w, world),
            _ => return false,
        }
        true
    }

    /// The next try, at whoever this client holds for the head.
    fn send(&mut self, w: usize, world: &mut World) {
        let worker = &mut self.workers[w];
        let Some(doing) = &mut worker.doing else {
            return;
        };
        let sdk = &mut self.sdks[worker.sdk];
        let Command::Write { key, .. } = &doing.command else {
            return;
        };
        let head = sdk.route(key).and_then(|chain| chain.head());
        let Some(head) = head.map(|member| member.node.get()) else {
            let why = "the chain that holds the key is not known yet";
            return self.trouble(w, &Trouble::NotSent(why.into()), world);
        };
        if doing.kind == Kind::Session && doing.name.is_none() && doing.opening.is_none() {
            let session = sdk.session(doing.shard);
            match session.plan.take() {
                Ok(name) => doing.name = Some(name),
                Err(NoName::NoSession) if session.opener.is_none() => {
                    session.opener = Some(w);
                    doing.opening = Some(Attempt::new(Kind::Repeatable, None));
                }
                Err(NoName::NoSession | NoName::NoSlot) => {
                    doing.at = At::InLine;
                    return;
                }
            }
        }
        if !world.is_up(head) {
            let why = Trouble::NotSent("the connection is refused".into());
            return self.trouble(w, &why, world);
        }
        let (id, command) = match doing.opening {
            Some(_) => (None, Command::OpenSession),
            None => (doing.name, doing.command.clone()),
        };
        sdk.asked += 1;
        let number = world.next_request();
        doing.at = At::Sent {
            number,
            node: head,
            since: world.now,
        };
        self.by_request.insert(number, w);
        if !world.quiet {
            world.log(&format!("  client {} asks {head}: {command:?}", w + 1));
        }
        world.within(doing.shard, |world| world.submit(head, id, command));
    }

    /// A try brought no answer: `plan` says what follows.
    fn trouble(&mut self, w: usize, trouble: &Trouble, world: &World) {
        let (now, worker) = (world.now, &mut self.workers[w]);
        let Some(doing) = &mut worker.doing else {
            return;
        };
        let sdk = &mut self.sdks[worker.sdk];
        let learned = match trouble {
            Trouble::Refused(refusal) => refusal.chain.as_deref().is_some_and(|c| sdk.learn(c)),
            _ => false,
        };
        let attempt = doing.opening.as_mut().unwrap_or(&mut doing.attempt);
        let moment = Moment {
            elapsed: now.since(doing.began),
            timeout: self.patience.of_operation,
            pause: sdk.pause(attempt.pauses),
            candidates: 1,
            learned,
        };
        attempt.pauses += 1;
        let next = attempt.tries.decide(trouble, &moment);
        let due = match next {
            Next::GiveUp(verdict) => return self.finish(w, seen(verdict)),
            Next::NewSession => {
                if let Some(name) = doing.name.take() {
                    sdk.session(doing.shard).plan.lost(name.session);
                }
                now
            }
            Next::Unary => now,
            Next::Retry { after } => now.plus(after),
            // A client that is told of another chain meanwhile goes on at once.
            Next::Reroute { .. } if !learned && sdk.refresh(world) => now,
            Next::Reroute { after } => now.plus(after),
        };
        let verdict = attempt.tries.verdict();
        let end = doing.began.plus(self.patience.of_operation);
        let due = match next.takes_token(trouble) {
            true => sdk.allowed(due, end),
            false => Some(due),
        };
        match due {
            Some(due) => doing.at = At::Due(due),
            None => self.finish(w, seen(verdict)),
        }
    }

    fn finish(&mut self, w: usize, seen: Seen) {
        let worker = &mut self.workers[w];
        let sdk = &mut self.sdks[worker.sdk];
        if let Some(doing) = worker.doing.take() {
            if let At::Sent { number, .. } = doing.at {
                self.by_request.remove(&number);
            }
            let session = sdk.session(doing.shard);
            if let Some(name) = doing.name {
                session.plan.give_back(name);
            }
            session.opener = session.opener.filter(|opener| *opener != w);
        }
        worker.last = Some(seen.clone());
        let done = self.history.complete(Process::new(w as u64), seen, None);
        debug_assert!(done.is_ok(), "{done:?}");
    }
}

const fn seen(verdict: Verdict) -> Seen {
    match verdict {
        Verdict::Failed => Seen::Failed,
        Verdict::Unknown => Seen::Unknown,
    }
}

fn answer(outcome: Outcome) -> Seen {
    Seen::Ok(match outcome {
        Outcome::Written { version } => Response::Written {
            version: Some(version),
        },
        Outcome::Deleted { version, existed } => Response::Deleted {
            existed: Some(existed),
            version: existed.then_some(version),
        },
        Outcome::CasFailed { actual } => Response::Mismatch { version: actual },
        Outcome::Incremented { version, value } => Response::Counted {
            value: Some(value),
            version: Some(version),
        },
        // `n` holds small numbers only, values are short, and no session's request opens or closes one.
        outcome => {
            debug_assert!(false, "no write of this workload ends with {outcome:?}");
            return Seen::Unknown;
        }
    })
}
