//! The readable rows of a range in which corruption may have destroyed others.

use crate::config::KeyRange;
use crate::message::StateRow;

/// Maximum damaged ranges in one message.
pub const DAMAGED_RANGES_MAX: usize = 16;

/// All that a replica can read of a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Salvage {
    /// The first part of the requested range. It may have no row.
    pub covered: KeyRange,
    /// The intact and current rows of `covered`, in key order.
    pub rows: Vec<StateRow>,
    /// The parts of `covered` that may have keys which `rows` lacks.
    pub damaged: Vec<KeyRange>,
}
