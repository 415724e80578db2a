//! Passwords: the slow hash that turns one into a token, and the limits on failed attempts.
//!
//! ```text
//! password, salt ── Argon2id ─▶ token ── SHA-256 ─▶ digest in the access table
//! ```
//!
//! Every node thus checks the token like any other, and a new password has another token.

use std::sync::Arc;
use std::time::Duration;

use argon2::{Algorithm, Argon2, Params, Version};
use catena_proto::access::{Digest, Name, Password, Token};
use catena_proto::errors::{Reason, Refusal};
use futures::future::BoxFuture;
use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use crate::Security;

/// Maximum length of a password, in bytes.
pub const PASSWORD_BYTES_MAX: usize = 1024;
/// The memory in KiB and the passes of the hash, as OWASP recommends. They are a stored format.
const MEMORY_KIB: u32 = 19 << 10;
const PASSES: u32 = 2;
/// The pause after a hash for a wrong password, as a multiple of its time. Failed attempts thus
/// take at most a quarter of one core.
const FAILURE_PAUSE_FACTOR: u32 = 3;
/// The least time from a user's wrong password to the next attempt, which limits guessing.
const GUESS_INTERVAL: Duration = Duration::from_millis(10);
/// The time limit for hashing a new password.
const HASH_TIMEOUT: Duration = Duration::from_secs(5);

/// The one hash that a process computes at a time.
static HASHING: Semaphore = Semaphore::const_new(1);

/// A user's password, and the results of the attempts so far. Attempts take turns, so that each user
/// has at most one in the queue for [`HASHING`].
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) password: Password,
    attempts: Mutex<Attempts>,
}

/// Salted digests of passwords, which stay in memory and spare the slow hash.
#[derive(Debug, Default)]
struct Attempts {
    right: Option<(Digest, Token)>,
    /// Clients that have missed a change of the password repeat the old one.
    last_wrong: Option<Digest>,
    not_before: Option<Instant>,
}

fn overloaded() -> Refusal {
    let why = "too many passwords are being checked: retry later";
    Refusal::new(Reason::Overloaded, why)
}

/// Computes the token of a password, and gives it to `keep`. The hash runs to its end on a thread of
/// its own even if the caller leaves, and is followed by a pause if `keep` returns false.
async fn derive(
    password: Vec<u8>,
    salt: Digest,
    keep: impl FnOnce(&Token) -> bool + Send + 'static,
) -> Result<Option<Token>, Refusal> {
    let permit = HASHING.acquire().await;
    let (result, received) = oneshot::channel();
    tokio::task::spawn_blocking(move || {
        let (_permit, began) = (permit, Instant::now());
        let mut bytes = [0; 32];
        let hashed = Params::new(MEMORY_KIB, PASSES, 1, None).and_then(|params| {
            let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
            argon2.hash_password_into(&password, &salt.to_bytes(), &mut bytes)
        });
        let token = hashed.map(|()| Some(Token::from_random(bytes)).filter(keep));
        let is_wrong = matches!(token, Ok(None));
        let _ = result.send(token);
        if is_wrong {
            std::thread::sleep(began.elapsed() * FAILURE_PAUSE_FACTOR);
        }
    });
    // The hash fails only if its memory cannot be allocated.
    let token = received.await.ok().and_then(Result::ok);
    token.ok_or_else(overloaded)
}

/// Returns the stored form of a new password.
///
/// # Errors
/// The password is empty or too long, or too many are being checked.
pub async fn hash_password(password: Vec<u8>) -> Result<Password, Refusal> {
    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
        let why = format!("a password has 1 to {PASSWORD_BYTES_MAX} bytes");
        return Err(Refusal::new(Reason::Invalid, why));
    }
    let mut random = [0; 32];
    let filled = getrandom::fill(&mut random);
    filled.map_err(|why| Refusal::new(Reason::NotReady, format!("no random salt: {why}")))?;
    let salt = Digest::of(&random);
    let derived = timeout(HASH_TIMEOUT, derive(password, salt, |_| true)).await;
    let token = derived.map_err(|_| overloaded())??.ok_or_else(overloaded)?;
    let token = token.digest();
    Ok(Password { salt, token })
}

