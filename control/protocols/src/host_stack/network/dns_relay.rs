//! DNS queries ([`crate::dns`]) to a gateway address. UDP payloads go straight to the DNS thread
//! and responses return to the sender's MAC address; TCP connections are in
//! [`dns_streams`](super::dns_streams).

use std::net::{IpAddr, SocketAddr};

use dataplane::ids::MacAddr;
use dataplane::time::Nanos;
use dataplane::wire::ethernet;
use smoltcp::phy::{Device, TxToken};
use smoltcp::wire::{
    EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr, Ipv4Packet, Ipv6Packet,
    UdpPacket,
};

use super::super::filter::FrameInfo as Sender;
use super::super::phy::StackOutput;
use super::{IpStack, Network, to_smoltcp_time};
use crate::dns::gateway_channel::{GatewayClient, GatewayMessage, ReturnPath};
use crate::udp;

pub(in crate::host_stack) const PORT: u16 = 53;

impl Network {
    /// The gateway address that a frame is sent to, if its destination port is 53 and DNS is
    /// served.
    pub(super) fn dns_destination(
        &self,
        sender: &Sender,
        output: &StackOutput,
    ) -> Option<SocketAddr> {
        let local =
            sender.local.filter(|local| local.port() == PORT && output.dns_channel.is_some())?;
        self.config.addresses.iter().any(|net| net.addr() == local.ip()).then_some(local)
    }

    /// Passes a UDP query to the DNS thread. Returns `None` for a corrupt datagram.
    pub(super) fn relay_udp_query(
        &self,
        frame: &[u8],
        gateway: SocketAddr,
        output: &mut StackOutput,
    ) -> Option<()> {
        let ethernet = EthernetFrame::new_checked(frame).ok()?;
        let (source, payload) = match ethernet.ethertype() {
            EthernetProtocol::Ipv4 => {
                let ip = Ipv4Packet::new_checked(ethernet.payload()).ok()?;
                ip.verify_checksum().then(|| (IpAddr::from(ip.src_addr()), ip.payload()))?
            }
            _ => {
                let ip = Ipv6Packet::new_checked(ethernet.payload()).ok()?;
                (ip.src_addr().into(), ip.payload())
            }
        };
        let udp = UdpPacket::new_checked(payload).ok()?;
        if udp.src_port() == 0 || !udp.verify_checksum(&source.into(), &gateway.ip().into()) {
            return None;
        }
        let headers_len = u16::try_from(udp::headers_len(gateway)).ok()?;
        let max_len = self.config.mtu.bytes().saturating_sub(headers_len);
        let mac = MacAddr(ethernet.src_addr().0);
        let route = ReturnPath::Datagram { mac, own: gateway, room: max_len };
        let client = SocketAddr::new(source, udp.src_port());
        let visitor = GatewayClient { host: self.port, network: self.number, client, route };
        let message = udp.payload().to_vec();
        output.send_query(GatewayMessage { visitor, message }, &self.counters);
        Some(())
    }

    /// Whether a query arrived in this network, and not in an earlier one with the same port.
    pub(in crate::host_stack) fn is_origin_of(&self, visitor: &GatewayClient) -> bool {
        self.number == visitor.network
    }

    pub(in crate::host_stack) fn send_response(
        &mut self,
        response: GatewayMessage,
        output: &mut StackOutput,
        now: Nanos,
    ) {
        let GatewayMessage { visitor, message } = response;
        match visitor.route {
            ReturnPath::Datagram { mac, own: gateway, .. } => {
                let mut phy = output.phy(self.port, &self.config, &self.counters);
                let (from, to) = ((self.config.mac, gateway), (mac, visitor.client));
                if let Some(token) = phy.transmit(to_smoltcp_time(now)) {
                    send(token, from, to, &message);
                }
            }
            ReturnPath::Stream(number) => {
                if self.streams.respond(number, &message) {
                    self.poll_streams(output, now);
                }
            }
        }
    }

    /// Polls the TCP connections: reads queries, sends responses and closes idle connections.
    pub(super) fn poll_streams(&mut self, output: &mut StackOutput, now: Nanos) {
        let time = to_smoltcp_time(now);
        let mut phy = output.phy(self.port, &self.config, &self.counters);
        let ip_stack =
            self.ip_stack.get_or_insert_with(|| IpStack::new(&self.config, &mut phy, time));
        self.streams.poll(self.number, &mut ip_stack.sockets, &mut phy, now.into());
        ip_stack.send(&mut phy, time);
    }
}

type Endpoint = (MacAddr, SocketAddr);

fn send(token: impl TxToken, from: Endpoint, to: Endpoint, message: &[u8]) {
    token.consume(ethernet::HEADER_LEN + udp::headers_len(from.1) + message.len(), |frame| {
        let is_ipv4 = from.1.is_ipv4();
        let ethertype = if is_ipv4 { EthernetProtocol::Ipv4 } else { EthernetProtocol::Ipv6 };
        let (src_addr, dst_addr) = (EthernetAddress(from.0.0), EthernetAddress(to.0.0));
        let mut frame = EthernetFrame::new_unchecked(frame);
        EthernetRepr { src_addr, dst_addr, ethertype }.emit(&mut frame);
        udp::write_packet(frame.payload_mut(), from.1, to.1, message);
    });
}
