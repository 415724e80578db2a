//! One Redis client of a workload, which records each request and its outcome in the history.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: measures the latency of requests"
)]

use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;
use serde_json::json;

use super::connection::{Command, Connection, Reply};
use super::request::{Request, command};
use crate::check::json_lines::{end_line, invoke_line, with_fields};
use crate::check::operation::{Outcome, Process, Response};
use crate::live::load::worker::Worker;
use crate::live::testbed::resp_address;
use crate::live::timeline::OpOutcome;

/// A client moves to the next node about once in this many rounds, so that clients return to a node
/// that has recovered.
const MOVE_ONE_IN: u64 = 100;

/// A client of the listeners. It moves to the next node when its connection breaks, and never sends
/// a request twice.
#[derive(Debug)]
pub(super) struct RespClient<'a> {
    pub(super) worker: &'a mut Worker,
    listeners: Vec<SocketAddr>,
    /// The index in `listeners` of the current or next connection.
    at: usize,
    connection: Option<Connection>,
}

impl<'a> RespClient<'a> {
    pub(super) fn new(worker: &'a mut Worker) -> Self {
        let nodes = worker.shared().endpoints.iter();
        let nodes = nodes.filter_map(|endpoint| endpoint.parse().ok());
        let listeners: Vec<SocketAddr> = nodes.map(resp_address).collect();
        let process = usize::try_from(worker.process.get()).unwrap_or(0);
        Self {
            at: process % listeners.len().max(1),
            worker,
            listeners,
            connection: None,
        }
    }

    /// Pauses before the next round. Returns false once the segment is stopping.
    pub(super) async fn should_continue(&mut self) -> bool {
        if self.worker.rng.one_in(MOVE_ONE_IN) {
            self.move_on();
        }
        self.worker.should_continue().await
    }

    /// Performs and records one request.
    pub(super) async fn invoke(&mut self, request: Request) -> Outcome {
        let outcome = self.pipeline(&[request]).await.pop();
        outcome.unwrap_or(Outcome::Failed)
    }

    /// Performs one request for a workload that writes its own kind of records.
    pub(super) async fn invoke_unrecorded(&mut self, request: Request) -> Outcome {
        let outcome = self.exchange(&[request], false).await.pop();
        outcome.unwrap_or(Outcome::Failed)
    }

    /// Watches `names` and performs `read`. Returns the value that was read, if the connection is
    /// ready for the transaction.
    pub(super) async fn watch(
        &mut self,
        names: &[Bytes],
        mut read: Request,
    ) -> Option<Option<Bytes>> {
        read.commands.insert(0, command("WATCH", names.to_vec()));
        if let Outcome::Ok(Response::Read { value, .. }) = self.invoke(read).await {
            return Some(value);
        }
        self.disconnect();
        None
    }

    /// Closes the connection. That also ends a watch, which could abort a later transaction.
    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Closes the connection just before the end of `command`, which must then have no effect.
    pub(super) async fn break_off(&mut self, command: &Command) {
        if let Some(connection) = self.take_connection().await {
            // After an error, even less of the command has arrived.
            drop(connection.break_off(command).await);
        }
    }

    /// Sends all requests at once, and records their outcomes as the replies arrive. Returns no
    /// outcomes if no connection could be opened.
    pub(super) async fn pipeline(&mut self, requests: &[Request]) -> Vec<Outcome> {
        self.exchange(requests, true).await
    }

    async fn exchange(&mut self, requests: &[Request], is_recorded: bool) -> Vec<Outcome> {
        let began = Instant::now();
        let Some(mut connection) = self.take_connection().await else {
            let is_read = requests.iter().all(|request| request.op.is_read());
            let timeline = &self.worker.shared().timeline;
            timeline.record_operation(is_read, OpOutcome::Failed, began.elapsed());
            self.move_on();
            return Vec::new();
        };
        let processes = is_recorded.then(|| self.record_invocations(requests));
        let mut processes = processes.into_iter().flatten();
        let commands: Vec<&Command> = requests
            .iter()
            .flat_map(|request| &request.commands)
            .collect();
        let began = Instant::now();
        let mut broken = connection.send(&commands).await.err();
        let mut outcomes = Vec::new();
        for request in requests {
            let mut replies = Vec::new();
            while broken.is_none() && replies.len() < request.commands.len() {
                match connection.receive().await {
                    Ok(reply) => replies.push(reply),
                    Err(why) => broken = Some(why),
                }
            }
            let (outcome, why) = self.interpret(request, broken.as_ref().map_or(Ok(&replies), Err));
            self.record_end(request, processes.next(), &outcome, why.as_deref(), began);
            outcomes.push(outcome);
        }
        match broken {
            None => self.connection = Some(connection),
            Some(_) => self.move_on(),
        }
        outcomes
    }

