//! The interface through which the process that owns the sockets checks credentials (K14).
//!
//! The listener reads and writes with the node's own rights, and serves much from its index. No node
//! sees the user, so every call must be checked here.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::access::{AccessTable, AccountChange, Identity, Password};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::range::KeyRange;
use catena_shares::load::Remote;
use futures::future::BoxFuture;

use crate::error::Error;

/// A right on the rows of a namespace.
#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    /// `read` on all of a range.
    Read(&'a KeyRange),
    /// `write` on one row.
    Write(&'a [u8]),
    /// `read` and `write` on all of a range.
    Delete(&'a KeyRange),
    /// `write` on some part of a range.
    WriteSome(&'a KeyRange),
    /// `read` or `write` on some part of a range.
    UseSome(&'a KeyRange),
}

/// A check of a user's name and password, which returns the user's token.
pub type Authenticator =
    Box<dyn FnOnce(String, String) -> BoxFuture<'static, Result<String, Refusal>> + Send>;

/// A check of a request's credentials against the node's current access table.
pub type AccountCheck = Box<dyn Fn() -> Result<Account, Refusal> + Send + Sync>;

/// The caller of a request about users and roles, and the node's access table.
#[derive(Debug)]
pub struct Account {
    /// `None` if the caller is anonymous.
    pub identity: Option<Identity>,
    /// The table, which is empty if the node has none.
    pub table: Arc<AccessTable>,
    /// True unless the node's `auth` mode is off.
    pub is_checked: bool,
    /// The way to change the table.
    pub changer: Arc<dyn AccountChanger>,
}

/// The means to change the users of a namespace.
pub trait AccountChanger: std::fmt::Debug + Send + Sync {
    /// Returns the stored form of a password.
    fn hash(&self, password: String) -> BoxFuture<'_, Result<Password, Refusal>>;

    /// Makes a change for `actor`, and returns once this node has it.
    fn change(
        &self,
        change: AccountChange,
        actor: Identity,
    ) -> BoxFuture<'_, Result<(), ChangeError>>;
}

/// The reason why a change of users is not known to be in effect.
#[derive(Debug)]
pub enum ChangeError {
    /// The masters have refused it, for this reason.
    Refused(String),
    /// It was not made, because the node reaches no leader.
    NoLeader,
    /// It was not made, because of the rate limit.
    Busy,
    /// It may still take effect.
    Unconfirmed,
}

/// The credentials of one connection.
pub trait Credentials {
    /// Returns the caller of a request with this token, or `None` if rights are not checked.
    ///
    /// # Errors
    /// The credentials are missing or invalid.
    fn caller(&self, token: Option<&[u8]>) -> Result<Option<Arc<dyn Caller>>, Refusal>;

    /// Returns a check of a user's name and password, or `None` if the cluster has no users.
    fn authenticator(&self) -> Option<Authenticator>;

    /// Like [`Self::caller`], for a request about users and roles.
    fn account(&self, token: Option<&[u8]>) -> AccountCheck;

    /// Returns true if the connection uses TLS.
    fn is_tls(&self) -> bool;

    /// Returns the connection's number, and the client's address.
    fn remote(&self) -> Remote;
}

/// The caller of one request.
pub trait Caller: Send + Sync {
    /// Checks a right against the current grants.
    ///
    /// # Errors
    /// The caller lacks the right, or has been revoked.
    fn check(&self, need: Need<'_>) -> Result<(), Refusal>;

    /// Returns true if the caller may read all of `range`. A false result is not logged.
    fn reads_all(&self, range: &KeyRange) -> bool;

    /// Returns a number that changes whenever a check may have another result.
    fn grants_version(&self) -> u64;

    /// Returns the user, or `None` if the caller is anonymous.
    fn user(&self) -> Option<&Identity>;

    /// Counts requests, and their bytes or those of responses, against the user's rate limits.
    fn charge_rates(&self, requests: u64, bytes: u64);

    /// Returns the time after which to ask again, while the user is above a rate limit.
    fn rate_delay(&self) -> Option<Duration>;
}

/// Returns etcd's error for a refusal. A client with a token authenticates again after it.
pub(crate) fn denied(refusal: &Refusal, has_token: bool) -> Error {
    match refusal.reason {
        Reason::Unauthenticated if has_token => Error::InvalidToken,
        Reason::Unauthenticated => Error::NoCredentials,
        Reason::PermissionDenied => Error::PermissionDenied,
        Reason::TlsRequired => Error::Refused(refusal.message.clone()),
        Reason::Invalid => Error::Invalid(refusal.message.clone()),
        Reason::Overloaded => Error::TooManyRequests,
        // The node has no users yet, so the credentials may be valid.
        _ => Error::NoLeader,
    }
}
