//! Admission: the one step that turns a parsed request into one that a handler accepts.
//!
//! ```text
//! parsed ── admit ─▶ Admitted ─▶ routed, read, logged or forwarded
//!                    │     ▲
//!                  wait  readmit
//!                    ▼     │
//!                    Waiting
//! ```
//!
//! Only this module can construct an [`Admitted`] or check a right. It must not wait, route or read
//! rows. The Redis and etcd listeners are SDK clients, so what they read and write passes here too.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use catena_composite::{DATABASE_ROWS, Generation, Seal, may_be_header};
use catena_proto::access::{Action, Identity, SessionOwner};
use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::call::{
    CallBody, CloseSessionCall, DeleteRangeCall, GetCall, Header, OpenSessionCall, RoutesCall,
    ScanCall, StaleBound,
};
use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::Seq;
use catena_proto::limits::DELETE_RANGE_KEYS_MAX;
use catena_proto::op::{Command, Expect, RequestId, WriteOp};
use catena_proto::standby::refusal_of_standby;
use catena_proto::transaction::batch_of;
use catena_proto::watch::WatchCall;
use catena_security::{AuthMode, Caller, Permissions, Security, client_number};
use catena_shares::load::Remote;
use catena_shares::{Party, Source};
use tonic::metadata::MetadataMap;

use super::load::{NativeClient, named_keys};
use super::{ServerContext, rate_cost};
use crate::space::quota::runtime::users::UserRate;

/// Distinguishes the number of a pipe from that of a gRPC connection.
const PIPE_BIT: u64 = 1 << 63;

type Verdict = Result<(), Refusal>;

/// A request that may be served. Its keys cannot be changed.
#[derive(Clone, Debug)]
pub(crate) struct Admitted<T>(T);

/// An admitted request that waits, and needs a [`Recheck`] before a handler accepts it again.
pub(crate) struct Waiting<T>(T);

/// An admitted [`CallBody`], divided for the handlers of a pipe.
pub(super) enum AdmittedBody {
    Get(Admitted<Bytes>, Option<StaleBound>),
    Scan(Admitted<Box<ScanCall>>),
    Command(Admitted<Command>, Option<RequestId>),
}

/// The user and the connection from which requests come.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    caller: Caller,
    /// The clients of a listener or a forwarding node share one connection.
    party: Party,
    /// The client's own connection; `None` if the requests come from a node or a listener.
    remote: Option<Remote>,
}

/// A sender's rights, looked up once for all requests of a frame.
pub(super) struct FrameRights<'a> {
    sender: &'a Sender,
    permissions: Permissions<'a>,
    rate: Option<Arc<UserRate>>,
}

/// The second check, after a wait. A client can make a read wait for minutes, and so for values
/// that are written after its grant was revoked.
pub(super) struct Recheck<'a>(Option<Permissions<'a>>);

impl ServerContext {
    /// Admits a gRPC call. If it is a scan or a watch, the transport ends its stream once the grant
    /// is revoked.
    pub(super) fn admit<T: Parsed>(
        &self,
        sender: &Sender,
        request: T,
    ) -> Result<Admitted<T>, Refusal> {
        self.record(sender, &request);
        let request = self.decide(sender, request, |action| sender.caller.authorize(action))?;
        self.count(self.rate_of(sender).as_deref(), &*request)?;
        Ok(request)
    }

    /// Admits the gets of one call. A rate limit decides once, because it may allow fewer at a time.
    pub(super) fn admit_gets(
        &self,
        sender: &Sender,
        gets: Vec<GetCall>,
    ) -> Result<Vec<Admitted<GetCall>>, Refusal> {
        let mut rights = self.rights_of(sender);
        if let Some(rate) = rights.rate.take() {
            self.spend(
                &rate,
                gets.len(),
                gets.iter().map(|get| get.key.len()).sum(),
            )?;
        }
        gets.into_iter()
            .map(|get| self.admit_in(&rights, get))
            .collect()
    }

