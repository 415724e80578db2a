//! Signals between the subscription to the masters and the runtime's lower layers.

use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::transport::Channel;

/// Wake-ups for the control task, which is their only waiter, and its connection state.
#[derive(Debug, Default)]
pub(crate) struct ControlSignals {
    /// Notified when something changed that the masters should learn without delay.
    pub(crate) report_wanted: Notify,
    /// Notified when the subscription has to be reopened.
    pub(crate) resubscribe: Notify,
    /// True once a master has sent a frame on the current subscription.
    pub(crate) master_connected: AtomicBool,
    /// True while a master is connected, or is likely to be within seconds.
    pub(crate) master_expected: AtomicBool,
    /// The connection of the current subscription, if there is one.
    pub(crate) master_channel: Mutex<Option<Channel>>,
}
