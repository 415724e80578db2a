//! The layout of the config in Catena, and the gateway's copy of those rows. Does no I/O.
//!
//! | Row | Value |
//! |---|---|
//! | `gateway/keys/SHA256` | The name of the key's tenant |
//! | `gateway/limits/TENANT` | `{"requests":5,"per_seconds":60}` |

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_client::Seq;

use crate::config::{Config, Limit};

pub(super) const PREFIX: &str = "gateway/";
pub(crate) const KEYS: &str = "gateway/keys/";
pub(crate) const LIMITS: &str = "gateway/limits/";

/// The longest tenant name. It travels in a header of every request.
const TENANT_BYTES_MAX: usize = 64;
/// The largest burst. With the longest period, it keeps the limiter's nanoseconds in range.
const REQUESTS_MAX: u32 = 1_000_000;
/// The longest period: a day. Counters are in memory, so they are unfit for longer quotas.
const PER_SECONDS_MAX: u32 = 86_400;
/// The number of malformed rows on the status path. The log has all of them.
const MALFORMED_SHOWN_MAX: usize = 20;

/// A copy of the rows under [`PREFIX`].
#[derive(Debug, Default)]
pub(super) struct Rows {
    /// Shared with the data plane, and copied on the first write after that.
    config: Arc<Config>,
    versions: BTreeMap<Vec<u8>, Seq>,
    /// The description of each malformed row, by row key.
    malformed: BTreeMap<Vec<u8>, String>,
}

impl Rows {
    pub(super) fn new(cluster: String) -> Self {
        let mut rows = Self::default();
        Arc::make_mut(&mut rows.config).cluster = cluster;
        rows
    }

    pub(super) fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config)
    }

    pub(super) fn malformed(&self) -> Vec<String> {
        let shown = self.malformed.values().take(MALFORMED_SHOWN_MAX);
        shown.cloned().collect()
    }

    /// Sets a row, or removes it if `value` is `None`, unless the copy is already as new.
    pub(super) fn apply(&mut self, key: &[u8], version: Seq, value: Option<&[u8]>) {
        if self.versions.get(key).is_some_and(|held| *held >= version) {
            return;
        }
        match value {
            Some(_) => self.versions.insert(key.to_vec(), version),
            None => self.versions.remove(key),
        };
        self.malformed.remove(key);
        let config = Arc::make_mut(&mut self.config);
        if let Err(why) = update(config, &String::from_utf8_lossy(key), value)
            && value.is_some()
        {
            let why = format!("{why} (version {version})");
            tracing::warn!("ignoring a malformed row: {why}");
            self.malformed.insert(key.to_vec(), why);
        }
    }

    /// Takes the limits of `old` for the tenants whose rows are malformed, as a watch would have.
    pub(super) fn keep_limits_of(&mut self, old: &Config) {
        for (tenant, limit) in &old.limits {
            let key = format!("{LIMITS}{tenant}");
            if self.malformed.contains_key(key.as_bytes()) {
                let config = Arc::make_mut(&mut self.config);
                config.limits.insert(tenant.clone(), *limit);
            }
        }
    }
}

/// Applies one row. A malformed limit leaves the old one in force, so that a typo locks no tenant
/// out. A malformed API key admits no request.
///
/// Errors quote only valid names, because an API key may have been written in plaintext by mistake.
fn update(config: &mut Config, key: &str, value: Option<&[u8]>) -> Result<(), String> {
    if let Some(hash) = key.strip_prefix(KEYS).filter(|hash| is_sha256(hash)) {
        config.keys.remove(hash);
        if let Some(value) = value {
            let tenant = parse_tenant(value).map_err(|why| format!("{key}: {why}"))?;
            config.keys.insert(hash.to_owned(), tenant);
        }
    } else if let Some(tenant) = key.strip_prefix(LIMITS) {
        let tenant =
            parse_tenant(tenant.as_bytes()).map_err(|why| format!("{LIMITS}...: {why}"))?;
        match value.map(parse_limit) {
            Some(Ok(limit)) => config.limits.insert(tenant, limit),
            Some(Err(why)) => return Err(format!("{key}: {why}")),
            None => config.limits.remove(&tenant),
        };
    } else {
        return Err(format!(
            "{PREFIX}...: name the row {LIMITS}TENANT, or {KEYS}HASH with the API key's SHA-256 in \
             lowercase hex"
        ));
    }
    Ok(())
}

fn is_sha256(text: &str) -> bool {
    text.len() == 64
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn parse_tenant(name: &[u8]) -> Result<String, String> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    if (1..=TENANT_BYTES_MAX).contains(&name.len()) && name.iter().all(is_allowed) {
        return Ok(String::from_utf8_lossy(name).into_owned());
    }
    Err(format!(
        "a tenant's name must be 1 to {TENANT_BYTES_MAX} letters, digits, '-', '_' or '.'"
    ))
}

fn parse_limit(value: &[u8]) -> Result<Limit, String> {
    let is_in_range = |limit: &Limit| {
        limit.requests.get() <= REQUESTS_MAX && limit.per_seconds.get() <= PER_SECONDS_MAX
    };
    let limit = serde_json::from_slice(value).ok().filter(is_in_range);
    limit.ok_or_else(|| {
        format!(
            "the value must be JSON with `requests` from 1 to {REQUESTS_MAX} and `per_seconds` \
             from 1 to {PER_SECONDS_MAX}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::sha256;

    const ALICE: &[u8] = b"gateway/limits/alice";
    const FIVE: &[u8] = br#"{"requests":5,"per_seconds":60}"#;

    #[test]
    fn an_event_that_is_older_than_the_scanned_row_is_skipped() {
        let mut rows = Rows::default();
        rows.apply(ALICE, Seq::new(7), Some(FIVE));
        rows.apply(ALICE, Seq::new(6), None);
        assert_eq!(rows.config.limits.len(), 1);
        rows.apply(ALICE, Seq::new(8), None);
        assert!(rows.config.limits.is_empty() && rows.versions.is_empty());
    }

    #[test]
    fn a_malformed_limit_keeps_the_old_one_until_the_row_is_deleted() {
        for bad in [
            "",
            "5",
            r#"{"requests":0,"per_seconds":60}"#,
            r#"{"requests":1000001,"per_seconds":60}"#,
            r#"{"requests":1,"per_seconds":86401}"#,
            r#"{"requests":1,"per_seconds":1,"burst":2}"#,
        ] {
            let mut rows = Rows::default();
            rows.apply(ALICE, Seq::new(1), Some(FIVE));
            rows.apply(ALICE, Seq::new(2), Some(bad.as_bytes()));
            assert_eq!(rows.config.limits["alice"].requests.get(), 5, "{bad}");
            assert_eq!(rows.malformed().len(), 1, "{bad}");
            rows.apply(ALICE, Seq::new(3), None);
            assert!(rows.config.limits.is_empty() && rows.malformed().is_empty());
        }
    }

    #[test]
    fn a_key_with_a_malformed_tenant_is_revoked() {
        let (mut rows, key) = (Rows::default(), format!("{KEYS}{}", sha256(b"k")));
        rows.apply(key.as_bytes(), Seq::new(1), Some(b"alice"));
        assert_eq!(rows.config.keys.len(), 1);
        rows.apply(key.as_bytes(), Seq::new(2), Some(b"alice\r\n"));
        assert!(rows.config.keys.is_empty());
        assert_eq!(rows.malformed().len(), 1);
    }
}