    async fn take_connection(&mut self) -> Option<Connection> {
        match self.connection.take() {
            Some(connection) => Some(connection),
            None => Connection::open(*self.listeners.get(self.at)?).await.ok(),
        }
    }

    fn move_on(&mut self) {
        self.connection = None;
        self.at = (self.at + 1) % self.listeners.len().max(1);
    }

    /// Returns the process of each request.
    fn record_invocations(&self, requests: &[Request]) -> Vec<Process> {
        let recorder = &self.worker.shared().recorder;
        let mut processes: Vec<Process> = Vec::new();
        for (slot, request) in (0..).zip(requests) {
            let process = self.worker.process_for(slot);
            let now = Some(recorder.now_ns());
            let mut fields = json!({ "command": request.name, "node": self.at + 1 });
            if let Some(earlier) = processes.last() {
                fields["behind"] = json!(earlier.get());
            }
            let line = invoke_line(process, &request.key, &request.op, None, now);
            recorder.line(&with_fields(&line, &fields));
            processes.push(process);
        }
        processes
    }

    /// Returns a request's outcome, and the error if there was one. Counts it in the statistics.
    fn interpret(
        &self,
        request: &Request,
        replies: Result<&Vec<Reply>, &io::Error>,
    ) -> (Outcome, Option<String>) {
        let mut stats = self.worker.shared().replies.lock();
        let unexpected = match replies.map(|replies| (replies, request.outcome(replies))) {
            Ok((replies, Some(outcome))) => {
                let error = replies.iter().find_map(|reply| match reply {
                    Reply::Error(error) => Some(error.clone()),
                    _ => None,
                });
                match (&error, &outcome) {
                    (None, _) => drop(stats.listeners.insert(self.at)),
                    (Some(_), Outcome::Failed) => stats.unavailable += 1,
                    (Some(_), _) => stats.unknown += 1,
                }
                return (outcome, error);
            }
            Err(why) if why.kind() != io::ErrorKind::InvalidData => {
                stats.unanswered += 1;
                return (Outcome::Unknown, Some(why.to_string()));
            }
            Ok((replies, None)) => format!("{replies:?}"),
            Err(malformed) => malformed.to_string(),
        };
        stats.unexpected += 1;
        let (name, node) = (request.name, self.at + 1);
        let first = &mut stats.first_unexpected;
        first.get_or_insert_with(|| format!("{name} at node {node}: {unexpected}"));
        (Outcome::Unknown, Some(unexpected))
    }

    fn record_end(
        &self,
        request: &Request,
        process: Option<Process>,
        outcome: &Outcome,
        why: Option<&str>,
        began: Instant,
    ) {
        let shared = self.worker.shared();
        if let Some(process) = process {
            let now = Some(shared.recorder.now_ns());
            shared.recorder.line(&end_line(process, outcome, why, now));
        }
        let is_read = request.op.is_read();
        let done = match outcome {
            Outcome::Failed if why.is_some() => OpOutcome::Failed,
            // An aborted `EXEC` was served, like a compare-and-swap that did not match.
            Outcome::Ok(_) | Outcome::Failed => OpOutcome::Ok,
            Outcome::Unknown if is_read => OpOutcome::Failed,
            Outcome::Unknown => {
                shared.uncertain.lock().insert(request.key.clone());
                OpOutcome::Unknown
            }
        };
        let timeline = &shared.timeline;
        timeline.record_operation(is_read, done, began.elapsed());
    }
}