    pub(super) fn rights_of<'a>(&self, sender: &'a Sender) -> FrameRights<'a> {
        FrameRights {
            sender,
            permissions: sender.caller.permissions(),
            rate: self.rate_of(sender),
        }
    }

    /// Returns the rate limits against which the sender's requests and responses count.
    pub(super) fn rate_of(&self, sender: &Sender) -> Option<Arc<UserRate>> {
        self.quotas.users.of_caller(&sender.caller)
    }

    /// Counts a request as load, whether or not it will be admitted.
    #[inline]
    fn record<T: Parsed>(&self, sender: &Sender, request: &T) {
        let Some(client) = sender.client().filter(|_| T::IS_RATE_LIMITED) else {
            return;
        };
        let record = |key: &[u8]| self.load.record(&client, [key].into_iter(), 1, key.len());
        let _ = request.each_action(|action| {
            match action {
                Action::Get(key) => record(key),
                Action::Scan(range) | Action::Watch(range) | Action::DeleteRange(range) => {
                    record(&range.start);
                }
                Action::Command(command) => {
                    let bytes = rate_cost::bytes_of(command);
                    self.load.record(&client, named_keys(command), 1, bytes);
                }
            }
            Ok(())
        });
    }

    /// Counts a request against its user's rate limits, or refuses it.
    #[inline]
    fn count<T: Parsed>(&self, rate: Option<&UserRate>, request: &T) -> Verdict {
        let Some(rate) = rate.filter(|_| T::IS_RATE_LIMITED) else {
            return Ok(());
        };
        request.each_action(|action| {
            let bytes = match action {
                Action::Get(key) => key.len(),
                Action::Command(command)
                    if rate_cost::serves_lock(command) && rate.take_exemption() =>
                {
                    return Ok(());
                }
                Action::Command(command) => rate_cost::bytes_of(command),
                Action::Scan(range) | Action::Watch(range) | Action::DeleteRange(range) => {
                    range.start.len()
                }
            };
            self.spend(rate, 1, bytes)
        })
    }

    fn spend(&self, rate: &UserRate, requests: usize, bytes: usize) -> Verdict {
        let record = |refusal: &Refusal| self.metrics.record_refusal(refusal.reason.as_str());
        rate.check().inspect_err(record)?;
        rate.charge(requests as u64, bytes as u64);
        Ok(())
    }

    /// Admits one request of a frame.
    pub(super) fn admit_in<T: Parsed>(
        &self,
        frame: &FrameRights<'_>,
        request: T,
    ) -> Result<Admitted<T>, Refusal> {
        self.record(frame.sender, &request);
        let request = self.decide(frame.sender, request, |action| {
            frame.permissions.check(action)
        })?;
        self.count(frame.rate.as_deref(), &*request)?;
        Ok(request)
    }

    /// Admits a part of a consistent scan, on a route that only nodes may call. The node that runs
    /// the scan has checked the client's grants.
    pub(super) fn admit_from_peer(
        &self,
        peer: &Sender,
        scan: ScanCall,
    ) -> Result<Admitted<ScanCall>, Refusal> {
        self.decide(peer, scan, |_| Ok(()))
    }

    /// Decides on a request, once on each node that it reaches. A rule about who may send what
    /// belongs here: the actions have the request's keys and values.
    #[inline]
    fn decide<T: Parsed>(
        &self,
        sender: &Sender,
        mut request: T,
        check_grants: impl Fn(Action<'_>) -> Verdict,
    ) -> Result<Admitted<T>, Refusal> {
        if let Some(command) = request.command_mut() {
            spare_swept_rows(command, || self.seal());
        }
        if self.topology.mode.is_standby() {
            // The follower may do what a restore may.
            let restore = Command::RaiseVersions(Seq::ZERO.into());
            request.each_action(|_| {
                if !sender.caller.follower().is_some() {
                    return Err(refusal_of_standby());
                }
                check_grants(Action::Command(&restore))
            })?;
        }
        let verdict = request.each_action(|action| match action {
            Action::Command(command) => {
                check_grants(action).and_then(|()| self.check_collection_rows(sender, command))
            }
            _ => check_grants(action),
        });
        verdict.inspect_err(|refusal| sender.log_refusal(refusal))?;
        Ok(Admitted(request))
    }

    fn seal(&self) -> Seal {
        Seal::new(self.identity.cluster.to_bytes())
    }

    /// Refuses a client's own write of a row behind a Redis key. The key's grant covers those rows,
    /// because a listener writes them as the user.
    fn check_collection_rows(&self, sender: &Sender, command: &Command) -> Verdict {
        let touched = touched_by(command, || self.seal());
        if touched.stray_part {
            let why = "the row is a part of a Redis collection: change it with a Redis command, \
                       or delete the collection's key";
            return Err(Refusal::new(Reason::Invalid, why));
        }
        // A node forwards only what it has admitted, or what its listener has written.
        let is_forged = touched.notification && !sender.caller.is_forwarded();
        // In the other modes, a listener's anonymous clients look like native ones.
        if is_forged && self.security.auth() == AuthMode::Enforce {
            let why = "only a node may write the row of a Redis key's notifications: leave it out";
            return Err(Refusal::new(Reason::PermissionDenied, why));
        }
        Ok(())
    }
}

