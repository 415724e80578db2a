//! The permits to stop a process, which the state holds from level 6.
//!
//! The leader decides who gets one and when it ends (`control::stop`). The state only makes sure
//! that each decision has seen all earlier permits.

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Incarnation, NodeId};
use catena_proto::level::Level;
use catena_proto::stop::Process;
use serde::{Deserialize, Serialize};

use super::{Applied, Command, MasterState, Refused};

/// The permit of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StopPermit {
    /// The number of permits that were issued before this one.
    pub(crate) no: u64,
    pub(crate) process: Process,
    /// The run of the process that may stop; `None` if the leader knew of none.
    pub(crate) incarnation: Option<Incarnation>,
}

/// The permits that have not ended, at most one for each process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StopPermits {
    /// The number of permits that were ever issued.
    pub(crate) issued: u64,
    pub(crate) held: Vec<StopPermit>,
}

impl StopPermits {
    pub(super) const fn is_unused(&self) -> bool {
        self.issued == 0
    }

    pub(crate) fn of(&self, process: Process) -> Option<&StopPermit> {
        self.held.iter().find(|permit| permit.process == process)
    }
}

impl MasterState {
    pub(crate) const fn stop_permits(&self) -> &StopPermits {
        &self.stop_permits
    }

    /// Returns true if `node` may stop at any time.
    pub(crate) fn has_stop_permit(&self, node: NodeId) -> bool {
        self.stop_permits.of(Process::Node(node)).is_some()
    }

    /// Returns true if another member of `chain` has a permit, which may have counted on `node`.
    pub(crate) fn is_counted_on(&self, chain: &ChainConfig, node: NodeId) -> bool {
        let mut members = chain.members.iter();
        members.any(|member| member.node != node && self.has_stop_permit(member.node))
    }

    /// Stores a permit, in place of the process's earlier one.
    pub(super) fn permit_stop(
        &mut self,
        command: &Command,
        permit: StopPermit,
    ) -> Result<Applied, Refused> {
        if self.created_config().level < Level::RELEASE_0_6 {
            let why = "a stored permit needs protocol level 6: finish the upgrade";
            return Err(Refused::Invalid(why.to_owned()));
        }
        let permits = &mut self.stop_permits;
        if permits.held.contains(&permit) {
            return Ok(Applied::Kept);
        }
        // This decision may have counted on a process that has been allowed to stop since.
        if permit.no != permits.issued {
            let why = "another permit was issued since this one was decided: ask again";
            return Err(Refused::Invalid(why.to_owned()));
        }
        let earlier = permits.of(permit.process);
        let is_renewal = earlier.is_some_and(|held| held.incarnation == permit.incarnation);
        permits.held.retain(|held| held.process != permit.process);
        permits.held.push(permit);
        permits.issued += 1;
        // A caller that keeps asking would otherwise fill the event log.
        if !is_renewal {
            self.log(command, "permit-stop", &permit.process.to_string());
        }
        Ok(Applied::Kept)
    }

    pub(super) fn end_stop_permit(&mut self, command: &Command, no: u64) -> Applied {
        let held = &mut self.stop_permits.held;
        if let Some(at) = held.iter().position(|permit| permit.no == no) {
            let subject = held.remove(at).process.to_string();
            self.log(command, "end-stop-permit", &subject);
        }
        Applied::Kept
    }
}
