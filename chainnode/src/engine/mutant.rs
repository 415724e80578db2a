//! Mutants of the engine: deliberate bugs that the seeded test of damaged ranges must catch. Only
//! this crate's unit tests can enable one.

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    /// A chunk does not name the ranges that its source cannot read.
    ChunkHidesDamage,
    /// The receiver does not check the checksums of packed rows.
    PackedRowsUnchecked,
    /// A delete in a damaged range leaves no note.
    DeleteLeavesNoNote,
    /// A repair also ends the damage that the peer shares.
    RepairEndsSharedDamage,
    /// A repair takes a row that lacks a later append.
    RepairIgnoresAppends,
}

#[cfg(test)]
thread_local! {
    pub(super) static ACTIVE: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

impl Mutant {
    pub(super) fn is_active(self) -> bool {
        #[cfg(test)]
        let active = ACTIVE.get();
        #[cfg(not(test))]
        let active = None;
        active == Some(self)
    }
}
