//! Callers whose credentials belong to a connection and not to a request, as with Redis clients.

use catena_proto::access::{Identity, Rule, Token};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::range::{KeyRange, printable};
use tonic::codegen::http::HeaderMap;

use super::{Caller, proof};
use crate::policy::{Principal, Proof};
use crate::{AuthMode, Presented, Security};

/// The user name that Redis clients send when they were given only a password.
const ANY_USER: &[u8] = b"default";

impl Security {
    /// Returns the caller that a handshake alone proves. [`Caller::renew`] checks it.
    #[must_use]
    pub fn caller_of_handshake(&self, presented: &Presented) -> Caller {
        let proof = proof(presented, Rule::Data, &HeaderMap::new());
        let is_tls = *presented != Presented::Plaintext;
        self.caller(is_tls, Rule::Data, proof).0
    }

    /// Authenticates a TLS connection with a token as its password. A `user` other than `default`
    /// must be the token's owner. Unless authorization is enforced, an invalid password gives an
    /// anonymous caller.
    ///
    /// # Errors
    /// The refusal to send. It has been counted and logged, and quotes neither argument.
    pub fn admit_password(&self, user: Option<&[u8]>, password: &[u8]) -> Result<Caller, Refusal> {
        let token = String::from_utf8_lossy(password).parse::<Token>();
        let proof = match token {
            Ok(token) => Proof::Token(token.digest()),
            Err(why) => {
                Proof::Invalid(format!("the password is wrong, and is not a token: {why}").into())
            }
        };
        let (mut caller, mut principal) = self.caller(true, Rule::Data, proof);
        if let (Some(user), Some(Identity::User(owner))) = (user, caller.identity())
            && user != ANY_USER
            && user != owner.as_str().as_bytes()
        {
            let why = "the token belongs to another user: send its owner's name, or `default`";
            (caller, principal) = self.caller(true, Rule::Data, Proof::Invalid(why.into()));
        }
        caller.check_route(principal)?;
        Ok(caller)
    }
}

impl Caller {
    /// Authenticates the same credentials with the current table.
    ///
    /// # Errors
    /// The reason why the caller's requests are refused. It is not counted, because the caller may
    /// be about to authenticate: [`Caller::recheck`] counts and logs it.
    pub fn renew(&self) -> Result<Self, Refusal> {
        let call = &self.0;
        let (caller, principal) = call
            .security
            .caller(call.is_tls, call.rule, call.proof.clone());
        match caller.objection(principal) {
            Some((AuthMode::Enforce, refusal)) => Err(refusal),
            _ => Ok(caller),
        }
    }

    /// Returns the parts of `range` that the caller may read now, in ascending order.
    #[must_use]
    pub fn readable(&self, range: &KeyRange) -> Vec<KeyRange> {
        let security = &self.0.security;
        if security.auth() != AuthMode::Enforce {
            return vec![range.clone()];
        }
        let principal = security.authenticate(&self.0.proof);
        principal.map_or_else(|_| Vec::new(), |known| known.rights.readable(range))
    }
}

/// Checks that `caller` may write some key of `range`.
///
/// # Errors
/// The refusal to send. It has been counted and logged.
pub fn check_writes_within(caller: &Caller, range: &KeyRange) -> Result<(), Refusal> {
    let refusal = match caller.permissions().principal {
        None => return Ok(()),
        Some(Err(refusal)) => refusal,
        Some(Ok(Principal { rights, .. })) if rights.may_write_within(range) => return Ok(()),
        Some(Ok(Principal { identity, .. })) => {
            let start = printable(&range.start);
            let why = format!("{identity} may write no key of `{start}`: see `catena role grant`");
            Refusal::new(Reason::PermissionDenied, why)
        }
    };
    let security = &caller.0.security;
    security.deny(security.auth(), refusal)
}
