//! The head's part in a restore, a recovery or a switch to a standby: skips (rules V1, V3), rows
//! that keep their version (V2, V4), and the end of a primary's writes (V5).

use catena_proto::ids::Seq;
use catena_proto::limits;
use catena_proto::op::{Command, Outcome, RequestId, Row};
use catena_proto::record::{Effect, Effects, NewValue, Record, SessionChange};
use catena_proto::restore::{Mirror, Raise, RestoredRow};
use catena_proto::standby::ClusterMode;
use catena_proto::time::Mono;

use crate::replica::Writer;
use crate::replica::{Mutant, Outputs, PrereadRows, Refusal, Replica};

impl Replica {
    /// V3: skips to the version target of the chain's last recovery, unless the log has reached it.
    #[inline]
    pub(in crate::replica) fn skip_to_version_target(&mut self, now: Mono, out: &mut Outputs) {
        let target = self.chain().map_or(Seq::ZERO, |chain| chain.version_target);
        if self.last() >= target
            || self.head_refusal().is_some()
            || self.has_mutant(Mutant::VersionTargetIgnored)
        {
            return;
        }
        let at = self.clock.tick(now);
        let mut batch = self.begin_batch(at);
        batch.skip_to(target);
        self.append_batch(batch, out);
    }

    /// V5: returns true if the replica refuses writes, and has no transaction that could still change
    /// a key.
    pub(crate) fn has_stopped_writes(&self, now: Mono) -> bool {
        let open = self.transaction_status(now);
        self.settings.mode == ClusterMode::ReadOnly
            && open.prepares + open.decisions + open.attempts == 0
    }
}

impl Writer<'_> {
    /// V5: refuses a command that changes keys, if the cluster has been stopped for its standby.
    #[inline]
    pub(super) fn check_mode(&self, command: &Command) -> Result<(), Refusal> {
        if self.mode == ClusterMode::ReadOnly
            && command.may_change_keys()
            && !self.mutant.is(Mutant::FormerPrimaryWrites)
        {
            return Err(Refusal::FormerPrimary);
        }
        Ok(())
    }

    /// V1: skips the log to the floor unless it has reached it. Returns the position that must be
    /// committed before the reply: a log that has reached the floor can still be truncated.
    pub(super) fn raise_versions(&mut self, raise: Raise) -> Result<Seq, Refusal> {
        let Raise { floor, elapsed_ms } = raise;
        if floor.get() > limits::VERSION_FLOOR_MAX {
            return Err(Refusal::FloorTooHigh { floor });
        }
        if floor >= self.batch.next {
            // X2: only the skip itself takes the time, so a repeated raise shortens no TTL again.
            if self.mode == ClusterMode::Standby {
                self.batch.at = self.batch.at.plus_ms(elapsed_ms);
            }
            self.batch.skip_to(floor);
        } else if self.mutant.is(Mutant::RaiseTrustsUncommitted) {
            return Ok(Seq::ZERO);
        }
        Ok(floor)
    }

    /// V2: returns the record that writes those of the rows whose keys do not exist.
    pub(super) fn load_record(
        &self,
        request: Option<RequestId>,
        rows: Vec<RestoredRow>,
        prior: Option<&PrereadRows>,
    ) -> Result<Record, Refusal> {
        self.check_shard_of(rows.iter().map(|row| &row.key))?;
        let mut effects = Effects::with_capacity(rows.len());
        for row in rows {
            let expires = row.ttl_ms().map(|ms| self.batch.at.plus_ms(ms));
            let (key, value, version) = (row.key, row.value, row.version);
            self.check_version(version)?;
            // V2: an existing row stays, because replacing it could lower its version.
            if self.current(&key, prior)?.is_none() || self.mutant.is(Mutant::RestoreOverwrites) {
                effects.push(Effect {
                    key,
                    value: NewValue::Restored { value, version },
                    expires,
                });
            }
        }
        Ok(self.record_of(request, effects))
    }

    /// V4: returns the record that replaces and deletes rows of a standby.
    pub(super) fn mirror_record(
        &self,
        request: Option<RequestId>,
        Mirror { rows, limit }: Mirror,
    ) -> Result<Record, Refusal> {
        self.check_shard_of(rows.iter().map(|change| &change.key))?;
        if self.mode != ClusterMode::Standby {
            return Err(Refusal::NoStandby);
        }
        // V4: the next follower raises the log to this limit, and so stops requests on their way.
        if self.batch.next >= limit && !self.mutant.is(Mutant::MirrorIgnoresLimit) {
            return Err(Refusal::FollowerReplaced { shard: self.shard });
        }
        let mut effects = Effects::with_capacity(rows.len());
        for change in rows {
            let expires = change.ttl_ms().map(|ms| self.batch.at.plus_ms(ms));
            let value = match change.row {
                Some(Row { value, version, .. }) => {
                    self.check_version(version)?;
                    NewValue::Restored { value, version }
                }
                None => NewValue::Gone,
            };
            let key = change.key;
            effects.push(Effect {
                key,
                value,
                expires,
            });
        }
        Ok(self.record_of(request, effects))
    }

    /// V2: a version is a log position. One that is still to come would be given to a later write,
    /// and a condition could not distinguish the two.
    fn check_version(&self, version: Seq) -> Result<(), Refusal> {
        if version == Seq::ZERO || version >= self.batch.next {
            return Err(Refusal::VersionOutOfRange {
                version,
                shard: self.shard,
                last: self.batch.next.prev(),
            });
        }
        Ok(())
    }

    const fn record_of(&self, request: Option<RequestId>, effects: Effects) -> Record {
        Record {
            at: self.batch.at,
            request,
            outcome: Outcome::Written {
                version: self.batch.next,
            },
            effects,
            session: SessionChange::None,
        }
    }
}
