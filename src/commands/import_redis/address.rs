//! The address of the Redis to copy. It may hold a password, which no message may quote.

use std::fmt;

use url::Url;

const DEFAULT_PORT: u16 = 6379;

/// The parts of `redis[s]://[USER[:PASSWORD]@]HOST[:PORT][/DATABASE]`.
#[derive(Clone)]
pub(super) struct Address {
    pub(super) is_tls: bool,
    pub(super) user: Option<Vec<u8>>,
    pub(super) password: Option<Vec<u8>>,
    /// A name or an IP address, without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) database: Option<u32>,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl Address {
    /// Parses a URL, whose scheme may be left out.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let scheme = if text.contains("://") { "" } else { "redis://" };
        let url = Url::parse(&format!("{scheme}{}", text.trim()));
        let url = url.map_err(|why| format!("the address of Redis is malformed: {why}"))?;
        if !matches!(url.scheme(), "redis" | "rediss") {
            return Err("the address of Redis must start with redis:// or rediss://".into());
        }
        if url.query().is_some() || url.fragment().is_some() {
            return Err("the address of Redis has a `?` or `#`, which is not supported".into());
        }
        let host = url.host_str().ok_or("the address of Redis has no host")?;
        let database = Some(url.path().trim_matches('/')).filter(|path| !path.is_empty());
        let database = database.map(str::parse).transpose();
        Ok(Self {
            is_tls: url.scheme() == "rediss",
            user: Some(percent_decode(url.username())).filter(|user| !user.is_empty()),
            password: url.password().map(percent_decode),
            host: host.trim_matches(['[', ']']).to_owned(),
            port: url.port().unwrap_or(DEFAULT_PORT),
            database: database.map_err(|_| {
                "the path in the address of Redis is not a database number; in a password, write \
                 `/` as %2F"
            })?,
        })
    }
}

/// Decodes each `%XX`. Any other percent sign stands for itself.
fn percent_decode(text: &str) -> Vec<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let (mut decoded, mut rest) = (Vec::new(), text.as_bytes());
    while let [first, after @ ..] = rest {
        rest = after;
        if let (b'%', [high, low, after @ ..]) = (first, after)
            && let (Some(high), Some(low)) = (digit(*high), digit(*low))
        {
            decoded.push((high * 16 + low) as u8);
            rest = after;
        } else {
            decoded.push(*first);
        }
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_but_the_host_is_optional() {
        let short = Address::parse("cache").expect("valid");
        assert_eq!(short.to_string(), "cache:6379");
        assert!(!short.is_tls && short.database.is_none() && short.user.is_none());
        let full = Address::parse("rediss://app:p%40ss%zz@[::1]:6380/3").expect("valid");
        assert_eq!(full.to_string(), "[::1]:6380");
        assert!(full.is_tls && full.database == Some(3));
        assert_eq!(full.user.as_deref(), Some(&b"app"[..]));
        assert_eq!(full.password.as_deref(), Some(&b"p@ss%zz"[..]));
    }

    #[test]
    fn errors_never_quote_the_address() {
        for text in [
            "",
            "http://:secret@cache",
            "redis://:secret@cache/first",
            "redis://:secret@cache:99999",
            "redis://user:12/secret@cache",
            "redis://cache?password=secret",
        ] {
            let why = Address::parse(text).err().expect(text);
            assert!(!why.contains("secret"), "{why}");
        }
    }
}