impl Sender {
    pub(super) fn of_call<T>(request: &tonic::Request<T>) -> Self {
        let remote = catena_transport::remote_of(request.extensions());
        let number = remote.map_or(0, |remote| remote.connection);
        Self::new(Caller::of(request), number, remote)
    }

    pub(super) fn of_pipe(caller: Caller, number: u64, remote: Option<Remote>) -> Self {
        Self::new(caller, number | PIPE_BIT, remote)
    }

    fn new(caller: Caller, connection: u64, remote: Option<Remote>) -> Self {
        let party = Party::new(caller.data_identity(), connection);
        let remote = remote.filter(|_| !caller.is_relayed());
        Self {
            caller,
            party,
            remote,
        }
    }

    /// Returns the client, if it has sent its requests to this node itself.
    #[inline]
    pub(super) fn client(&self) -> Option<NativeClient<'_>> {
        Some(NativeClient(self.remote.as_ref()?, self.caller.identity()))
    }

    /// Returns the party whose share of queues and budgets the sender uses.
    pub(crate) const fn party(&self) -> Party {
        self.party
    }

    /// Returns the party and its client, for recording a cost.
    pub(super) fn source(&self) -> Source {
        let (party, client) = (self.party, client_number(&self.caller));
        Source { party, client }
    }

    /// Returns the user, or `None` if the sender is anonymous.
    pub(super) fn user(&self) -> Option<&Identity> {
        self.caller.data_identity()
    }

    /// Returns the owner of the sessions that the sender opens and uses.
    pub(super) fn session_owner(&self) -> Option<SessionOwner> {
        self.caller.session_owner()
    }

    /// Names the user in a forwarded request, which its receiver admits again.
    pub(crate) fn forward(&self, metadata: &mut MetadataMap) {
        self.caller.forward(metadata);
    }

    pub(super) fn recheck(&self) -> Recheck<'_> {
        Recheck(Some(self.caller.permissions()))
    }

    /// Returns a second check that does nothing unless grants are enforced. A get can wait many
    /// times, and a denial that is only logged would count each time.
    pub(super) fn recheck_if_enforced(&self, security: &Security) -> Recheck<'_> {
        Recheck((security.auth() == AuthMode::Enforce).then(|| self.caller.permissions()))
    }

    /// Waits until the grant for `request` is revoked. Returns `None` if grants are not enforced.
    pub(super) async fn revoked<T: Parsed>(
        &self,
        security: &Security,
        request: &Admitted<T>,
    ) -> Option<Refusal> {
        let mut changes = (security.auth() == AuthMode::Enforce).then(|| security.changes())?;
        loop {
            if let Err(refusal) = self.recheck().confirm(request) {
                return Some(refusal);
            }
            changes.changed().await.ok()?;
        }
    }

    #[cold]
    fn log_refusal(&self, refusal: &Refusal) {
        let (user, connection, reason) =
            (self.user(), self.party.connection, refusal.reason.as_str());
        tracing::debug!(?user, ?connection, reason, "request not admitted");
    }
}

impl FrameRights<'_> {
    /// Restricts a turn to the keys that its sender may write, before it enters the head's queue.
    pub(super) fn restrict(&self, command: &mut Admitted<Command>) {
        if let Command::Turn(turn) = &mut command.0 {
            self.permissions.restrict(turn);
        }
    }
}

impl Recheck<'_> {
    /// Admits a request again after it has waited.
    pub(super) fn readmit<T: Parsed>(&self, request: Waiting<T>) -> Result<Admitted<T>, Refusal> {
        let request = Admitted(request.0);
        self.confirm(&request).map(|()| request)
    }

    /// Checks that a request which has waited inside its handler may get the rows that it has read.
    pub(super) fn confirm<T: Parsed>(&self, request: &Admitted<T>) -> Verdict {
        match &self.0 {
            Some(permissions) => request.each_action(|action| permissions.check(action)),
            None => Ok(()),
        }
    }
}

