//! Authentication: maps the proof of a call to an identity and its rights, using one version of the
//! access table and the deny file.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock};

use catena_proto::access::{AccessTable, Digest, Identity, Name, Rights};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::listener_rows::listener_rights;

use crate::Holder;
use crate::deny::DenyList;
use crate::password::Verifier;

static ADMIN: LazyLock<Arc<Rights>> = LazyLock::new(|| Arc::new(Rights::admin()));
static LISTENER: LazyLock<Arc<Rights>> = LazyLock::new(|| Arc::new(listener_rights()));
static NONE: LazyLock<Arc<Rights>> = LazyLock::new(Arc::default);

/// The evidence of who made a call.
#[derive(Clone, Debug)]
pub(crate) enum Proof {
    /// No credentials.
    Missing,
    /// Unusable credentials, with the reason.
    Invalid(Arc<str>),
    /// The digest of a token.
    Token(Digest),
    /// A verified certificate.
    Certificate(Holder),
    /// The caller whom a forwarding node has authenticated, with the key of its certificate.
    Forwarded {
        by: Holder,
        caller: Identity,
        key: Option<Digest>,
    },
}

/// An authenticated caller.
#[derive(Clone, Debug)]
pub(crate) struct Principal {
    pub(crate) identity: Identity,
    pub(crate) rights: Arc<Rights>,
}

/// An access table with its indexes.
#[derive(Debug)]
pub(crate) struct IndexedTable {
    pub(crate) table: Arc<AccessTable>,
    /// Users by the digest of their token. The timing of a lookup can reveal only a part of a
    /// digest, which is of no use for finding a token.
    tokens: BTreeMap<Digest, Name>,
    /// Each user's rights, computed on first use.
    rights: BTreeMap<Name, OnceLock<Arc<Rights>>>,
    pub(crate) verifiers: BTreeMap<Name, Arc<Verifier>>,
}

impl IndexedTable {
    /// Indexes a table. An unchanged password keeps its verifier, with the results so far.
    pub(crate) fn new(table: Arc<AccessTable>, old: &BTreeMap<Name, Arc<Verifier>>) -> Self {
        let (mut tokens, mut rights) = (BTreeMap::new(), BTreeMap::new());
        for (name, user) in &table.users {
            tokens.extend(user.tokens.iter().map(|token| (*token, name.clone())));
            rights.insert(name.clone(), OnceLock::new());
        }
        let mut verifiers = BTreeMap::new();
        for (name, password) in &table.accounts.passwords {
            tokens.insert(password.token, name.clone());
            let kept = old.get(name).filter(|old| old.password == *password);
            let verifier = kept.map_or_else(|| Verifier::new(*password), Arc::clone);
            verifiers.insert(name.clone(), verifier);
        }
        Self {
            table,
            verifiers,
            tokens,
            rights,
        }
    }

    fn rights(&self, name: &Name) -> Option<Arc<Rights>> {
        let user = self.table.users.get(name)?;
        let compute = || Arc::new(Rights::of(user, &self.table));
        Some(Arc::clone(self.rights.get(name)?.get_or_init(compute)))
    }
}

/// Everything that decides who a caller is.
#[derive(Debug, Default)]
pub(crate) struct Policy {
    /// `None` until the process has loaded or received a table.
    pub(crate) indexed: Option<IndexedTable>,
    /// True while the table may be outdated, so that it must not admit users.
    pub(crate) are_users_suspended: bool,
    pub(crate) deny: DenyList,
}

fn unauthenticated(why: impl Into<String>) -> Refusal {
    Refusal::new(Reason::Unauthenticated, why)
}

impl Policy {
    pub(crate) fn authenticate(&self, proof: &Proof) -> Result<Principal, Refusal> {
        let identity = match proof {
            Proof::Missing => {
                return Err(unauthenticated(
                    "the request has no credentials: send a token or a client certificate",
                ));
            }
            Proof::Invalid(why) => return Err(unauthenticated(&**why)),
            Proof::Token(digest) => {
                let name = self.users()?.tokens.get(digest).ok_or_else(|| {
                    unauthenticated("the token is unknown or revoked: ask an admin for a new one")
                })?;
                Identity::User(name.clone())
            }
            Proof::Certificate(holder) => {
                self.check_not_revoked(holder)?;
                holder.identity.clone()
            }
            Proof::Forwarded { by, caller, key } => {
                self.check_not_revoked(by)?;
                if let Some(key) = *key {
                    let identity = caller.clone();
                    self.check_not_revoked(&Holder { identity, key })?;
                }
                caller.clone()
            }
        };
        self.check_not_denied(&identity)?;
        let rights = match &identity {
            // A node asks for these rights by naming a node as its caller. Its certificate alone
            // gives none, because anonymous callers are forwarded with it.
            Identity::Node(_) if matches!(proof, Proof::Forwarded { .. }) => Arc::clone(&LISTENER),
            Identity::Node(_) | Identity::Master(_) => Arc::clone(&NONE),
            Identity::Admin(_) => Arc::clone(&ADMIN),
            Identity::User(name) => self.users()?.rights(name).ok_or_else(|| {
                unauthenticated(format!(
                    "the user {name} does not exist or was removed: see `catena user list`"
                ))
            })?,
        };
        Ok(Principal { identity, rights })
    }

    /// Returns the passwords of `users` with which `password` must be compared. A token needs none.
    pub(crate) fn verifiers(
        &self,
        users: impl Iterator<Item = Name>,
        password: &[u8],
    ) -> Vec<Arc<Verifier>> {
        let digest = Digest::of(password.trim_ascii());
        let table = self.users().ok();
        let table = table.filter(|table| !table.tokens.contains_key(&digest));
        let verifiers = users.filter_map(|user| table?.verifiers.get(&user).cloned());
        verifiers.collect()
    }

    pub(crate) fn check_not_revoked(&self, holder: &Holder) -> Result<(), Refusal> {
        let Holder { identity, key } = holder;
        let revoked = self.indexed.as_ref().map(|all| &all.table.revoked_keys);
        if self.deny.keys.contains(key) {
            let why = format!("the certificate of {identity} is revoked by the server's deny file");
            return Err(unauthenticated(why));
        }
        if revoked.is_some_and(|keys| keys.contains(key)) {
            let why = format!("the certificate of {identity} is revoked: issue a new one");
            return Err(unauthenticated(why));
        }
        self.check_not_denied(identity)
    }

    fn check_not_denied(&self, identity: &Identity) -> Result<(), Refusal> {
        if self.deny.identities.contains(identity) {
            let why = format!("{identity} is revoked by the server's deny file");
            return Err(unauthenticated(why));
        }
        Ok(())
    }

    fn users(&self) -> Result<&IndexedTable, Refusal> {
        let indexed = self.indexed.as_ref();
        indexed.filter(|_| !self.are_users_suspended).ok_or_else(|| {
            let why = "this process does not have the current users yet: retry, or use an admin \
                       certificate";
            Refusal::new(Reason::NotReady, why)
        })
    }
}
