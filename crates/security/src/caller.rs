//! The caller of one request, and the checks of its route and keys in each mode.
//!
//! A caller keeps its proof and not its rights, so every check uses the current access table.

use std::sync::{Arc, OnceLock};

use catena_proto::access::{
    AUTHORIZATION_HEADER, Action, FORWARDED_FOR_HEADER, FORWARDED_KEY_HEADER, Identity, Rule,
    SessionOwner, Token,
};
use catena_proto::call::{CLIENT_HEADER, FOLLOWER_HEADER, FORWARDED_HEADER, LISTENER_HEADER};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::range::{KeyRange, printable};
use catena_proto::turn::GrantRequest;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use crate::policy::{Principal, Proof};
use crate::{AuthMode, Presented, Security, TlsMode};

/// The user name that Redis clients send when they were given only a password.
const ANY_USER: &[u8] = b"default";

/// The caller of a request that was admitted to its route. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Caller(Arc<Call>);

#[derive(Debug)]
struct Call {
    security: Security,
    rule: Rule,
    is_tls: bool,
    proof: Proof,
    /// The identity at admission. It is also set in modes that do not require one.
    identity: Option<Identity>,
    /// The range that the call's scan or watch reads, for [`Caller::recheck`].
    streamed: OnceLock<KeyRange>,
    /// The number in [`CLIENT_HEADER`], which proves nothing.
    client: OnceLock<u64>,
    /// Set if a plaintext request says that it comes from a node, which it cannot prove.
    claims_node: OnceLock<()>,
    /// The number in [`FOLLOWER_HEADER`], which proves nothing.
    follower: OnceLock<u64>,
}

/// A snapshot of a caller's rights, for checking many actions with one lookup.
#[derive(Debug)]
pub struct Permissions<'a> {
    security: &'a Security,
    /// `None` if authorization is off.
    principal: Option<Result<Principal, Refusal>>,
}

impl Security {
    /// Authenticates a request, and checks it against the rule of its route.
    ///
    /// # Errors
    /// The refusal to send. It has been counted and logged.
    pub fn admit(
        &self,
        presented: &Presented,
        rule: Rule,
        headers: &HeaderMap,
    ) -> Result<Caller, Refusal> {
        let is_tls = *presented != Presented::Plaintext;
        let (caller, principal) = self.caller(is_tls, rule, proof(presented, rule, headers));
        if !is_tls && rule != Rule::Open {
            self.metrics().plaintext_requests.inc();
        }
        caller.check_route(principal)?;
        let number_in = |name| headers.get(name)?.to_str().ok()?.parse().ok();
        if let Some(number) = number_in(CLIENT_HEADER) {
            caller.0.client.get_or_init(|| number);
        }
        let has = |name| headers.contains_key(name);
        if !is_tls && (has(FORWARDED_HEADER) || has(LISTENER_HEADER)) {
            caller.0.claims_node.get_or_init(|| ());
        }
        if let Some(number) = number_in(FOLLOWER_HEADER) {
            caller.0.follower.get_or_init(|| number);
        }
        Ok(caller)
    }

    /// Returns an unchecked caller. One lookup gives both its identity and the principal for the
    /// decision, so that a table change in between cannot admit a caller who has no identity.
    fn caller(
        &self,
        is_tls: bool,
        rule: Rule,
        proof: Proof,
    ) -> (Caller, Result<Principal, Refusal>) {
        let principal = self.authenticate(&proof);
        let identity = principal.as_ref().ok().map(|known| known.identity.clone());
        let caller = Caller(Arc::new(Call {
            security: self.clone(),
            rule,
            is_tls,
            proof,
            identity,
            streamed: OnceLock::new(),
            client: OnceLock::new(),
            claims_node: OnceLock::new(),
            follower: OnceLock::new(),
        }));
        (caller, principal)
    }

    /// Returns true if a connection may use the server's resources without valid credentials.
    #[must_use]
    pub fn is_trusted(&self, presented: &Presented) -> bool {
        match presented {
            Presented::Plaintext => self.tls() != TlsMode::Require,
            _ => self.auth() != AuthMode::Enforce,
        }
    }
}

/// Returns the number that the caller's client sends on all its connections, if it sends one.
#[must_use]
pub fn client_number(caller: &Caller) -> Option<u64> {
    caller.0.client.get().copied()
}

