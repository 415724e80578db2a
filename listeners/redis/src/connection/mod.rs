//! One connection: its commands in order, from the socket to the store and back.
//!
//! Commands that have arrived together are collected and executed together. A command that changes
//! or shows the connection's state first waits for those before it.

mod blocking;
mod grants;
mod kill;
mod local;
mod multi;
mod pushes;
mod scripts;
mod sentinel;
mod session;
mod subscriptions;
mod tracking;
mod wire;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use catena_shares::load::Remote;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::blocking::RETRY_DELAY;
use self::grants::Grants;
use self::multi::Multi;
use self::scripts::RecentScript;
use self::session::Session;
use self::tracking::is_caching;
pub use self::wire::Socket;
use self::wire::{Received, Wire};
use crate::commands::{self, Call, Cancellation, Control, Handler, Local, Outcome, Spec};
use crate::commit::{Executor, Meter, Pipeline, Resources};
use crate::eval::Unit;
use crate::feed::Mailbox;
use crate::info::load::Sender;
use crate::info::{Listener, Tally};
use crate::keyspace::Database;
use crate::limits::{
    GROUP_BYTES_MAX, GROUP_OPS_MAX, INPUT_WAIT_TIMEOUT, LONG_RETRY_TIMEOUT, MEMORY_EXEMPT_BYTES,
    RETRY_TIMEOUT,
};
use crate::reply::{ErrorKind, Reply};
use crate::request::{Limits, Parser, ProtocolError};
use crate::server::Phase;
use crate::{Access, Denied};

/// The most commands of a handshake. It covers a login, a name, a library, a database and a check.
const HANDSHAKE_COMMANDS_MAX: u8 = 8;

struct Connection {
    wire: Wire,
    parser: Parser,
    session: Session,
    access: Box<dyn Access>,
    resources: Arc<Resources>,
    listener: Arc<Listener>,
    tally: Tally,
    /// The user's executor, or the reason why there is no user.
    executor: Result<Executor, Denied>,
    multi: Multi,
    /// Units that wait to be executed, in order, and their size.
    pending: VecDeque<Unit>,
    pending_bytes: usize,
    pipeline: Pipeline,
    meter: Arc<Meter>,
    uncounted: Uncounted,
    recent_script: RecentScript,
    mailbox: Arc<Mailbox>,
    /// The number of confirmations in the mailbox.
    unconfirmed: usize,
    /// The user's grants at the last check for mail.
    grants: Grants,
    /// True if a pending unit may count the receivers of a message.
    may_publish: bool,
    is_closing: bool,
}

pub(crate) async fn serve(
    socket: Box<dyn Socket>,
    from: Remote,
    access: Box<dyn Access>,
    resources: Arc<Resources>,
    listener: Arc<Listener>,
    phase: watch::Receiver<Phase>,
) {
    let _open = Open::new(&resources);
    let mailbox = Mailbox::new(&resources.budget);
    let wire = Wire::new(socket, &resources.budget, phase);
    let (clients, local) = (&listener.clients, listener.node.local);
    let registration = clients.register(from, local, &mailbox, &wire.net_bytes);
    let mut connection = Connection {
        wire,
        parser: Parser::default(),
        session: Session::new(registration),
        access,
        resources: Arc::clone(&resources),
        tally: Tally::new(&listener.totals),
        listener,
        executor: Err(Denied::Rejected(String::new())),
        multi: Multi::default(),
        pending: VecDeque::new(),
        pending_bytes: 0,
        pipeline: Pipeline::default(),
        meter: Arc::default(),
        uncounted: Uncounted::default(),
        recent_script: None,
        mailbox,
        unconfirmed: 0,
        grants: Grants::default(),
        may_publish: false,
        is_closing: false,
    };
    let ran = connection.run().await;
    Box::pin(connection.close(ran, from.address)).await;
}

/// Counts an open connection.
struct Open<'a>(&'a Resources);

impl<'a> Open<'a> {
    fn new(resources: &'a Resources) -> Self {
        resources.counters.connections.increment();
        Self(resources)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.counters.connections.decrement();
    }
}

