//! The command line.

mod access;
mod admin;
mod certificates;
mod contract;
mod data;
mod inputs;