impl Verifier {
    pub(crate) fn new(password: Password) -> Arc<Self> {
        let attempts = Mutex::default();
        Arc::new(Self { password, attempts })
    }

    async fn attempt(&self, password: &[u8]) -> Result<Option<Token>, Refusal> {
        let Password { salt, token } = self.password;
        let given = Digest::of(&[&salt.to_bytes(), password].concat());
        let mut attempts = self.attempts.lock().await;
        if attempts.last_wrong == Some(given) {
            return Ok(None);
        }
        if let Some(not_before) = attempts.not_before {
            sleep_until(not_before).await;
            attempts.not_before = None;
        }
        let found = match &attempts.right {
            Some((right, token)) => (*right == given).then(|| token.clone()),
            None => derive(password.into(), salt, move |own| own.digest() == token).await?,
        };
        match &found {
            Some(token) => attempts.right = Some((given, token.clone())),
            None => {
                attempts.last_wrong = Some(given);
                attempts.not_before = Some(Instant::now() + GUESS_INTERVAL);
            }
        }
        Ok(found)
    }
}

/// Returns the token of the first of `users` who has this password. Without one, the caller treats
/// the password as a token, which also counts and logs a refusal.
///
/// # Errors
/// The password was not checked within `wait_max`.
pub fn exchange_password(
    security: &Security,
    users: impl Iterator<Item = Name>,
    password: &[u8],
    wait_max: Duration,
) -> BoxFuture<'static, Result<Option<Token>, Refusal>> {
    let verifiers = security.verifiers(users, password);
    let password = password.get(..PASSWORD_BYTES_MAX + 1).unwrap_or(password);
    let password = password.to_vec();
    Box::pin(async move {
        let attempts = async {
            for verifier in verifiers {
                if let Some(token) = verifier.attempt(&password).await? {
                    return Ok(Some(token));
                }
            }
            Ok(None)
        };
        let checked = timeout(wait_max, attempts).await;
        checked.map_err(|_| overloaded())?
    })
}

#[cfg(test)]
mod tests {
    use catena_proto::access::AccessTable;
    use futures::FutureExt;

    use super::*;
    use crate::policy::IndexedTable;

    #[tokio::test]
    async fn only_the_first_attempt_with_a_password_needs_the_slow_hash() {
        let password = hash_password(b"secret".into()).await.expect("hashed");
        let again = hash_password(b"secret".into()).await.expect("hashed");
        assert_ne!(password.token, again.token);
        let verifier = Verifier::new(password);
        let attempt = |text: &'static str| verifier.attempt(text.as_bytes());
        assert_eq!(attempt("old").await, Ok(None));

        let busy = HASHING.acquire().await;
        assert_eq!(attempt("old").now_or_never(), Some(Ok(None)));
        drop(busy);
        let token = attempt("secret").await.expect("checked").expect("right");
        assert_eq!(token.digest(), password.token);

        let _busy = HASHING.acquire().await;
        assert_eq!(attempt("secret").now_or_never(), Some(Ok(Some(token))));
        assert_eq!(attempt("guess").now_or_never(), Some(Ok(None)));
        assert!(verifier.attempts.lock().await.not_before.is_some());
    }

    #[test]
    fn a_change_of_the_table_keeps_the_results_of_unchanged_passwords() {
        let name: Name = "web".parse().expect("a name");
        let index = |secret: &[u8], old| {
            let (mut table, digest) = (AccessTable::default(), Digest::of(secret));
            let (salt, token) = (digest, digest);
            table
                .accounts
                .passwords
                .insert(name.clone(), Password { salt, token });
            IndexedTable::new(Arc::new(table), &old).verifiers
        };
        let old = index(b"old", [].into());
        let is_kept = |secret| Arc::ptr_eq(&index(secret, old.clone())[&name], &old[&name]);
        assert_eq!([is_kept(b"old"), is_kept(b"new")], [true, false]);
    }
}
