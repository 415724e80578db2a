//! Names that catena 0.2 exported and that have been renamed since.

use crate::RealDisk;

#[doc(hidden)]
impl RealDisk {
    #[deprecated(note = "renamed to `with_zero_fill`")]
    #[must_use]
    pub fn that_fills(self) -> Self {
        self.with_zero_fill()
    }
}