impl Connection {
    async fn run(&mut self) -> io::Result<()> {
        while !self.is_closing {
            let received = if self.expects_pushes() {
                Box::pin(self.attend(None, usize::MAX)).await?
            } else {
                self.wire.receive(&self.mailbox, usize::MAX).await?
            };
            match received {
                Received::Input => {}
                Received::Nothing => continue,
                Received::End => break,
            }
            self.authorize();
            loop {
                self.accept_input().await?;
                let parsed_to = self.wire.input.len();
                self.run_pending().await?;
                // A command that waits reads on, to notice the end of its connection.
                if self.is_closing || self.wire.input.len() == parsed_to {
                    break;
                }
            }
            // Later commands may have been sent after a `SCRIPT FLUSH` on another connection.
            self.recent_script = None;
            self.session.publish(self.multi.is_open());
            let held_bytes = self.parser.held_bytes() + self.multi.bytes();
            if !self.is_closing && !self.wire.input_charge.try_set(held_bytes) {
                Box::pin(self.wait_for_memory(held_bytes)).await;
            }
            // An idle connection must not keep its user's client open.
            self.executor = Err(Denied::Rejected(String::new()));
        }
        Box::pin(self.send_confirmations()).await
    }

    /// Takes the complete commands of the input. The last of them may stay pending.
    async fn accept_input(&mut self) -> io::Result<()> {
        let arrived = Instant::now();
        self.pipeline.arrived = Some(arrived);
        while !self.is_closing {
            // A client without credentials must not make the node buffer large commands.
            let limits = if self.is_denied() {
                &Limits::UNAUTHENTICATED
            } else {
                &Limits::AUTHENTICATED
            };
            match self.parser.next(&mut self.wire.input, limits) {
                Ok(None) => break,
                Ok(Some(args)) if self.wire.is_held() => self.turn_away(&args),
                Ok(Some(args)) => {
                    self.pipeline.has_more = !self.wire.input.is_empty();
                    self.accept(args, arrived).await?;
                }
                Err(why) => {
                    self.is_closing = why.is_fatal();
                    // A pipelined `EXEC` may follow, and must not commit without the check that its
                    // client wanted.
                    if self.parser.skipped_name().eq_ignore_ascii_case(b"watch") {
                        self.multi.lose_watch();
                    }
                    Box::pin(self.send_confirmations()).await?;
                    self.reject(Reply::error(why.to_string()));
                }
            }
            // More would not fit into one commit, and would only hold memory.
            if self.pending.len() >= GROUP_OPS_MAX || self.pending_bytes >= GROUP_BYTES_MAX {
                Box::pin(self.execute_pending()).await?;
            }
        }
        Ok(())
    }

    /// Prepares for the commands that may have arrived while an earlier one waited.
    fn on_read_ahead(&mut self) {
        // They may have been sent after a `SCRIPT FLUSH` on another connection, or a revocation.
        self.recent_script = None;
        self.authorize();
    }

    /// Stops reading until the budget covers the incomplete command and the `MULTI` block, or else
    /// gives them up.
    async fn wait_for_memory(&mut self, bytes: usize) {
        let charge = &mut self.wire.input_charge;
        // Waiters that hold memory could wait for each other.
        let patience = if charge.is_counted() {
            RETRY_TIMEOUT
        } else {
            INPUT_WAIT_TIMEOUT
        };
        if !charge.set_before(bytes, Instant::now() + patience).await {
            if self.parser.held_bytes() > MEMORY_EXEMPT_BYTES {
                self.parser.skip(ProtocolError::NoMemory);
            }
            // This frees the queued commands. The block stays open, so that the rest of them do not
            // run outside it.
            self.multi.fail();
            charge.set(self.parser.held_bytes() + self.multi.bytes());
        }
    }

    /// Takes the user's current store, which also notices a revocation.
    fn authorize(&mut self) {
        let store = self.access.store();
        // All connections share the reference counts that a new executor changes.
        if let (Ok(store), Ok(executor)) = (&store, &self.executor)
            && store.party(self.session.id()) == executor.party
        {
            return;
        }
        self.executor = store.map(|store| {
            let party = store.party(self.session.id());
            self.wire.assign(party);
            Executor {
                store,
                resources: Arc::clone(&self.resources),
                party,
                meter: Arc::clone(&self.meter),
            }
        });
    }

    /// Shows the connection's user in `CLIENT LIST`.
    fn publish_user(&mut self) {
        let user = self.executor.is_ok().then(|| self.access.user());
        self.session.set_user(user);
    }

    /// Returns true if the credentials are at fault, and not just the node's capacity.
    fn is_denied(&self) -> bool {
        matches!(self.executor, Err(Denied::Rejected(_)))
    }

    fn executor(&self) -> Result<&Executor, Reply> {
        self.executor.as_ref().map_err(|why| why.clone().into())
    }

