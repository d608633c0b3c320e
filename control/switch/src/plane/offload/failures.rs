//! The parts of flow offload that are enabled and could not start.

use super::TransitVeth;
use super::port::tc_hook;
use crate::plane::{Plane, Port, Ports};

/// The flows that workers forward although offload is enabled.
#[derive(Clone, Copy)]
pub enum Unoffloaded<'a> {
    /// All flows: the tc programs are not loaded.
    All,
    /// The flows to and from the host and parents.
    Host,
    /// The flows to and from peers.
    Peers,
    /// The first packets of connections through NAT or an ACL.
    NewConnections,
    /// The flows of one port.
    Port(&'a Port),
}

impl Plane {
    /// What offload does not forward because of an error, with that error.
    pub fn offload_failures<'a>(&self, ports: &'a Ports) -> Vec<(Unoffloaded<'a>, String)> {
        let programs = self.resources.offload();
        let transit_error = match self.offload.as_ref().map(|offload| &offload.transit) {
            Some(TransitVeth::Unavailable(error)) => Some(error.clone()),
            _ => None,
        };
        let has_tunnels = ports.iter().any(|(_, port)| port.has_kernel_vxlan());
        let shared = [
            (Unoffloaded::All, programs.load_error().map(str::to_owned)),
            (Unoffloaded::Host, transit_error),
            (Unoffloaded::Peers, programs.vxlan_error.borrow().clone().filter(|_| has_tunnels)),
            (Unoffloaded::NewConnections, self.conntrack.tracking_error.clone()),
        ];
        let of_ports = ports.iter().map(|(_, port)| {
            (Unoffloaded::Port(port), tc_hook(port).and(port.offload.error.clone()))
        });
        let errors = shared.into_iter().chain(of_ports);
        errors.filter_map(|(flows, error)| Some((flows, error?))).collect()
    }
}
