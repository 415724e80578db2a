//! The process in a request of the service `Stops`.

use crate::ids::{MasterId, NodeId};
use crate::stop::Process;
use crate::wire::stop_request;

impl From<Process> for stop_request::Process {
    fn from(process: Process) -> Self {
        match process {
            Process::Node(node) => Self::NodeId(node.get()),
            Process::Master(master) => Self::MasterId(master.get()),
        }
    }
}

impl From<stop_request::Process> for Process {
    fn from(from: stop_request::Process) -> Self {
        match from {
            stop_request::Process::NodeId(id) => Self::Node(NodeId::new(id)),
            stop_request::Process::MasterId(id) => Self::Master(MasterId::new(id)),
        }
    }
}
