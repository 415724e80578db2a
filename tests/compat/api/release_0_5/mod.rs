//! The exports of catena 0.5 that 0.3 and 0.4 lack. `interfaces.txt` is checked by
//! [`crate::compat::interfaces`], `json_fields.txt` by [`crate::compat::json_fields`], and
//! `python.txt` by `python/tests/test_api.py`.

mod bench;
mod chainnode;
mod client;
mod jepsen;
mod master;
mod proto;
mod wire;
