//! The commands of Sidekiq's workers at whose failure Sidekiq drops a job.
//!
//! A running job exists only in its worker. That stores it in a sorted set if it fails, and pushes it
//! back at a shutdown. Producers use `LPUSH` and the set `schedule` instead.

use memchr::memmem;

use super::Unit;
use super::bookkeeping::contains;

/// Fields of the JSON of every job.
const FIELDS: [&[u8]; 2] = [br#""jid":""#, br#""created_at":"#];

impl Unit {
    /// Returns the last job of a write with which Sidekiq stores popped jobs.
    pub(super) fn sidekiq_record(&self) -> Option<&[u8]> {
        let call = self.first_call()?;
        let [_, row, .., job] = call.args() else {
            return None;
        };
        let stores = match call.spec().name {
            "zadd" => row.ends_with(b"retry") || row.ends_with(b"dead"),
            "rpush" => contains(row, b"queue:"),
            _ => false,
        };
        let has_field = |field: &&[u8]| memmem::find(job, field).is_some();
        (stores && FIELDS.iter().all(has_field)).then_some(job)
    }
}

#[cfg(test)]
mod tests {
    use super::super::driver::unit;

    #[test]
    fn only_the_writes_of_workers_are_records() {
        let job = r#"{"jid":"a","created_at":1}"#;
        for (command, is_record) in [
            ("ZADD app:retry 1", true),
            ("ZADD dead 1", true),
            ("RPUSH queue:mail earlier", true),
            ("ZADD schedule 1", false),
            ("LPUSH queue:mail", false),
            ("RPUSH log", false),
        ] {
            let write = unit(&format!("{command} {job}"));
            assert_eq!(
                [write.is_record(), write.holds_job()],
                [is_record; 2],
                "{command}"
            );
        }
        assert!(!unit(r#"RPUSH queue:mail {"jid":"a"}"#).is_record());
    }
}
