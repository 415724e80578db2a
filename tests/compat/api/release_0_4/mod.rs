//! The exports of catena 0.4 that 0.3 lacks. `interfaces.txt` is checked by [`crate::compat::interfaces`],
//! and `json_fields.txt` by [`crate::compat::json_fields`].

mod backup;
mod chainnode;
mod client;
mod jepsen;
mod master;
mod proto;
mod security;
mod wire;
