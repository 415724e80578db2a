//! Sealed values: those with a hash of their contents, which an append would break.
//!
//! The header of a Redis collection is one. Only the head knows the value that an append will meet,
//! so the node cannot refuse that write at admission, as it does other writes of such rows.

use bytes::Bytes;
use catena_composite::{DATABASE_ROWS, Seal};
use catena_proto::record::NewValue;

use super::decide::{CurrentRow, ValueRef};
use crate::replica::Refusal;
use crate::replica::log::overlay::Overlay;

/// The sealed values of one cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::replica) struct SealedValues(Seal);

impl SealedValues {
    pub(in crate::replica) const fn of(seal: Seal) -> Self {
        Self(seal)
    }

    /// Refuses an append to a sealed value.
    ///
    /// # Errors
    /// [`Refusal::Sealed`]; [`Refusal::ReadAgain`].
    pub(super) fn check_append(
        self,
        key: &Bytes,
        current: Option<&CurrentRow<'_>>,
    ) -> Result<(), Refusal> {
        let Some(row) = current.filter(|_| DATABASE_ROWS.contains(key)) else {
            return Ok(());
        };
        // The preread for an append has the contents of every value that may be sealed.
        let is_too_long = match &row.value {
            ValueRef::Full(_) => false,
            ValueRef::LengthOnly(_) => true,
            // An earlier append has passed this check. Only a new TTL is a delta without a suffix.
            ValueRef::Deltas { overlay, .. } if is_appended(overlay, key) => {
                return Ok(());
            }
            ValueRef::Deltas { row, .. } => row.is_some_and(|row| row.value.is_none()),
        };
        match row.full_value() {
            Ok(value) if self.0.open(key, &value).is_some() => Err(Refusal::Sealed),
            Err(refusal) if !is_too_long => Err(refusal),
            _ => Ok(()),
        }
    }
}

fn is_appended(overlay: &Overlay, key: &Bytes) -> bool {
    let newest = overlay.newest(key).map(|entry| entry.value);
    matches!(newest, Some(NewValue::Longer(delta)) if !delta.suffix.is_empty())
}
