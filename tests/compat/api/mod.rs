//! Every path that the crates of catena 0.2 export, with variants, public fields, methods and
//! associated constants. A rename or removal stops this module from compiling: keep the old name
//! as an alias, and do not edit the lists. Additions pass, unlike in [`crate::sdk_program`].
#![allow(deprecated, reason = "a released name may be deprecated, not removed")]
#![allow(elided_lifetimes_in_paths, reason = "one macro for all types")]
#![allow(unused_imports, reason = "the check is that they resolve")]
#![allow(
    clippy::disallowed_methods,
    reason = "methods are named and never called"
)]

macro_rules! variants {
    ($type:ident: $($name:ident)*) => {
        let _ = |value: &$type| [$(matches!(value, $type::$name { .. })),*];
    };
}

macro_rules! fields {
    ($type:ident: $($name:ident)*) => {
        let _ = |value: &$type| { $(let _ = &value.$name;)* };
    };
}

macro_rules! associated {
    ($type:ident: $($name:ident)*) => {
        let _ = || { $(let _ = $type::$name;)* };
    };
}

mod chainnode;
mod client;
mod jepsen;
mod master;
mod proto;
mod snapshots;
mod wal;
mod wire;
