//! The fields of a reply to `INFO`, which Redis, Valkey and Catena name almost alike.

/// The bytes of commands and replies that a server has in flight for the copy, at most and at least.
/// The minimum fits into the buffers that every connection has anyway.
pub(super) const WINDOW_BYTES_MAX: usize = 1 << 20;
pub(super) const WINDOW_BYTES_MIN: usize = 8 << 10;
/// The window is this many times smaller than the server's free memory, since buffers grow by
/// doubling and other clients need some too.
const FREE_BYTES_PER_WINDOW_BYTE: u64 = 8;

pub(super) struct Info(pub(super) String);

impl Info {
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        let mut lines = self.0.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }

    /// Returns `standalone`, `cluster` or `sentinel`.
    pub(super) fn mode(&self) -> Option<&str> {
        self.field("redis_mode").or(self.field("server_mode"))
    }

    /// Returns the number and the size of each database that has keys, in ascending order. Returns
    /// `None` if the server does not report them all, as Catena and some proxies do not.
    pub(super) fn databases(&self) -> Option<Vec<(u32, u64)>> {
        let parse = |line: &str| {
            let (number, fields) = line.strip_prefix("db")?.split_once(":keys=")?;
            let keys = fields.split(',').next()?;
            Some((number.parse().ok()?, keys.parse().ok()?))
        };
        let mut sizes = Vec::from_iter(self.0.lines().filter_map(parse));
        sizes.sort_unstable();
        let is_listed = !sizes.is_empty() || self.0.contains("# Keyspace");
        (is_listed && !self.is_catena()).then_some(sizes)
    }

    /// Returns the number of hashes in `database`, or in all, that have TTLs on fields, as they can
    /// in Redis 7.4 and Valkey 9.
    pub(super) fn hashes_with_field_ttls(&self, database: Option<u32>) -> u64 {
        let start = database.map_or_else(|| "db".to_owned(), |number| format!("db{number}:"));
        let lines = self.0.lines().filter(|line| line.starts_with(&start));
        let counts = lines.flat_map(|line| line.split(',')).filter_map(|part| {
            let (name, count) = part.split_once('=')?;
            let is_wanted = matches!(name, "subexpiry" | "keys_with_volatile_items");
            count.parse::<u64>().ok().filter(|_| is_wanted)
        });
        counts.fold(0, u64::saturating_add)
    }

    pub(super) fn has_functions(&self) -> bool {
        self.number("number_of_functions") > Some(0)
    }

    /// Returns the commands in the statistics, without their subcommands.
    pub(super) fn used_commands(&self) -> impl Iterator<Item = &str> {
        let lines = self.0.lines().filter(|line| !line.contains(":calls=0,"));
        lines.filter_map(|line| line.strip_prefix("cmdstat_")?.split([':', '|']).next())
    }

    pub(super) fn is_catena(&self) -> bool {
        self.field("catena_version").is_some()
    }

    pub(super) fn evicted_keys(&self) -> u64 {
        self.number("evicted_keys").unwrap_or(0)
    }

    /// Returns the bytes of commands and replies that the server can hold. They count toward
    /// `maxmemory`, so more would make a full server evict keys, also those not yet copied.
    pub(super) fn window_bytes(&self) -> usize {
        let Some(limit) = self.number("maxmemory").filter(|limit| *limit > 0) else {
            return WINDOW_BYTES_MAX;
        };
        let free = limit.saturating_sub(self.number("used_memory").unwrap_or(limit));
        let window = usize::try_from(free / FREE_BYTES_PER_WINDOW_BYTE).unwrap_or(usize::MAX);
        window.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_of_fields_are_noticed() {
        let info = Info(
            "db1:keys=2,subexpiry=1\r\ndb2:keys=2,subexpiry=0\r\n\
             db12:keys=2,keys_with_volatile_items=2\r\n"
                .into(),
        );
        let counts = [None, Some(1), Some(2)].map(|it| info.hashes_with_field_ttls(it));
        assert_eq!(counts, [3, 1, 0]);
    }

    #[test]
    fn valkey_and_redis_name_their_mode_differently() {
        for text in ["redis_mode:sentinel\r\n", "a:1\r\nserver_mode:sentinel\r\n"] {
            assert_eq!(Info(text.into()).mode(), Some("sentinel"));
        }
    }

    #[test]
    fn a_server_that_lists_no_databases_is_not_taken_for_empty() {
        let databases = |text: &str| Info(text.into()).databases();
        assert_eq!(databases("# Server\r\n"), None);
        assert_eq!(databases("# Keyspace\r\n"), Some(Vec::new()));
        let listed = databases("# Keyspace\r\ndb3:keys=7,expires=0\r\ndb0:keys=2\r\n");
        assert_eq!(listed, Some(vec![(0, 2), (3, 7)]));
    }
}