    async fn accept(&mut self, args: Vec<Bytes>, arrived: Instant) -> io::Result<()> {
        self.resources.counters.commands.increment();
        self.tally.traces.on_received(&args);
        let resolved = commands::resolve(&args);
        if self.must_count(resolved.as_ref().ok().copied(), &args) {
            if self.access.rate_delay().is_some() {
                Box::pin(self.execute_pending()).await?;
                Box::pin(self.wait_for_rate()).await?;
            }
            self.count_commands();
        }
        let admitted = resolved.and_then(|spec| self.admit(spec));
        if self.unconfirmed > 0 && !matches!(admitted, Ok(spec) if spec.changes_subscriptions()) {
            Box::pin(self.send_confirmations()).await?;
        }
        let spec = match admitted {
            Ok(spec) => spec,
            Err(error) => {
                commands::find(&args[0]).inspect(|spec| self.tally.on_rejected(spec));
                self.refuse(&args[0], error);
                return Ok(());
            }
        };
        self.tally.on_admitted(spec, arrived);
        if !self.session.record_command(spec.name, arrived) {
            self.publish_user();
        }
        if let Some(reply) = self.reply_to_subscriber(spec, &args) {
            self.push(Unit::Ready(reply));
            return Ok(());
        }
        if let Some(tracker) = &mut self.session.tracker
            && spec.name != "client"
            && !self.multi.is_open()
        {
            tracker.on_command();
        }
        let unit = match spec.handler {
            Handler::Control(control) => return Box::pin(self.control(control, &args)).await,
            _ if self.multi.is_open() => self.multi.queue(spec, args).map(Unit::Ready),
            Handler::Data(..) => Call::new(spec, args, self.session.database).map(Unit::Call),
            Handler::Eval { .. } => Box::pin(self.unit(spec, args, self.session.database)).await,
            Handler::Local(Local::Subscribe(topic) | Local::Unsubscribe(topic)) => {
                Box::pin(self.execute_pending()).await?;
                return Box::pin(self.change_subscriptions(spec, topic, &args[1..])).await;
            }
            // A caching client sends this before each read, which must not end its pipeline.
            Handler::Local(Local::Client) if is_caching(&args) => {
                self.set_caching(&args[2]).map(Unit::Ready)
            }
            // Such a command may change the user or the protocol, or scan keys, so the commands
            // before it must have taken effect.
            Handler::List(_) | Handler::Flush(_) | Handler::Local(_) => {
                Box::pin(self.execute_pending()).await?;
                let outcome = Box::pin(self.run_local(spec, &args)).await;
                // Only a node that cannot read closes the connection here, and it may send no reply.
                if !(self.is_closing && outcome.is_err()) {
                    self.send(outcome);
                }
                return Ok(());
            }
        };
        match unit.unwrap_or_else(Unit::Ready) {
            Unit::Call(call) if call.may_block() => return Box::pin(self.run_blocking(call)).await,
            unit => self.push(unit),
        }
        Ok(())
    }

