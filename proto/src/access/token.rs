//! Tokens, and the SHA-256 digests that the cluster stores in their place.
//!
//! A token has 256 random bits, so it cannot be guessed and needs no slow hash.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Marks a token for people and for secret scanners. A name cannot be this long.
const TOKEN_PREFIX: &str = "catena_";

/// A SHA-256 digest, of a token or of a certificate's public key. Its text form is hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest([u8; 32]);

/// The error for a malformed digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a digest has 32 bytes, written as 64 hexadecimal digits")]
pub struct DigestError;

impl Digest {
    /// Returns the digest of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
        Self(std::array::from_fn(|at| digest.as_ref()[at]))
    }

    /// Wraps the bytes of a digest.
    ///
    /// # Errors
    /// There are not 32 bytes.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, DigestError> {
        bytes.try_into().map(Self).map_err(|_| DigestError)
    }

    /// Returns the bytes of the digest.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 32] {
        self.0
    }

    /// Returns the first 12 digits, which identify a token in listings and events.
    #[must_use]
    pub fn short(&self) -> String {
        hex(&self.0[..6])
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn is_64_hex_digits(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl FromStr for Digest {
    type Err = DigestError;

    fn from_str(text: &str) -> Result<Self, DigestError> {
        if !is_64_hex_digits(text) {
            return Err(DigestError);
        }
        let mut bytes = [0; 32];
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| DigestError)?;
        }
        Ok(Self(bytes))
    }
}

impl TryFrom<String> for Digest {
    type Error = DigestError;

    fn try_from(text: String) -> Result<Self, DigestError> {
        text.parse()
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({})", self.short())
    }
}

/// A user's secret. It has no `Display`, and `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

/// The error for a malformed token. It does not quote the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a token is `{TOKEN_PREFIX}` followed by 64 hexadecimal digits")]
pub struct TokenError;

impl Token {
    /// Creates a token from the output of a cryptographic random number generator.
    #[must_use]
    pub fn from_random(bytes: [u8; 32]) -> Self {
        Self(format!("{TOKEN_PREFIX}{}", hex(&bytes)))
    }

    /// Returns the digest that the access table stores.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of(self.0.as_bytes())
    }

    /// Hides every token in a message that may quote what a user typed.
    #[must_use]
    pub fn redact(text: &str) -> String {
        /// Fewer digits than this are an ordinary name and not a truncated token.
        const DIGITS_MIN: usize = 32;
        let mut parts = text.split(TOKEN_PREFIX);
        let mut redacted = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let rest = part.trim_start_matches(|digit: char| digit.is_ascii_hexdigit());
            if part.len() - rest.len() >= DIGITS_MIN {
                redacted.extend(["<token>", rest])
            } else {
                redacted.extend([TOKEN_PREFIX, part])
            }
        }
        redacted
    }

    /// Returns the secret. It must not reach a log or an error.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl FromStr for Token {
    type Err = TokenError;

    /// Parses a token, ignoring white space around it.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let is_valid = text
            .strip_prefix(TOKEN_PREFIX)
            .is_some_and(is_64_hex_digits);
        is_valid.then(|| Self(text.to_owned())).ok_or(TokenError)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_is_hidden_from_debug_output() {
        let token = Token::from_random([0xab; 32]);
        assert_eq!(format!(" {}\n", token.expose()).parse(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains("abab"));
        assert_eq!(token.expose()[1..].parse::<Token>(), Err(TokenError));
    }

    #[test]
    fn redaction_hides_tokens_and_keeps_other_words() {
        let token = Token::from_random([0xab; 32]);
        let text = format!("catena_cafe '{0}', {0}", token.expose());
        assert_eq!(Token::redact(&text), "catena_cafe '<token>', <token>");
    }

    #[test]
    fn a_digest_is_sha_256_in_hexadecimal() {
        let text = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Digest::of(b"abc").to_string(), text);
        assert_eq!(text.parse(), Ok(Digest::of(b"abc")));
        assert_eq!("é".repeat(32).parse::<Digest>(), Err(DigestError));
    }
}
