//! The connection to the etcd that is copied: its endpoints, its token and the retries. The import
//! only reads from it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Channel, Connector, quiet_channel};
use catena_proto::range::{KeyRange, printable};
use futures::future::{join_all, select_ok};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::{Code, Request, Response, Status};

use super::finish::Witnesses;
use super::pages::Stretches;
use super::{ImportError, Result};
use crate::error::Error;
use crate::limits::{KEY_BYTES_MAX, REQUEST_BYTES_MAX};
use crate::wire::auth_client::AuthClient;
use crate::wire::cluster_client::ClusterClient;
use crate::wire::kv_client::KvClient;
use crate::wire::{
    AuthenticateRequest, KeyValue, MemberListRequest, PutRequest, RangeRequest, RangeResponse,
    ResponseHeader, key_and_end,
};

/// The time for which a call is repeated, as a multiple of its time limit. It outlasts an election.
const PATIENCE_FACTOR: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum size of a response. It holds the largest page of the largest values.
pub(super) const RESPONSE_BYTES_MAX: usize = 272 << 20;

/// A cluster of etcd.
#[derive(Debug)]
pub struct Source {
    members: Vec<(String, Channel)>,
    /// The number of times that a member has failed. It selects the next one.
    failures: AtomicUsize,
    login: Option<AuthenticateRequest>,
    token: Mutex<Option<AsciiMetadataValue>>,
    /// The time limit of one attempt.
    pub(super) timeout: Duration,
    cluster_id: OnceLock<u64>,
    /// The highest current revision that a member has reported.
    revision: AtomicI64,
    /// The keys to copy.
    pub(super) keys: KeyRange,
    /// Their sizes, once this run has measured them.
    pub(super) measured: OnceLock<Stretches>,
    /// A key that the user may read, or at least the first of those to copy.
    probe: RangeRequest,
    /// The largest request that the listeners accept. Clients could not write a larger key again.
    pub request_bytes_max: usize,
}

/// Returns true if `status` is this error of etcd, whose clients know errors by their texts.
fn is(status: &Status, error: &Error) -> bool {
    status.message() == error.to_string()
}

fn describe(address: &str, status: &Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(source) = cause.source() {
        cause = source;
    }
    if cause.is::<Status>() {
        format!("{address}: {}", status.message())
    } else {
        format!("{address}: {cause}")
    }
}

impl Source {
    /// Connects to the one of `addresses` that responds first, as the user of `login` if there is one.
    ///
    /// # Errors
    /// None responds, or the user may not read the keys with `prefix`.
    pub async fn connect(
        connector: &Connector,
        addresses: &[String],
        login: Option<(String, String)>,
        prefix: &[u8],
        timeout: Duration,
    ) -> Result<Self> {
        let member = |address: &String| Ok((address.clone(), quiet_channel(connector, address)?));
        let mut members = addresses.iter().map(member).collect::<Result<Vec<_>>>()?;
        if members.len() > 1 {
            // A member that hangs would otherwise add a timeout to the clients' pause.
            let probe = async |(at, member)| match Self::new(vec![member], None, prefix, timeout)
                .revision()
                .await
            {
                Err(error @ ImportError::SourceUnavailable(_)) => Err(error),
                _ => Ok(at),
            };
            let probes = members
                .iter()
                .cloned()
                .enumerate()
                .map(|it| Box::pin(probe(it)));
            let (first, _) = select_ok(probes).await?;
            members.rotate_left(first);
        }
        let login = login.map(|(name, password)| AuthenticateRequest { name, password });
        let source = Self::new(members, login, prefix, timeout);
        source.revision().await?;
        Ok(source)
    }

    fn new(
        members: Vec<(String, Channel)>,
        login: Option<AuthenticateRequest>,
        prefix: &[u8],
        timeout: Duration,
    ) -> Self {
        let key = if prefix.is_empty() { &[0] } else { prefix };
        Self {
            members,
            failures: AtomicUsize::new(0),
            login,
            token: Mutex::default(),
            timeout,
            cluster_id: OnceLock::new(),
            revision: AtomicI64::new(0),
            keys: KeyRange::prefix(Bytes::copy_from_slice(prefix)),
            measured: OnceLock::new(),
            probe: RangeRequest {
                key: key.to_vec().into(),
                count_only: true,
                ..RangeRequest::default()
            },
            request_bytes_max: REQUEST_BYTES_MAX,
        }
    }