    /// Returns the command if the connection may use it.
    fn admit(&self, spec: &'static Spec) -> Result<&'static Spec, Reply> {
        match spec.handler {
            Handler::Local(Local::Auth | Local::Hello)
            | Handler::Control(Control::Quit | Control::Reset) => Ok(spec),
            // If these were refused, a block's commands could later run outside it.
            Handler::Control(Control::Multi | Control::Discard | Control::Watch)
                if !self.is_denied() =>
            {
                Ok(spec)
            }
            _ => {
                self.executor()
                    .inspect_err(|_| self.access.record_refusal())?;
                Ok(spec)
            }
        }
    }

    fn refuse(&mut self, name: &[u8], error: Reply) {
        match (commands::word(name).as_str(), error) {
            // A web page can make a browser send an HTTP request whose body holds commands.
            ("post" | "host:", _) => self.is_closing = true,
            // A client takes any reply to `EXEC` for the end of its block, so the block must end
            // here too.
            ("exec", Reply::Error(why, _)) => {
                self.multi.reset();
                let why = why.strip_prefix(b"ERR ").unwrap_or(&why);
                let text = [b"EXECABORT Transaction discarded because of: ", why].concat();
                self.push(Unit::Ready(Reply::raw_error(text)));
            }
            (_, error) => self.reject(error),
        }
    }

    /// Replies with an error that also makes an open `MULTI` block fail.
    fn reject(&mut self, error: Reply) {
        self.multi.fail();
        // Clients match replies to commands by their order, so even an error waits for those before
        // it.
        self.push(Unit::Ready(error));
    }

    /// Returns the unit of a data command, a listing or a script.
    async fn unit(
        &mut self,
        spec: &'static Spec,
        args: Vec<Bytes>,
        database: Database,
    ) -> Result<Unit, Reply> {
        match spec.handler {
            Handler::Eval { by, is_read_only } => self.eval(args, by, is_read_only, database).await,
            Handler::List(lister) => Ok(Unit::List(self.query(lister, &args, database)?.into())),
            _ => Call::new(spec, args, database).map(Unit::Call),
        }
    }

    fn push(&mut self, unit: Unit) {
        self.tally.on_queued(&unit, self.multi.is_open());
        self.plan_for(&unit);
        self.pending_bytes += unit.bytes();
        self.pending.push_back(unit);
    }

    /// Sends a reply at once. No unit may be pending.
    fn send(&mut self, outcome: Outcome) {
        self.reply(&outcome.unwrap_or_else(|error| error), Instant::now());
    }

    /// Sends and counts the reply to the oldest command that has none.
    fn reply(&mut self, reply: &Reply, now: Instant) {
        let bytes = self.wire.send(reply, self.session.protocol);
        self.count_reply(reply, bytes, now);
    }

    fn count_reply(&mut self, reply: &Reply, bytes: usize, now: Instant) {
        let sender = Sender {
            load: &self.resources.load,
            registration: &self.session.registration,
            access: &*self.access,
        };
        self.tally.on_reply(reply, bytes, now, &sender);
    }

    /// Runs the pending units, and checks the user again for the command that follows.
    async fn execute_pending(&mut self) -> io::Result<()> {
        self.run_pending().await?;
        self.authorize();
        Ok(())
    }

    async fn run_pending(&mut self) -> io::Result<()> {
        if self.may_publish || self.session.tracker.is_some() {
            Box::pin(self.prepare_feed()).await;
        }
        let mut has_waited = false;
        loop {
            let is_ready = |unit: &mut Unit| matches!(unit, Unit::Ready(_));
            while let Some(Unit::Ready(reply)) = self.pending.pop_front_if(is_ready) {
                self.reply(&reply, Instant::now());
            }
            // The next commit may take long, so the client gets the replies so far. One that reads
            // none is stopped here before it causes more.
            if has_waited || self.wire.has_backlog() {
                self.wire.make_room().await?;
            }
            // The commands were admitted before the size of their replies was known.
            if self.count_replies() > MEMORY_EXEMPT_BYTES && !self.pending.is_empty() {
                Box::pin(self.wait_for_rate()).await?;
            }
            if self.pending.is_empty() {
                self.pending_bytes = 0;
                if let Some(tracker) = &mut self.session.tracker {
                    Box::pin(tracker.after_run()).await;
                }
                return Ok(());
            }
            // A pipeline may run for long after it has arrived.
            self.authorize();
            // The long waits of a pipeline's commands would add up.
            let is_alone = self.pending.len() == 1 && !has_waited && !self.pipeline.has_more;
            if let Some(unit) = self
                .pending
                .pop_front_if(|unit| is_alone && unit.is_repeatable())
            {
                let reply = Box::pin(self.run_patiently(unit)).await;
                self.send(Ok(reply));
                continue;
            }
            match &self.executor {
                Ok(executor) => {
                    let replies = executor.run(&mut self.pending, &mut self.pipeline).await;
                    let now = Instant::now();
                    for reply in replies {
                        self.reply(&reply, now);
                    }
                }
                Err(why) => self.pending[0] = Unit::Ready(why.clone().into()),
            }
            has_waited = !self.pending.is_empty();
        }
    }
}

/// Returns the error that ends a connection whose input has ended while its commands waited. They
/// get no reply, so that a client that is still there sends them to another node.
fn dropped() -> io::Error {
    io::ErrorKind::UnexpectedEof.into()
}

/// The end of a connection.
impl Connection {
    /// Closes the socket after the connection `ran`.
    async fn close(self, ran: io::Result<()>, from: SocketAddr) {
        if ran.is_err() {
            self.invalidate_redirected();
        }
        // Closing the socket may take long, and the subscriptions must not count meanwhile.
        self.mailbox.close("the connection has ended");
        drop(self.session);
        let ended = match ran {
            Err(why) if why.kind() != dropped().kind() => Err(why),
            _ => self.wire.close().await,
        };
        match ended {
            Err(why)
                if matches!(
                    why.kind(),
                    io::ErrorKind::TimedOut | io::ErrorKind::ConnectionAborted
                ) =>
            {
                tracing::info!(%from, %why, "closed the connection of a Redis client");
            }
            Err(why) => tracing::debug!(%from, %why, "a Redis client's connection broke"),
            Ok(()) => {}
        }
    }
}

/// Repeatable writes, which are retried for as long as a blocking pop.
///
/// A client may give up meanwhile and send its command again, which is why other writes have a
/// shorter limit. No further attempt begins once the connection has closed, or another command waits
/// behind the write.
impl Connection {
    /// Runs `unit`, while no other one is pending, and returns its reply.
    async fn run_patiently(&mut self, unit: Unit) -> Reply {
        let executor = match &self.executor {
            Ok(executor) => executor,
            Err(why) => return why.clone().into(),
        };
        let cancellation = Arc::<Cancellation>::default();
        let running = async {
            loop {
                let mut units = VecDeque::from([unit.cancelable(&cancellation)]);
                let reply = executor.run(&mut units, &mut self.pipeline).await.remove(0);
                // Only these errors prove that the attempt has had no effect, and may pass soon.
                let Reply::Error(_, ErrorKind::Unavailable | ErrorKind::NodeBusy) = reply else {
                    return reply;
                };
                sleep(RETRY_DELAY).await;
                if cancellation.is_abandoned() {
                    return reply;
                }
            }
        };
        let input_or_end = async {
            while let Ok(Received::Nothing) = self.wire.receive(&self.mailbox, usize::MAX).await {}
        };
        let giving_up = async {
            let _ = timeout(LONG_RETRY_TIMEOUT, input_or_end).await;
            cancellation.abandon();
            std::future::pending().await
        };
        let reply = tokio::select! {
            biased;
            reply = running => reply,
            never = giving_up => never,
        };
        self.on_read_ahead();
        reply
    }
}

/// The commands of one connection that do not count toward the limits yet.
#[derive(Debug)]
struct Uncounted {
    /// The number of further commands that may belong to the handshake, which never counts.
    handshake_left: u8,
    /// The commands of the open block, and their size.
    commands: u64,
    bytes: usize,
}

impl Default for Uncounted {
    fn default() -> Self {
        Self {
            handshake_left: HANDSHAKE_COMMANDS_MAX,
            commands: 0,
            bytes: 0,
        }
    }
}

/// A user's limits on requests and bytes per second. They are counted here, because the nodes see
/// only the reads and commits that the commands of many connections share.
///
/// Above a limit, a command waits for as long as its client does, and is never refused. A block
/// waits and counts as a whole, when it ends.
impl Connection {
    /// Takes the next command, whose `spec` is `None` if it is invalid. Returns true if it must now
    /// wait for the limits, and then count.
    fn must_count(&mut self, spec: Option<&Spec>, args: &[Bytes]) -> bool {
        let uncounted = &mut self.uncounted;
        if uncounted.handshake_left > 0 && spec.is_some_and(|spec| spec.is_handshake(args)) {
            uncounted.handshake_left -= 1;
            return false;
        }
        uncounted.handshake_left = 0;
        uncounted.commands += 1;
        uncounted.bytes += args.iter().map(Bytes::len).sum::<usize>();
        let joins_block = |spec: &Spec| match spec.handler {
            Handler::Control(Control::Multi) => !self.multi.is_open(),
            _ => self.multi.would_queue(spec),
        };
        !spec.is_some_and(joins_block)
    }