/// Selects the proof of a request. A token takes precedence over a certificate.
fn proof(presented: &Presented, rule: Rule, headers: &HeaderMap) -> Proof {
    let text = |name: &str| Some(headers.get(name)?.to_str().unwrap_or_default());
    let invalid = |why: &str| Proof::Invalid(why.into());
    match (presented, text(AUTHORIZATION_HEADER)) {
        (Presented::Plaintext, Some(_)) => invalid("a token is accepted only over TLS"),
        (_, Some(value)) => {
            let bearer = value.split_once(' ');
            let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
            match bearer.map(|(_, token)| token.parse::<Token>()) {
                Some(Ok(token)) => Proof::Token(token.digest()),
                Some(Err(why)) => invalid(&format!("the token is malformed: {why}")),
                None => invalid("the authorization header must be `Bearer TOKEN`"),
            }
        }
        (Presented::Plaintext | Presented::NoCertificate, None) => Proof::Missing,
        (Presented::Rejected(why), None) => Proof::Invalid(Arc::clone(why)),
        (Presented::Certificate(holder), None) => {
            let may_forward = rule == Rule::Data && matches!(holder.identity, Identity::Node(_));
            match text(FORWARDED_FOR_HEADER)
                .filter(|_| may_forward)
                .map(str::parse)
            {
                None => Proof::Certificate(holder.clone()),
                Some(Err(_)) => invalid("the forwarded identity is malformed"),
                Some(Ok(caller)) => Proof::Forwarded {
                    by: holder.clone(),
                    caller,
                    key: text(FORWARDED_KEY_HEADER).and_then(|key| key.parse().ok()),
                },
            }
        }
    }
}

/// The anonymous caller of a plaintext process.
impl Default for Caller {
    fn default() -> Self {
        Self(Arc::new(Call {
            security: Security::default(),
            rule: Rule::Open,
            is_tls: false,
            proof: Proof::Missing,
            identity: None,
            streamed: OnceLock::new(),
            client: OnceLock::new(),
            claims_node: OnceLock::new(),
            follower: OnceLock::new(),
        }))
    }
}

impl Caller {
    /// Returns the caller of a request. `catena_transport::serve` attaches one to every request; a
    /// service that a test serves without it gets the default.
    #[must_use]
    pub fn of<T>(request: &tonic::Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Returns the caller's identity, or `None` if it is anonymous. For a forwarded request, this
    /// is the original caller.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.0.identity.as_ref()
    }

