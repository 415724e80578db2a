//! Authorization: identities, the access table, and the rules for routes and keys.
//!
//! Every decision is a function of a local copy of the [`AccessTable`], so none needs a master.
//! Authentication, which maps a certificate or token to an [`Identity`], is in `catena-security`.

mod accounts;
mod change;
mod etcd;
mod identity;
mod rights;
mod routes;
mod table;
mod token;

pub use self::accounts::{AccountChange, AccountError, Accounts, Password};
pub use self::change::{AccessChange, AccessError};
pub use self::etcd::{ETCD_NAMESPACE_DEFAULT, ETCD_ROOT, EtcdChange, EtcdUsers, stored_names};
pub use self::identity::{Identity, Name, NameError, SessionOwner};
pub use self::rights::{Action, Denied, RESP_INTERNAL_PREFIX, Rights};
pub use self::routes::{GRPC_ROUTES, Route, Rule, grpc_route, http_rule, is_console_path};
pub use self::table::{
    ADMIN_ROLE, AccessTable, AccessVersion, Grant, MONITOR_ROLE, Role, TABLE_BYTES_MAX, TOKENS_MAX,
    User,
};
pub use self::token::{Digest, DigestError, Token, TokenError};

/// The metadata key or HTTP header that carries a token, as `Bearer TOKEN`.
pub const AUTHORIZATION_HEADER: &str = "authorization";
/// The metadata key in which a forwarding node names the caller. Only a node's certificate makes it
/// valid.
pub const FORWARDED_FOR_HEADER: &str = "catena-forwarded-for";
/// The metadata key with the key digest of a forwarded caller's certificate, so that the receiver
/// can apply a revocation that the forwarding node lacks.
pub const FORWARDED_KEY_HEADER: &str = "catena-forwarded-key";
/// Maximum roles or grants in one change of the access table, which bounds the size of its event.
pub const CHANGE_ITEMS_MAX: usize = 256;