    /// Counts the last command, or the block that it ends.
    fn count_commands(&mut self) {
        let commands = std::mem::take(&mut self.uncounted.commands);
        let bytes = std::mem::take(&mut self.uncounted.bytes);
        self.access.charge_rates(commands, bytes as u64);
    }

    /// Counts the replies since the last call, and returns their size.
    fn count_replies(&mut self) -> usize {
        let bytes = std::mem::take(&mut self.wire.uncounted_bytes);
        if bytes > 0 && self.uncounted.handshake_left == 0 {
            self.access.charge_rates(0, bytes as u64);
        }
        bytes
    }

    /// Waits until the user is within its limits. Fails if the input ends first, because the client
    /// may have sent the waiting commands again, and newer ones after them.
    async fn wait_for_rate(&mut self) -> io::Result<()> {
        let began = Instant::now();
        let held_bytes = self.uncounted.bytes + self.pending_bytes + self.parser.held_bytes();
        // The command of a revoked user goes on to get its error.
        while let Some(delay) = self.access.rate_delay().filter(|_| !self.is_denied()) {
            let until = Instant::now() + delay;
            while Instant::now() < until {
                let input_max = self.wire.read_ahead_max(began, held_bytes);
                // Pushes must not overtake the replies of pending units.
                if self.pending.is_empty() {
                    self.attend(Some(until), input_max).await?;
                } else {
                    let receiving = self.wire.receive(&self.mailbox, input_max);
                    timeout_at(until, receiving).await.ok().transpose()?;
                }
                if self.wire.has_ended() {
                    return Err(dropped());
                }
            }
            self.on_read_ahead();
            self.tally.traces.on_resumed(Instant::now());
        }
        Ok(())
    }
}
