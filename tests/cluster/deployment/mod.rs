//! `catena init`, and the two ways to deploy its output: on hosts and in containers.

mod added_files;
mod compose;
mod containers;
mod files;
mod hosts;
mod network;
mod package;
mod replacement;
