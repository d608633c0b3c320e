//! Finds the rule that would allow a simulated packet.

use std::net::{Ipv4Addr, SocketAddr};

use dataplane::ids::PortId;
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use pipelines::observe::trace::TraceEvent;
use pipelines::tables::connection_log::Judgement;
use switch::access::log::{DeniedFlow, Remedy, find_remedy};

use super::Simulator;
use super::ingress::IngressFrame;
use super::request::Packet;

impl Simulator {
    /// The remedy for a denial by the rules of `receiver`, or else by those of the sender.
    pub(super) fn remedy(
        &self,
        packet: &Packet,
        input: &IngressFrame,
        events: &[TraceEvent],
        receiver: Option<PortId>,
    ) -> Option<Remedy> {
        // Rules have one name for ICMP in both IP versions.
        let (protocol, [source, destination]) = match packet {
            Packet::Flow(flow) => {
                (flow.protocol.number(Ipv4Addr::UNSPECIFIED.into()), input.sockets?)
            }
            Packet::Frame(_) => flow_of(&input.frame)?,
        };
        let mut judgement = Judgement::default();
        let mut server_port = destination.port();
        for event in events {
            match *event {
                TraceEvent::Balanced { backend, .. } => server_port = backend.port,
                TraceEvent::Ruled { number, of_network, allows: false } => {
                    judgement.rule = number;
                    judgement.is_of_network = of_network;
                }
                _ => {}
            }
        }
        let client = SocketAddr::new(input.client.unwrap_or(source.ip()), server_port);
        let is_outgoing = receiver.is_none();
        let other = if is_outgoing { destination } else { client };
        let port = receiver.unwrap_or(input.port);
        let endpoint = self.model.members().find(|endpoint| endpoint.id == port)?;
        let flow = DeniedFlow { is_outgoing, protocol, other, judgement };
        find_remedy(&self.model, &self.paths, &self.dns, endpoint, flow)
    }
}

/// The IP protocol of a frame, with its source and destination.
fn flow_of(frame: &[u8]) -> Option<(u8, [SocketAddr; 2])> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let (source_port, port) = match &packet.transport {
        Some(TransportSlice::Tcp(tcp)) => (tcp.source_port(), tcp.destination_port()),
        Some(TransportSlice::Udp(udp)) => (udp.source_port(), udp.destination_port()),
        _ => (0, 0),
    };
    let (payload, source, destination) = match packet.net.as_ref()? {
        NetSlice::Ipv4(ip) => {
            (ip.payload(), ip.header().source_addr().into(), ip.header().destination_addr().into())
        }
        NetSlice::Ipv6(ip) => {
            (ip.payload(), ip.header().source_addr().into(), ip.header().destination_addr().into())
        }
        NetSlice::Arp(_) => return None,
    };
    let sockets = [SocketAddr::new(source, source_port), SocketAddr::new(destination, port)];
    Some((payload.ip_number.0, sockets))
}
