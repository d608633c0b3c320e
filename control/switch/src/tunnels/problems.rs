//! What `status` reports about hubs, routed links and the paths between sites.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};

use dataplane::wire::esp;
use model::LinkPeer;
use model::check::Warning;
use model::objects::Peer;

use super::hubs::network_of;
use super::next_hops::peer_by_port;
use super::{Tunnels, sites};
use crate::liveness::Probes;
use crate::part::View;

impl Tunnels {
    /// The second hubs of networks, lost fragments, and the routes that do not work.
    pub(super) fn link_problems(&self, view @ View { model, paths, .. }: View<'_>) -> Vec<Warning> {
        let mut problems = Vec::new();
        for (segment, port) in self.hubs.conflicts(model) {
            let Some((network, peer)) = network_of(model, segment).zip(peer_by_port(model, port))
            else {
                continue;
            };
            let problem = format!("it has several hubs, of which {} is one", peer.name);
            let fix = "keep `hub = true` on one host: no hub relays for another";
            problems.push(Warning::new("network", &network.spec.name, problem, fix));
        }
        problems.extend(self.static_sas.problem());
        problems.extend(model.peers.values().filter_map(|peer| self.lost_fragments(peer, view)));
        for link in model.routed_links() {
            let name = &link.network.spec.name;
            let mut report =
                |problem, fix| problems.push(Warning::new("network", name, problem, fix));
            for (part, error) in self.sites.errors() {
                report(format!("its {part} cannot be set: {error}"), "run `heddle doctor`");
            }
            for LinkPeer { peer, .. } in &link.peers {
                let tunnel = *paths.liveness(peer.id).tunnel(link.network.spec.is_encrypted());
                // A site with negotiated keys has its own report.
                if tunnel.schedule.probes == Probes::None && tunnel.fault().is_some() {
                    let problem =
                        format!("{} answers no keepalives, so it is avoided", peer.spec.name);
                    report(problem, "check that heddle runs there, and run `heddle doctor`");
                }
            }
            let other_routes = sites::other_routes(model, paths, link);
            for (subnet, device) in other_routes.unwrap_or_default() {
                let problem =
                    format!("the host has another route to a peer's {subnet}, through {device}");
                let fix = "give each site its own subnets, and list this site's in the port's \
                           `subnets`: a peer's packets may not take that route";
                report(problem, fix);
            }
            let subnets = || link.peers.iter().flat_map(|it| &it.peer.spec.subnets);
            for peer in model.peers.values() {
                let Some(address) = paths.address(peer) else { continue };
                let captor = subnets()
                    .find(|subnet| subnet.contains(&address))
                    .filter(|_| sites::is_routed_into(link, address) == Some(true));
                if let Some(subnet) = captor {
                    let problem = format!(
                        "its route to {subnet} takes the tunnel's own packets to {}",
                        peer.spec.name
                    );
                    report(
                        problem,
                        "leave that peer's `address` out of the `subnets`, or add a route to it",
                    );
                }
            }
        }
        problems
    }

    /// No router fragments IPv6, and the kernel knows a path's MTU only from ICMP errors.
    fn lost_fragments(&self, peer: &Peer, View { model, paths, .. }: View<'_>) -> Option<Warning> {
        let address = paths.address(peer).filter(IpAddr::is_ipv6)?;
        let path = self.pmtu.prober()?.status(peer.id)?;
        let mut networks = model.networks.values();
        let network = networks.find(|it| it.spec.fragment && peer.segments.contains(&it.id))?;
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).ok()?;
        socket.connect((address, esp::UDP_PORT)).ok()?;
        // A probe inside the tunnel finds a multiple of four.
        let is_unknown = rustix::net::sockopt::ipv6_mtu(&socket).ok()? >= u32::from(path.mtu) + 4;
        let is_narrow = path.mtu + 4 <= model.underlay.as_ref()?.mtu.bytes();
        (is_unknown && is_narrow && path.counts.too_big == 0).then(|| {
            let problem = format!(
                "its path has an MTU of {} and sends no ICMPv6 errors, so large packets of {} other than TCP are lost",
                path.mtu, network.spec.name
            );
            let fix = "allow ICMPv6 \"packet too big\" on the path, or remove `fragment`";
            Warning::new("peer", &peer.spec.name, problem, fix)
        })
    }
}
