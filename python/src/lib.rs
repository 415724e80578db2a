//! The module `catena._native`: the Rust SDK as calls that Python waits for.
//!
//! Each operation returns a [`call::Call`], which a thread or an event loop drives. The classes in
//! `catena/` add the public names, types and documentation.
//!
//! Nothing here may run Python code, and no task may touch a Python object. CPython stops threads
//! that ask for the GIL during its exit, which would abort the process from inside a Rust frame.
//! Results are therefore built-in types, and the exceptions have no `__init__`.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: owns the client's thread, tasks and timers"
)]

mod call;
mod client;
mod convert;
mod driver;
mod lock;
mod pages;
mod settings;
mod transaction;

#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::call::{Call, Wakeups};
    #[pymodule_export]
    use crate::client::Client;
    #[pymodule_export]
    use crate::lock::Lock;
    #[pymodule_export]
    use crate::pages::Pages;
    #[pymodule_export]
    use crate::settings::{expand_path, parse_endpoints, read_config};
    #[pymodule_export]
    use crate::transaction::Transaction;

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
