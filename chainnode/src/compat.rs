//! Released names of items that have since been renamed or moved.

pub(crate) mod root {
    pub use crate::control::crash_loop as probation;
    pub use crate::control::restore_fence as testimony;
    #[cfg(any(test, feature = "sim"))]
    pub use crate::sim as stage;
}
