//! Converts between the listener's probes and the calls that its node carries.

use std::net::IpAddr;
use std::sync::Arc;

use catena_chainnode::runtime::{ProbeHandler, Prober};
use catena_proto::ids::NodeId;
use catena_proto::wire::{RespAddress, SentinelProbe, SentinelReport};
use catena_resp::{Address, Peers, Report, on_probe};
use futures::future::BoxFuture;

use super::Service;
use crate::serve::advertise;

/// The listeners of the other nodes.
#[derive(Debug)]
pub(super) struct OtherListeners(pub(super) Arc<Prober>);

impl Peers for OtherListeners {
    fn nodes(&self) -> Vec<NodeId> {
        self.0.nodes()
    }

    fn probe(&self, node: NodeId, master: Option<Address>) -> BoxFuture<'static, Option<Report>> {
        let prober = Arc::clone(&self.0);
        Box::pin(async move {
            let (info, report) = prober.probe(node, master.map(to_wire)).await?;
            let address = from_wire(report.address?)?;
            is_for_other_hosts(&address, &info.addr).then_some(Report {
                serving_since_us: report.serving_since_us,
                address,
            })
        })
    }
}

impl ProbeHandler for Service {
    fn on_probe(&self, probe: SentinelProbe) -> SentinelReport {
        let master = probe.master.and_then(from_wire);
        let report = on_probe(&self.server, NodeId::new(probe.node_id), master);
        report.map_or_else(SentinelReport::default, |report| SentinelReport {
            address: Some(to_wire(report.address)),
            serving_since_us: report.serving_since_us,
        })
    }
}

fn to_wire(address: Address) -> RespAddress {
    RespAddress {
        host: address.host,
        port: address.port.into(),
    }
}

fn from_wire(address: RespAddress) -> Option<Address> {
    Some(Address {
        host: address.host,
        port: address.port.try_into().ok()?,
    })
}

/// Returns false for a listener on loopback whose node, at `grpc`, may be on another host. This
/// node's clients would reach something else at that address.
fn is_for_other_hosts(listener: &Address, grpc: &str) -> bool {
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    !is_loopback(&listener.host)
        || advertise::split(grpc).is_some_and(|(host, _)| is_loopback(&host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_on_another_hosts_loopback_is_not_named() {
        for (host, grpc, is_named) in [
            ("n2", "n2:7401", true),
            ("127.0.0.1", "127.0.0.2:7401", true),
            ("::1", "[::1]:7401", true),
            ("127.0.0.1", "n2:7401", false),
            ("localhost", "10.0.0.2:7401", false),
        ] {
            let listener = Address {
                host: host.into(),
                port: 6379,
            };
            assert_eq!(is_for_other_hosts(&listener, grpc), is_named, "{host}");
        }
    }
}
