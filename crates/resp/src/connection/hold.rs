//! A connection that was opened while its node is cut off, or while a restore loads the cluster.
//!
//! Its client must move to another node, so a command gets an error and ends the connection. But a
//! worker drops a job after such an error, and there may be no other node. So a record is kept until
//! the hold ends, and a known worker's handshake succeeds.

use std::io;
use std::net::IpAddr;

use bytes::Bytes;
use tokio::time::Instant;

use super::Connection;
use super::rates::Cost;
use super::sentinel::is_setup;
use crate::commands::{Control, Handler, Local, Spec};
use crate::reply::{ErrorKind, Reply};
use crate::transaction::Unit;

const REFUSAL: &str = "UNAVAILABLE this node is cut off from its cluster, or a restore has not \
                       finished: use another node, or try again later";

impl Connection {
    pub(super) async fn accept_while_held(
        &mut self,
        args: &mut Vec<Bytes>,
        arrived: Instant,
    ) -> io::Result<()> {
        if let Ok(spec) = self.admit(args) {
            let opens_block = matches!(spec.handler, Handler::Control(Control::Multi));
            if opens_block || self.multi.would_queue(spec) {
                return self.accept(args, arrived).await;
            }
            self.execute_pending().await?;
            if self.keep_record(spec, args, arrived) || self.prepare_record(spec, args).await {
                return Ok(());
            }
            if matches!(spec.handler, Handler::Local(Local::Sentinel)) {
                self.listener.sentinel.add_client(&self.origin());
            }
        }
        self.is_closing = true;
        let error = Reply::Error(REFUSAL.into(), ErrorKind::Unavailable);
        if let Some(refusal) = self.refusal_of(args, error) {
            self.push(Unit::Ready(refusal));
        }
        Ok(())
    }

    /// Keeps the command if it is a record or ends one. The connection then closes without a reply,
    /// so that the worker sends the record to another node if it can.
    fn keep_record(&mut self, spec: &'static Spec, args: &[Bytes], arrived: Instant) -> bool {
        let unit = self.multi.preview(spec, args, self.session.database);
        let unit = unit.filter(|_| !self.multi.is_conditional());
        let (Some(mut unit), Ok(executor)) = (unit, self.executor.clone()) else {
            return false;
        };
        executor.mark_retry(&mut unit);
        if unit.is_record() {
            let job = executor.hold_job(&mut unit, arrived);
            self.unpaid = Some(Cost::of(&unit));
            self.abandon(job.map(|job| (unit, job)), executor);
            self.multi.reset();
            self.is_closing = true;
        }
        self.is_closing
    }

    /// Runs a command with which a worker sets up its connection. Returns false if it is another one,
    /// fails, or comes from another client.
    async fn prepare_record(&mut self, spec: &Spec, args: &[Bytes]) -> bool {
        if !is_setup(args) || self.multi.is_open() {
            return false;
        }
        // The command may change the user, or name the library.
        match self.run_local(spec, args).await {
            Ok(reply) if self.may_be_worker() => self.push(Unit::Ready(reply)),
            _ => return false,
        }
        true
    }

    /// Remembers that the client's host and user have workers.
    pub(super) fn note_worker(&self) {
        self.listener.workers.add(self.origin());
    }

    /// Returns true if the client may be a worker that has only this node for its jobs.
    pub(super) fn may_be_worker(&self) -> bool {
        !self.session.is_lettuce() && self.listener.workers.contains(&self.origin())
    }

    /// Returns the client's host and user.
    pub(super) fn origin(&self) -> (IpAddr, String) {
        let host = self.session.description().from.ip();
        (host.to_canonical(), self.access.user())
    }
}
