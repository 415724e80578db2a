//! Every path that the crates of catena 0.2 to 0.5 export, with variants, public fields, methods,
//! associated constants and common traits. The lists of 0.2 are in this directory. A rename or
//! removal stops this module from compiling: keep the old name as an alias, and do not edit the
//! lists. Additions pass, unlike in [`crate::compat::sdk_program`].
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

macro_rules! implements {
    ($type:ident: $($name:ident)*) => {{
        const fn check<T: $(crate::compat::api::traits::$name +)*>() {}
        check::<$type>();
    }};
}

/// The traits of `implements!`. Some have the same name as an exported type.
mod traits {
    pub(crate) use std::error::Error;
    pub(crate) use std::fmt::{Debug, Display};
    pub(crate) use std::hash::Hash;
    pub(crate) use std::prelude::rust_2024::*;
    pub(crate) use std::str::FromStr;

    pub(crate) use serde::Serialize;
    pub(crate) use serde::de::DeserializeOwned as Deserialize;
}

mod chainnode;
mod client;
mod jepsen;
mod master;
mod proto;
mod release_0_3;
mod release_0_4;
mod release_0_5;
mod snapshots;
mod wal;
mod wire;