    /// Returns true if the source has demanded a password.
    #[must_use]
    pub fn has_login(&self) -> bool {
        self.token
            .lock()
            .as_ref()
            .is_some_and(|token| !token.is_empty())
    }

    /// Checks that a client could put `kv` into the namespace.
    pub(super) fn check_size(&self, kv: &KeyValue) -> Result<()> {
        let name = || printable(&kv.key[..kv.key.len().min(128)]);
        let bytes = kv.key.len();
        if bytes > KEY_BYTES_MAX {
            let why = format!(
                "the key {} has {bytes} bytes; at most {KEY_BYTES_MAX} are allowed",
                name()
            );
            return Err(ImportError::TooLarge(why));
        }
        let put = PutRequest {
            key: kv.key.clone(),
            value: kv.value.clone(),
            lease: kv.lease,
            ..PutRequest::default()
        };
        let (bytes, bytes_max) = (put.encoded_len(), self.request_bytes_max);
        if bytes > bytes_max {
            return Err(ImportError::PutTooLarge(name(), bytes, bytes_max));
        }
        Ok(())
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id.get().copied().unwrap_or_default()
    }

    /// Reads the current revision, linearizably.
    ///
    /// # Errors
    /// The source does not respond.
    pub async fn revision(&self) -> Result<i64> {
        let lowest = self.revision.load(Ordering::Relaxed);
        self.check_current(self.range(self.probe.clone()).await?.header, lowest)
    }

    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        let response = self.call(request, |channel, request| async {
            let mut client = KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            client.range(request).await
        });
        let response = response.await?;
        self.check(response.header)?;
        Ok(response)
    }

    /// Reads a key at `revision`, or at the current one if that is 0. Also returns the current one.
    pub(super) async fn get(&self, key: Bytes, revision: i64) -> Result<(Option<KeyValue>, i64)> {
        let request = RangeRequest {
            key,
            revision,
            ..RangeRequest::default()
        };
        let mut response = self.range(request).await?;
        Ok((response.kvs.pop(), self.check(response.header)?))
    }

    pub(super) async fn check_uncompacted(&self, revision: i64) -> Result<()> {
        let probe = self.probe.clone();
        self.range(RangeRequest { revision, ..probe })
            .await
            .map(drop)
    }

    /// Returns the number of the keys to copy. etcd reads no value for that.
    pub(super) async fn count(&self, revision: i64) -> Result<u64> {
        let (key, range_end) = key_and_end(self.keys.clone());
        let request = RangeRequest {
            key,
            range_end,
            revision,
            count_only: true,
            ..RangeRequest::default()
        };
        Ok(self.range(request).await?.count.cast_unsigned())
    }

    /// Checks that the members which respond belong to one cluster. Clusters with the same flags have
    /// the same ID, but only within one does no read get a lower revision than an earlier one, and
    /// does every member have the `witnesses`.
    pub(super) async fn check_members(&self, witnesses: &Witnesses) -> Result<()> {
        let check = async |member: &(String, Channel)| {
            let (members, login) = (vec![member.clone()], self.login.clone());
            let member = Self::new(members, login, &self.keys.start, self.timeout);
            let lowest = self.revision.load(Ordering::Relaxed);
            let header = member.range(self.probe.clone()).await?.header;
            self.check_current(header, lowest)?;
            let is_same = witnesses.are_in(&member).await? != Some(false);
            is_same.then_some(()).ok_or(ImportError::MixedSources)
        };
        let checks = self.members.iter();
        let checks = checks.map(|member| timeout(self.timeout, check(member)));
        let mut results = join_all(checks).await.into_iter().flatten();
        if results.any(|result| matches!(result, Err(ImportError::MixedSources))) {
            return Err(ImportError::MixedSources);
        }
        Ok(())
    }

    /// Returns the revision of a linearizable read that began after one had returned `lowest`.
    fn check_current(&self, header: Option<ResponseHeader>, lowest: i64) -> Result<i64> {
        let revision = self.check(header)?;
        self.revision.fetch_max(revision, Ordering::Relaxed);
        (revision >= lowest)
            .then_some(revision)
            .ok_or(ImportError::MixedSources)
    }

    /// Returns the URLs at which the members accept clients. Each must be closed to them.
    ///
    /// # Errors
    /// The source does not respond.
    pub async fn client_urls(&self) -> Result<Vec<String>> {
        let list =
            |channel, request| async { ClusterClient::new(channel).member_list(request).await };
        let members = self.call(MemberListRequest::default(), list).await?.members;
        let urls = members.into_iter().flat_map(|member| member.client_ur_ls);
        Ok(urls.collect())
    }

    /// Returns true if the source checks passwords, and refuses this one.
    pub async fn refuses_password(&self, name: &str, password: &str) -> bool {
        let (name, password) = (name.to_owned(), password.to_owned());
        let (_, channel) =
            &self.members[self.failures.load(Ordering::Relaxed) % self.members.len()];
        let mut client = AuthClient::new(channel.clone());
        let login = client.authenticate(AuthenticateRequest { name, password });
        let result = timeout(self.timeout, login).await;
        matches!(result, Ok(Err(status)) if is(&status, &Error::AuthenticationFailed))
    }

    /// Returns the revision of a response, if it is from the same cluster as the first.
    pub(super) fn check(&self, header: Option<ResponseHeader>) -> Result<i64> {
        let missing = || ImportError::SourceFailed("a response has no header".into());
        let header = header.ok_or_else(missing)?;
        if *self.cluster_id.get_or_init(|| header.cluster_id) != header.cluster_id {
            return Err(ImportError::MixedSources);
        }
        Ok(header.revision)
    }

    /// Makes the next call use another member.
    pub(super) fn try_next_member(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Sends a request until a member responds, and logs in when that is needed.
    pub(super) async fn call<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        message: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<R> {
        let deadline = Instant::now() + self.timeout * PATIENCE_FACTOR;
        let mut has_logged_in = false;
        loop {
            let failures = self.failures.load(Ordering::Relaxed);
            let (address, channel) = &self.members[failures % self.members.len()];
            let attempt = async {
                let mut request = Request::new(message.clone());
                // A member that is cut off then fails, instead of leaving a watch silent.
                let metadata = request.metadata_mut();
                metadata.insert("hasleader", MetadataValue::from_static("true"));
                if let Some(token) = self.token(channel, &mut has_logged_in).await? {
                    metadata.insert("token", token);
                }
                send(channel.clone(), request).await
            };
            let status = match timeout(self.timeout, attempt).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => Status::unavailable(format!("no response within {:?}", self.timeout)),
            };
            let why = describe(address, &status);
            match status.code() {
                Code::OutOfRange if is(&status, &Error::Compacted) => {
                    return Err(ImportError::Compacted);
                }
                // A token ends with time, and with any change of etcd's users.
                Code::Unauthenticated | Code::InvalidArgument
                    if self.login.is_some() && !has_logged_in =>
                {
                    *self.token.lock() = None;
                    continue;
                }
                Code::Unauthenticated | Code::InvalidArgument | Code::PermissionDenied => {
                    return Err(ImportError::SourceDenied(why));
                }
                Code::OutOfRange | Code::FailedPrecondition | Code::Unimplemented => {
                    return Err(ImportError::SourceFailed(why));
                }
                _ => {}
            }
            // Concurrent calls that fail together must move on by one member, and not by several.
            self.failures.fetch_max(failures + 1, Ordering::Relaxed);
            let is_wrong = self.cluster_id.get().is_none() && failures + 1 >= self.members.len();
            if is_wrong || Instant::now() >= deadline {
                return Err(ImportError::SourceUnavailable(why));
            }
            has_logged_in = false;
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn token(
        &self,
        channel: &Channel,
        has_logged_in: &mut bool,
    ) -> Result<Option<AsciiMetadataValue>, Status> {
        let known = self.token.lock().clone();
        let (None, Some(login)) = (&known, &self.login) else {
            return Ok(known.filter(|token| !token.is_empty()));
        };
        *has_logged_in = true;
        let token = match AuthClient::new(channel.clone())
            .authenticate(login.clone())
            .await
        {
            Err(status) if is(&status, &Error::AuthenticationOff) => String::new(),
            response => response?.into_inner().token,
        };
        let token = AsciiMetadataValue::try_from(token);
        let mut token = token.map_err(|_| Status::unauthenticated("the token is not text"))?;
        token.set_sensitive(true);
        *self.token.lock() = Some(token.clone());
        Ok(Some(token).filter(|token| !token.is_empty()))
    }
}
