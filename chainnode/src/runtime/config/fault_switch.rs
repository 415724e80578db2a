//! A fault switch that makes a node reject or ignore newer configs, for tests.
//!
//! Without the feature `testing` the mode is a constant, and the checks compile to nothing.

/// True if this build has the fault switches. `catena version` shows it.
pub const TESTING: bool = cfg!(feature = "testing");

/// The treatment of newer configs from any source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "testing"),
    allow(dead_code, reason = "only tests switch it")
)]
pub(crate) enum Mode {
    /// Accept newer configs normally.
    #[default]
    Off,
    /// Refuse every item of a config push.
    Nack,
    /// Persist and acknowledge pushes, but do not put them in force.
    Ignore,
    /// Do not respond to pushes.
    Silent,
}

/// The fault switch of one node.
#[derive(Debug, Default)]
pub(crate) struct FaultSwitch {
    #[cfg(feature = "testing")]
    mode: parking_lot::Mutex<Mode>,
}

impl FaultSwitch {
    /// Returns the current mode.
    #[cfg(feature = "testing")]
    pub(crate) fn mode(&self) -> Mode {
        *self.mode.lock()
    }

    /// Returns the current mode.
    #[cfg(not(feature = "testing"))]
    #[allow(clippy::unused_self, reason = "the same call as with the feature")]
    pub(crate) const fn mode(&self) -> Mode {
        Mode::Off
    }

    /// Returns true if configs are accepted normally.
    pub(crate) fn is_off(&self) -> bool {
        matches!(self.mode(), Mode::Off)
    }

    #[cfg(feature = "testing")]
    pub(super) fn set(&self, mode: Mode) {
        *self.mode.lock() = mode;
    }
}