impl<T: Parsed> Admitted<T> {
    pub(super) fn into_inner(self) -> T {
        self.0
    }

    pub(super) fn wait(self) -> Waiting<T> {
        Waiting(self.0)
    }
}

impl Admitted<CallBody> {
    /// Returns the bound of a stale read. It may be changed, because no right depends on it.
    pub(super) fn stale_mut(&mut self) -> Option<&mut StaleBound> {
        match &mut self.0 {
            CallBody::Get { stale, .. } => stale.as_mut(),
            CallBody::Scan(scan) => scan.stale.as_mut(),
            CallBody::Command { .. } => None,
        }
    }

    pub(super) fn divide(self) -> AdmittedBody {
        match self.0 {
            CallBody::Get { key, stale } => AdmittedBody::Get(Admitted(key), stale),
            CallBody::Scan(scan) => AdmittedBody::Scan(Admitted(scan)),
            CallBody::Command { request, command } => {
                AdmittedBody::Command(Admitted(command), request)
            }
        }
    }
}

impl Admitted<OpenSessionCall> {
    pub(super) const fn command(&self) -> Admitted<Command> {
        Admitted(Command::OpenSession)
    }
}

impl Admitted<CloseSessionCall> {
    pub(super) const fn command(&self) -> Admitted<Command> {
        Admitted(Command::CloseSession(self.0.session))
    }
}

impl Admitted<DeleteRangeCall> {
    /// Returns the scan that finds the first keys to delete.
    pub(super) fn scan(&self, header: Header) -> Admitted<ScanCall> {
        Admitted(ScanCall {
            header,
            range: self.range.clone(),
            limit: Some(DELETE_RANGE_KEYS_MAX),
            reverse: false,
            stale: None,
            keys_only: true,
            one_moment: false,
        })
    }

    /// Returns the command that deletes those of `keys` that are in the range.
    pub(super) fn removal(&self, keys: impl Iterator<Item = Bytes>) -> Admitted<Command> {
        let mut batch = Batch::default();
        batch.changes.extend(keys.map(|key| Change {
            key,
            op: ChangeOp::Delete,
        }));
        batch
            .changes
            .retain(|change| self.range.contains(&change.key));
        // A plain batch would keep the shard from being split automatically.
        Admitted(Command::Transaction(batch.into()))
    }
}

impl<T> Deref for Admitted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Deref for Waiting<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// A waiting request may be changed, because it is checked again.
impl<T> DerefMut for Waiting<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

/// A parsed request.
pub(crate) trait Parsed {
    /// False if a user's rate limits must not refuse the request.
    const IS_RATE_LIMITED: bool = true;

    /// Calls `check` with everything that the request does, up to the first refusal.
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict;

    /// Returns the command of a write.
    fn command_mut(&mut self) -> Option<&mut Command> {
        None
    }
}

/// A client's report, for the audit log, that it has run commands like `command` on `range`.
pub(super) struct ReportedOperation {
    pub(super) range: KeyRange,
    pub(super) command: Command,
}

impl Parsed for ReportedOperation {
    const IS_RATE_LIMITED: bool = false;

    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        check(Action::Scan(&self.range))?;
        check(Action::Command(&self.command))
    }
}

impl Parsed for CallBody {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        check(match self {
            Self::Get { key, .. } => Action::Get(key),
            Self::Scan(scan) => Action::Scan(&scan.range),
            Self::Command { command, .. } => Action::Command(command),
        })
    }

    fn command_mut(&mut self) -> Option<&mut Command> {
        match self {
            Self::Command { command, .. } => Some(command),
            Self::Get { .. } | Self::Scan(_) => None,
        }
    }
}

/// The key of a get on a pipe.
impl Parsed for Bytes {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        check(Action::Get(self))
    }
}

impl Parsed for GetCall {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        check(Action::Get(&self.key))
    }
}

impl Parsed for ScanCall {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        check(Action::Scan(&self.range))
    }
}

impl Parsed for Box<ScanCall> {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        ScanCall::each_action(self, check)
    }
}

impl Parsed for WatchCall {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        check(Action::Watch(&self.range))
    }
}

impl Parsed for DeleteRangeCall {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        check(Action::DeleteRange(&self.range))
    }
}

impl Parsed for Command {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        check(Action::Command(self))
    }

    fn command_mut(&mut self) -> Option<&mut Command> {
        Some(self)
    }
}

