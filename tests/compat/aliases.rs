//! Uses of renamed types that a type alias would not allow. The check is that this compiles.

#![allow(unused_imports, reason = "the check is that they resolve")]

use catena_client::BatchDone::*;
use catena_client::KeyNow::*;
use catena_client::Told::*;
use catena_client::plan::retry::Trouble::*;
use catena_jepsen::sim::Bug::*;
use catena_master::control::Thing::*;
use catena_master::state::NodeWish::*;
