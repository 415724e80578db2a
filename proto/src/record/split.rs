//! The split record (rule P3): the position in a shard's log at which a new shard takes over the
//! upper part of its keys. It has no effects, and ends with the new shard's first chain config.

use prost::Message;

use super::read::{get_header, get_record, get_varint};
use super::{Effects, Group, GroupBuilder, Record, RecordError, SKIPS, SPLITS, SessionChange};
use crate::config::ChainConfig;
use crate::ids::LogTime;
use crate::op::Outcome;
use crate::wire;

impl GroupBuilder {
    /// Returns the split record for `child` as a group, and continues after it. Needs level 3.
    ///
    /// # Panics
    /// If the current group has not been taken.
    pub fn split(&mut self, child: &ChainConfig, at: LogTime) -> Group {
        assert!(self.is_empty(), "P3: a split record is a group of its own");
        let record = Record {
            at,
            request: None,
            outcome: Outcome::Written { version: self.next },
            effects: Effects::new(),
            session: SessionChange::None,
        };
        let config = wire::ChainConfig::from(child).encode_to_vec();
        self.push_with_flags(&record, SPLITS, &config);
        self.finish_group()
    }
}

impl Group {
    /// Returns the config of the new shard if the group is a valid split record.
    #[inline]
    #[must_use]
    pub fn split(&self) -> Option<ChainConfig> {
        self.is_split().then(|| self.read_split().ok())?
    }

    /// Returns true if the group starts with a split record.
    #[inline]
    #[must_use]
    pub fn is_split(&self) -> bool {
        let record = get_record(&mut &self.records[..]);
        record.is_ok_and(|record| record.first().is_some_and(|flags| flags & SPLITS != 0))
    }

    pub(super) fn read_split(&self) -> Result<ChainConfig, RecordError> {
        let mut rest = &self.records[..];
        let mut record = get_record(&mut rest)?;
        let is_skip = record.first().is_some_and(|flags| flags & SKIPS != 0);
        if self.first != self.last || !rest.is_empty() || is_skip {
            return Err(RecordError::Malformed("a split among other records"));
        }
        let header = get_header(&mut record)?;
        let effects = get_varint(&mut record)?;
        if effects > 0 || header.request.is_some() || header.session != SessionChange::None {
            return Err(RecordError::Malformed("a split with effects"));
        }
        let config = wire::ChainConfig::decode(record).ok();
        config
            .and_then(|config| ChainConfig::try_from(config).ok())
            .filter(|config| !config.range.start.is_empty())
            .ok_or(RecordError::Malformed("a split with an invalid config"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ChainPhase, KeyRange, Member};
    use crate::ids::{DiskId, Epoch, NodeId, Seq, ShardId};
    use crate::record::ORIGIN_NONE;

    fn split_record() -> (ChainConfig, Group) {
        let child = ChainConfig {
            shard: ShardId::new(2),
            epoch: Epoch::new(3),
            range: KeyRange {
                start: "m".into(),
                end: None,
            },
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            members: vec![Member {
                node: NodeId::new(1),
                disk: DiskId::new(7),
                joined_epoch: Epoch::new(1),
            }],
        };
        let group = GroupBuilder::new(ORIGIN_NONE, Seq::new(5)).split(&child, LogTime::new(9));
        (child, group)
    }

    #[test]
    fn a_split_record_carries_the_config_and_has_no_effects() {
        let (child, group) = split_record();
        assert_eq!(group.split(), Some(child));
        let records = group.decode().expect("the group is valid");
        let [(seq, record)] = &records[..] else {
            panic!("one record: {records:?}");
        };
        assert_eq!((*seq, record.at), (Seq::new(5), LogTime::new(9)));
        assert!(record.effects.is_empty());
    }

    #[test]
    fn a_split_record_is_valid_only_whole_and_alone() {
        let (_, group) = split_record();
        for len in 0..group.records.len() {
            let records = group.records.slice(..len);
            let truncated = Group {
                records,
                ..group.clone()
            };
            assert!(truncated.check().is_err(), "{len} bytes");
        }
        let twice = Group {
            last: group.last.next(),
            records: group.records.repeat(2).into(),
            ..group
        };
        assert!(twice.check().is_err());
    }
}