impl Parsed for OpenSessionCall {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        Command::OpenSession.each_action(check)
    }
}

impl Parsed for CloseSessionCall {
    fn each_action(&self, check: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        Command::CloseSession(self.session).each_action(check)
    }
}

/// Routes need no grant: the transport has authenticated their caller.
impl Parsed for RoutesCall {
    fn each_action(&self, _: impl Fn(Action<'_>) -> Verdict) -> Verdict {
        Ok(())
    }
}

/// The rows behind Redis keys that a command writes, which are protected from native writes.
///
/// A native scan shows the element rows of a collection, so a program may delete them like other
/// keys. The collection would then lack elements, and a lookup of one could not notice that. The
/// same happens if a program puts an earlier header back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Touched {
    /// It puts a row that subscribers take for keyspace notifications.
    pub(super) notification: bool,
    /// It changes an element, or puts a header that has element rows, without a condition on that
    /// header or on its generation's fence. Every writer that knows collections has one.
    pub(super) stray_part: bool,
}

/// The new contents of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Written<'a> {
    Deletion,
    Value(&'a Bytes),
    /// A change that depends on the old row.
    Derived,
}

pub(super) fn touched_by(command: &Command, seal: impl Fn() -> Seal) -> Touched {
    let (mut touched, batch) = (Touched::default(), batch_of(command));
    let mut conditions: Option<BTreeSet<&[u8]>> = None;
    let mut has_condition = |key: &[u8]| {
        let keys = conditions.get_or_insert_with(|| {
            let conditions = batch.iter().flat_map(|batch| &batch.conditions);
            conditions.map(|condition| &condition.key[..]).collect()
        });
        keys.contains(key)
    };
    let mut visit = |key: &Bytes, written: Written<'_>| {
        if !DATABASE_ROWS.contains(key) {
            return;
        }
        match (seal().element(key), written) {
            (Some(row), _) if row.generation == Generation::EVENTS => {
                touched.notification |= written != Written::Deletion;
            }
            (Some(row), _) => {
                touched.stray_part |=
                    !(row.name.is_empty() || has_condition(row.key) || has_condition(row.prefix));
            }
            (None, Written::Value(value)) if may_be_header(value) && !has_condition(key) => {
                let generation = seal().open(key, value).and_then(|header| header.generation);
                let fence = generation.map(|generation| seal().element_prefix(key, generation));
                touched.stray_part |= fence.is_some_and(|fence| !has_condition(&fence));
            }
            (None, _) => {}
        }
    };
    if let Command::Write { key, op } = command {
        let written = match op {
            WriteOp::Delete => Written::Deletion,
            WriteOp::Put { value } | WriteOp::Cas { value, .. } => Written::Value(value),
            WriteOp::Incr { .. } | WriteOp::Append { .. } => Written::Derived,
        };
        visit(key, written);
    }
    for change in batch
        .iter()
        .flat_map(|batch| batch.changes.iter().chain(&batch.otherwise))
    {
        let written = match &change.op {
            ChangeOp::Delete => Written::Deletion,
            ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => {
                Written::Value(value)
            }
            ChangeOp::Incr { .. } | ChangeOp::Append { .. } | ChangeOp::SetTtl { .. } => {
                Written::Derived
            }
        };
        visit(&change.key, written);
    }
    touched
}

/// Removes the rows that belong to the sweeper from a batch of nothing but deletes. The range delete
/// of an SDK before 0.6 sends such batches, and must neither fail nor corrupt a collection.
pub(super) fn spare_swept_rows(command: &mut Command, seal: impl Fn() -> Seal) {
    let batch: &mut Batch = match command {
        Command::Batch(batch) => batch,
        Command::Transaction(transaction) => &mut transaction.batch,
        _ => return,
    };
    let only_deletes = batch.count() == batch.changes.len()
        && batch
            .changes
            .iter()
            .all(|change| change.op == ChangeOp::Delete);
    let Some(first) = batch.changes.first().filter(|_| only_deletes) else {
        return;
    };
    let (key, seal) = (first.key.clone(), seal());
    batch.changes.retain(|change| !seal.is_swept(&change.key));
    // The first key chooses the shard, and a batch must not be empty. This condition decides nothing.
    if batch.first_key() != Some(&key) {
        let expect = Expect::Present;
        batch.conditions.push(Condition { key, expect });
        batch.otherwise.clone_from(&batch.changes);
    }
}
