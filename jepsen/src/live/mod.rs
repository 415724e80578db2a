//! Real processes under real faults, and clients that write down what they saw (`catena jepsen live`).
//!
//! | room | knows |
//! |---|---|
//! | `testbed` | hosts: namespaces, links between them, processes, clocks; and that nothing of it stays behind |
//! | `disks` | folders that fail as disks do |
//! | `nemesis` | which faults there are, when each comes, and how it is done |
//! | `absent` | parts of the control plane that are gone for a whole run |
//! | `load` | what clients do, and the history of it |
//! | `ageing` | a run of its own kind: deletes, expiry and full disks, with bounds on resources |
//! | `run` | one run from its first request to the last check |
//! | `probe`, `timeline`, `latencies` | who serves when; what was answered, and how fast, in bounded memory |
//! | `proof` | the verdict on what clients saw |
//! | `summary`, `report` | the result as text, JSON, and a page with pictures |

pub mod ageing;
pub mod disks;
pub mod latencies;
pub mod load;
pub mod nemesis;
pub mod outage;
mod probe;
pub mod report;
pub mod run;
pub mod summary;
pub mod testbed;
pub mod timeline;
pub mod verify;

#[doc(hidden)]
pub use crate::compat::harness::{absent, lab, proof};