    /// Returns true if the request arrived over TLS.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.0.is_tls
    }

    /// Returns the owner of the sessions that this caller opens and uses. A node that forwards for
    /// an anonymous caller is not one: that caller's next request may take another route.
    #[must_use]
    pub fn session_owner(&self) -> Option<SessionOwner> {
        self.data_identity().map(SessionOwner::of)
    }

    /// Returns the identity under which the caller uses keys. A process's own certificate is none.
    #[must_use]
    pub fn data_identity(&self) -> Option<&Identity> {
        self.identity()
            .filter(|caller| self.is_forwarded() || !caller.is_process())
    }

    /// Returns true if a node has proved that it sends the request on the caller's behalf.
    #[doc(hidden)]
    #[must_use]
    pub fn is_forwarded(&self) -> bool {
        matches!(self.0.proof, Proof::Forwarded { .. })
    }

    /// Returns true if a process of the cluster sends the request, for itself or for a client.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        self.is_forwarded()
            || self.identity().is_some_and(Identity::is_process)
            || self.0.claims_node.get().is_some()
    }

    /// Returns the caller's number, if it says that it is a standby's follower. Only an admin may be.
    #[must_use]
    pub fn follower(&self) -> Option<u64> {
        self.0.follower.get().copied()
    }

    /// Names this caller in the metadata of a request that a node forwards. The token stays here.
    pub fn forward(&self, metadata: &mut MetadataMap) {
        if let Some(number) = self.follower() {
            metadata.insert(FOLLOWER_HEADER, number.into());
        }
        if let Some(Ok(value)) = self
            .data_identity()
            .map(|identity| identity.to_string().parse())
        {
            metadata.insert(FORWARDED_FOR_HEADER, value);
        }
        if let Proof::Certificate(holder) = &self.0.proof
            && let Ok(value) = holder.key.to_string().parse()
        {
            metadata.insert(FORWARDED_KEY_HEADER, value);
        }
    }

    /// Returns true if authorization is enforced and no longer accepts the credentials of the
    /// caller's connection. A forwarding node does not lose its connection with one of its callers.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        let Call {
            security, proof, ..
        } = &*self.0;
        let refusal = match proof {
            Proof::Forwarded { by, .. } => security.check_not_revoked(by).err(),
            _ => security.authenticate(proof).err(),
        };
        security.auth() == AuthMode::Enforce
            && refusal.is_some_and(|why| why.reason == Reason::Unauthenticated)
    }

    /// Checks that a peer is the process which its message names as the sender. A peer that was
    /// admitted in plaintext proves nothing, and passes.
    ///
    /// # Errors
    /// The peer's certificate names another process.
    pub fn check_is(&self, claimed: &Identity) -> Result<(), Refusal> {
        if !self.0.is_tls || self.identity() == Some(claimed) {
            return Ok(());
        }
        let actual = self.identity().map_or("nobody".into(), Identity::to_string);
        let why =
            format!("the request claims to be from {claimed}, but its certificate names {actual}");
        let refusal = Refusal::new(Reason::PermissionDenied, why);
        self.0.security.deny(AuthMode::Enforce, refusal)
    }

    /// Checks a data request against the caller's current grants. The range of a scan or watch is
    /// checked again whenever the grants change, until its stream ends.
    ///
    /// # Errors
    /// The refusal to send. It has been counted and logged.
    pub fn authorize(&self, action: Action<'_>) -> Result<(), Refusal> {
        if let Action::Scan(range) | Action::Watch(range) = action {
            self.0.streamed.get_or_init(|| range.clone());
        }
        self.permissions().check(action)
    }

    /// Returns the caller's current rights. A pipe takes them once per frame.
    #[must_use]
    pub fn permissions(&self) -> Permissions<'_> {
        let security = &self.0.security;
        let is_checked = security.auth() != AuthMode::Off;
        Permissions {
            security,
            principal: is_checked.then(|| security.authenticate(&self.0.proof)),
        }
    }

    /// Repeats the checks of an open stream.
    ///
    /// # Errors
    /// The caller or its grant has been revoked, so the stream must end.
    pub fn recheck(&self) -> Result<(), Refusal> {
        self.check_route(self.0.security.authenticate(&self.0.proof))?;
        let range = self.0.streamed.get();
        range.map_or(Ok(()), |range| {
            self.permissions().check(Action::Scan(range))
        })
    }

    /// Returns the caller's identity and rights, or the reason why it has none.
    pub(crate) fn principal(&self) -> Result<Option<Principal>, Refusal> {
        match &self.0.proof {
            Proof::Missing => Ok(None),
            proof => self.0.security.authenticate(proof).map(Some),
        }
    }

    fn check_route(&self, principal: Result<Principal, Refusal>) -> Result<(), Refusal> {
        let objection = self.objection(principal);
        objection.map_or(Ok(()), |(mode, why)| self.0.security.deny(mode, why))
    }

    /// Returns the refusal that the route's rule gives, and the mode in which it applies.
    fn objection(&self, principal: Result<Principal, Refusal>) -> Option<(AuthMode, Refusal)> {
        let (security, rule) = (&self.0.security, self.0.rule);
        let always_needs_tls = matches!(rule, Rule::AccessAdmin | Rule::NodeOverTls);
        let mode = match rule {
            Rule::Open => return None,
            _ if !self.0.is_tls && (always_needs_tls || security.tls() == TlsMode::Require) => {
                return Some((AuthMode::Enforce, tls_required(security.tls())));
            }
            Rule::Node | Rule::Master if !self.0.is_tls => AuthMode::Off,
            Rule::Node | Rule::NodeOverTls | Rule::Master | Rule::AccessAdmin => AuthMode::Enforce,
            Rule::Authenticated
            | Rule::Data
            | Rule::Status
            | Rule::Monitor
            | Rule::Admin
            | Rule::AdminOrProcess => security.auth(),
        };
        if mode == AuthMode::Off {
            return None;
        }
        match principal {
            Ok(Principal { identity, rights }) if rule.admits(&identity, &rights) => None,
            Ok(Principal { identity, .. }) => {
                let why = format!(
                    "{identity} may not make this call: it needs {}",
                    rule.callers()
                );
                Some((mode, Refusal::new(Reason::PermissionDenied, why)))
            }
            Err(refusal) => Some((mode, refusal)),
        }
    }
}

fn tls_required(mode: TlsMode) -> Refusal {
    let why = match mode {
        TlsMode::Off => {
            "this call requires TLS, which is off on this process: configure `tls` and its \
             certificates first"
        }
        _ => {
            "this call requires TLS, but the connection is plaintext: connect with TLS and the cluster's CA certificate"
        }
    };
    Refusal::new(Reason::TlsRequired, why)
}

impl Permissions<'_> {
    /// Restricts a turn that has passed [`Self::check`] to the keys that the caller may write.
    #[doc(hidden)]
    pub fn restrict(&self, turn: &mut GrantRequest) {
        if let Some(Ok(Principal { rights, .. })) = &self.principal
            && self.security.auth() == AuthMode::Enforce
        {
            turn.restrict(rights);
        }
    }

    /// Checks one action.
    ///
    /// # Errors
    /// The refusal to send. It has been counted and logged.
    pub fn check(&self, action: Action<'_>) -> Result<(), Refusal> {
        let refusal = match &self.principal {
            None => return Ok(()),
            Some(Err(refusal)) => refusal.clone(),
            Some(Ok(Principal { identity, rights })) => match rights.check(action) {
                Ok(()) => return Ok(()),
                Err(denied) => Refusal::new(
                    Reason::PermissionDenied,
                    format!("{identity} has no grant to {denied}: see `catena role grant`"),
                ),
            },
        };
        self.security.deny(self.security.auth(), refusal)
    }
}

/// Callers whose credentials belong to a connection and not to a request, as with Redis clients.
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
