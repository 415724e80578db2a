//! The live harness: real processes under real faults, with clients that record a history
//! (`catena jepsen live`).
//!
//! | module | job |
//! |---|---|
//! | `testbed` | hosts in namespaces, network faults, processes and clocks, with guaranteed cleanup |
//! | `disks` | disk fault injection |
//! | `nemesis` | the kinds of faults, their schedule and their execution |
//! | `outage` | control-plane outages that last for a whole run |
//! | `secure` | TLS and users: rotations and revocations beside the faults, or a migration |
//! | `load` | client workloads and their histories |
//! | `copies` | exports, snapshot scans and restores beside a run, checked against recorded writes |
//! | `ageing` | a separate kind of run: deletes, expiry and full disks, with bounds on resources |
//! | `containment` | a separate kind of run: the throughput of one chain while another is blocked |
//! | `run` | drives a run, and checks the cluster after all faults are healed |
//! | `penalties` | undrains the nodes that the masters have penalized for repeated faults |
//! | `probe`, `timeline`, `latencies` | availability, throughput and latency over time, in bounded memory |
//! | `verify` | checks the histories |
//! | `summary`, `report` | the result as text, JSON and an HTML page with charts |

pub mod ageing;
pub mod containment;
pub mod copies;
pub mod disks;
pub mod latencies;
pub mod load;
pub mod nemesis;
pub mod outage;
mod penalties;
mod probe;
pub mod report;
pub mod run;
pub mod secure;
pub mod summary;
pub mod testbed;
pub mod timeline;
pub mod verify;
