//! Turns a primary's rows into a standby's. No I/O.
//!
//! The rows of a Redis collection are sealed with their cluster's ID, so each gets the standby's
//! seal. The rows of the primary's subscribers and messages are left out.

use catena_backup::standby::KeyChange;
use catena_client::admin::restore::RestoredRow;
use catena_composite::{Generation, REGISTRY_PREFIX, Seal};
use catena_proto::ids::ClusterId;
use catena_proto::restore::MirroredRow;
use catena_proto::standby::STANDBY_PREFIX;

use bytes::Bytes;

use crate::commands::data::collections::is_auxiliary;

/// The seals of a primary and of its standby.
#[derive(Clone, Copy, Debug)]
pub(super) struct Translator {
    from: Seal,
    to: Seal,
}

impl Translator {
    pub(super) fn new(primary: ClusterId, standby: ClusterId) -> Self {
        Self {
            from: Seal::new(primary.to_bytes()),
            to: Seal::new(standby.to_bytes()),
        }
    }

    /// Translates the rows of a full copy, in key order.
    pub(super) fn rows(self, mut rows: Vec<RestoredRow>) -> Vec<MirroredRow> {
        rows.retain_mut(|row| self.translate(&mut row.key, &mut row.value));
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        rows.into_iter().map(Into::into).collect()
    }

    /// Translates the changes of a cut, in key order.
    pub(super) fn changes(self, mut changes: Vec<KeyChange>) -> Vec<KeyChange> {
        changes.retain_mut(|change| self.translate(&mut change.key, &mut change.value));
        changes.sort_by(|a, b| a.key.cmp(&b.key));
        changes
    }

    /// Returns false for a row that the standby does without.
    fn translate(self, key: &mut Bytes, value: &mut Bytes) -> bool {
        if let Some(header) = self.from.open(key, value) {
            *value = self.to.header(key, header.generation, &header.body);
        }
        if !is_auxiliary(self.from, key) {
            // A primary that was a standby itself may not have deleted these yet.
            return !key.starts_with(STANDBY_PREFIX.as_bytes());
        }
        let row = key.strip_prefix(REGISTRY_PREFIX.as_bytes()).unwrap_or(key);
        let element = self.from.element(row).filter(|_| self.from.is_swept(key));
        let Some(element) = element.filter(|it| it.generation != Generation::EVENTS) else {
            return false;
        };
        let prefix = self.to.element_prefix(element.key, element.generation);
        *key = [&key[..key.len() - row.len()], &prefix, element.name]
            .concat()
            .into();
        true
    }
}
