//! Simulated client writes and session commands.

use bytes::Bytes;
use catena_proto::access::SessionOwner;
use catena_proto::op::{Command, RequestId};
use catena_proto::time::Mono;

use super::owners::Claim;
use super::world::World;
use crate::replica::{
    Input, PrereadRows, Refusal, Replica, ReplyTo, Request, SessionLimits, Submission,
};

impl World {
    /// Plays `sessions SESSIONS SLOTS`: sets the capacity of every session table, on every node.
    pub(in crate::sim) fn play_session_limits(&mut self, words: &[&str]) -> Option<()> {
        let ["sessions", sessions, slots] = words else {
            return None;
        };
        let limits = SessionLimits {
            sessions_max: sessions.parse().ok()?,
            slots_max: slots.parse().ok()?,
        };
        self.session_limits = limits;
        self.each(|world| {
            let replicas = world.nodes.values_mut().filter_map(|n| n.replica.as_mut());
            replicas.for_each(|replica| replica.limit_sessions(limits));
        });
        Some(())
    }

    /// Returns the number that the next request will get.
    #[must_use]
    pub const fn next_request(&self) -> u64 {
        self.requests_made + 1
    }

    /// Submits an anonymous request to a node, and returns its number in [`World::replies`].
    pub fn submit(&mut self, n: u64, id: Option<RequestId>, command: Command) -> u64 {
        self.submit_as(None, n, id, command)
    }

    /// Submits a request of `caller`, like [`World::submit`].
    pub fn submit_as(
        &mut self,
        caller: Option<SessionOwner>,
        n: u64,
        id: Option<RequestId>,
        command: Command,
    ) -> u64 {
        self.requests_made += 1;
        let number = self.requests_made;
        let prior = self.nodes.get(&n).and_then(|node| {
            let replica = node.replica.as_ref()?;
            let read = |key: &Bytes| Ok::<_, Refusal>(node.disk.state.row(key));
            let (as_of, full_value_max) = (replica.applied(), replica.full_value_max());
            let with_replaced = replica.needs_replaced_rows(&command);
            let prior =
                PrereadRows::read_with(&command, as_of, full_value_max, with_replaced, read);
            // Without preread rows, the head refuses with `ReadAgain`.
            prior.unwrap_or_default()
        });
        let is_retry = |replica: &Replica| id.is_some_and(|id| replica.has_executed(id));
        let head = self.nodes.get(&n).and_then(|node| node.replica.as_ref());
        let is_new = !head.is_some_and(is_retry);
        let shortages = self.settled_shortages(n).filter(|_| is_new);
        let adds_data = self.adds_data(n, &command);
        let must_refuse = is_new && self.is_short_head(n);
        if let Command::Transaction(transaction) = &command {
            self.ledger.on_request(number, id, transaction);
        }
        self.requests.insert(number, command.clone());
        if let Some(caller) = caller {
            let session = match command {
                Command::CloseSession(session) => Some(session),
                _ => id.map(|id| id.session),
            };
            self.claims.insert(number, Claim { caller, session });
        }
        let reply_to = ReplyTo {
            connection: 0,
            request: number,
        };
        let deadline = Mono::from_nanos(u64::MAX);
        let request = Request {
            reply_to,
            id,
            command,
            prior,
            deadline,
        };
        self.step(n, Input::Submissions(vec![Submission { request, caller }]));
        if must_refuse {
            self.check_floor_refusal(n, number);
        }
        if let Some((shortages, adds_data)) = shortages.zip(adds_data) {
            self.check_admission(n, number, adds_data, &shortages);
        }
        number
    }
}
