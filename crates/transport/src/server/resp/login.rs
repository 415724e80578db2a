//! The credentials of a Redis client's connection.

use catena_proto::errors::{Reason, Refusal};
use catena_security::{Caller, Presented, Security};

use crate::accept::connection::ConnectionInfo;

/// The credentials of one connection: its certificate, or the token that it sent last.
#[derive(Debug)]
pub struct Login {
    security: Security,
    connection: ConnectionInfo,
    caller: Caller,
    /// The reason why `caller` is refused, if it is.
    refusal: Option<Refusal>,
    /// The revision at which `caller` was checked.
    checked_at: Option<u64>,
}

impl Login {
    pub(super) fn new(security: &Security, connection: ConnectionInfo) -> Self {
        Self {
            caller: security.caller_of_handshake(&connection.presented),
            security: security.clone(),
            connection,
            refusal: None,
            checked_at: None,
        }
    }

    /// Replaces the credentials with a token, which takes precedence over a certificate.
    ///
    /// # Errors
    /// The refusal to send. The previous credentials stay.
    pub fn authenticate(&mut self, user: Option<&[u8]>, password: &[u8]) -> Result<(), Refusal> {
        if self.connection.presented == Presented::Plaintext {
            let why = "a password is accepted only over TLS, unless the node has \
                       `plaintext_passwords`: connect with TLS, and replace this password";
            return Err(Refusal::new(Reason::Unauthenticated, why));
        }
        self.caller = self.security.admit_password(user, password)?;
        self.checked_at = None;
        self.check().map_err(Refusal::clone)
    }

    /// Forgets the token. Its revocation still closes the connection.
    pub fn reset(&mut self) {
        let presented = &self.connection.presented;
        self.caller = self.security.caller_of_handshake(presented);
        self.checked_at = None;
    }

    /// Checks the credentials, and updates [`Login::caller`]. It costs one atomic load unless the
    /// table has changed.
    ///
    /// # Errors
    /// The reason to refuse commands. [`Login::record_refusal`] counts it.
    #[inline(never)]
    pub fn check(&mut self) -> Result<(), &Refusal> {
        // Read before the check, so that a change during the check is not missed.
        let revision = self.security.revision();
        if self.checked_at.replace(revision) != Some(revision) {
            self.refusal = self.caller.renew().map(|new| self.caller = new).err();
            if self.refusal.is_none() && self.caller.identity().is_some() {
                self.connection.mark_authenticated(&self.caller, revision);
            }
        }
        self.refusal.as_ref().map_or(Ok(()), Err)
    }

    /// Returns the caller as of the last check.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Counts and logs that a command was refused for the connection's credentials.
    pub fn record_refusal(&self) {
        let _ = self.caller.recheck();
    }
}
