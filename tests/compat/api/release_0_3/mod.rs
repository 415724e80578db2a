//! The exports of catena 0.3. `interfaces.txt` is checked by [`crate::compat::interfaces`].

mod backup;
mod bench;
mod chainnode;
mod client;
mod console;
mod daemon;
mod input;
mod jepsen;
mod master;
mod platform;
mod proto;
mod resp;
mod security;
mod snapshots;
mod transport;
mod wal;
mod wire;
