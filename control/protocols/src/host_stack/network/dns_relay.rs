//! DNS queries ([`crate::dns`]) to a gateway address. UDP payloads go straight to the DNS thread
//! and responses return to the sender's MAC address; TCP connections are in
//! [`dns_streams`](super::dns_streams).

use std::net::{IpAddr, SocketAddr};

use dataplane::ids::MacAddr;
use dataplane::time::Nanos;
use dataplane::wire::{ethernet, ipv4, ipv6, udp as udp_header};
use smoltcp::phy::{ChecksumCapabilities, Device, TxToken};
use smoltcp::wire::{
    EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr, IpProtocol, Ipv4Packet,
    Ipv4Repr, Ipv6Packet, Ipv6Repr, UdpPacket, UdpRepr,
};

use super::super::filter::FrameInfo as Sender;
use super::super::phy::{Phy, StackOutput};
use super::{Network, to_smoltcp_time};
use crate::dns::gateway_channel::{GatewayClient, GatewayMessage, ReturnPath};

pub(in crate::host_stack) const PORT: u16 = 53;
/// The hop limit of responses (RFC 1700).
const HOP_LIMIT: u8 = 64;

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
        let headers_len = udp_header::HEADER_LEN + ip_header_len(gateway.ip());
        let max_len = self.config.mtu.bytes().saturating_sub(u16::try_from(headers_len).ok()?);
        let mac = MacAddr(ethernet.src_addr().0);
        let route = ReturnPath::Datagram { mac, own: gateway, room: max_len };
        let client = SocketAddr::new(source, udp.src_port());
        let visitor = GatewayClient { host: self.port, network: self.number, client, route };
        output.send_query(
            GatewayMessage { visitor, message: udp.payload().to_vec() },
            &self.counters,
        );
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
                let max_frame_len = usize::from(self.config.mtu.bytes()) + ethernet::HEADER_LEN;
                let (port, counters) = (self.port, &*self.counters);
                let mut phy = Phy { frame: None, port, max_frame_len, counters, output };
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
        let mut streams = std::mem::take(&mut self.streams);
        let (port, network, time) = (self.port, self.number, now.into());
        let (mut ip_stack, mut phy) = self.take_stack(output, to_smoltcp_time(now));
        streams.poll(port, network, &mut ip_stack.sockets, &mut phy, time);
        ip_stack.send(&mut phy, to_smoltcp_time(now));
        self.ip_stack = Some(ip_stack);
        self.streams = streams;
    }
}

type Endpoint = (MacAddr, SocketAddr);

fn ip_header_len(address: IpAddr) -> usize {
    if address.is_ipv4() { size_of::<ipv4::Header>() } else { size_of::<ipv6::Header>() }
}

fn send(token: impl TxToken, from: Endpoint, to: Endpoint, message: &[u8]) {
    let headers_len = ethernet::HEADER_LEN + ip_header_len(from.1.ip());
    let udp_len = udp_header::HEADER_LEN + message.len();
    let caps = ChecksumCapabilities::default();
    token.consume(headers_len + udp_len, |frame| {
        let is_ipv4 = from.1.is_ipv4();
        let ethertype = if is_ipv4 { EthernetProtocol::Ipv4 } else { EthernetProtocol::Ipv6 };
        let (src_addr, dst_addr) = (EthernetAddress(from.0.0), EthernetAddress(to.0.0));
        let ethernet = EthernetRepr { src_addr, dst_addr, ethertype };
        ethernet.emit(&mut EthernetFrame::new_unchecked(&mut *frame));
        let packet = &mut frame[ethernet::HEADER_LEN..];
        let (next_header, payload_len, hop_limit) = (IpProtocol::Udp, udp_len, HOP_LIMIT);
        match (from.1.ip(), to.1.ip()) {
            (IpAddr::V4(src_addr), IpAddr::V4(dst_addr)) => {
                let ip = Ipv4Repr { src_addr, dst_addr, next_header, payload_len, hop_limit };
                ip.emit(&mut Ipv4Packet::new_unchecked(packet), &caps);
            }
            (IpAddr::V6(src_addr), IpAddr::V6(dst_addr)) => {
                let ip = Ipv6Repr { src_addr, dst_addr, next_header, payload_len, hop_limit };
                ip.emit(&mut Ipv6Packet::new_unchecked(packet));
            }
            // A query's source and destination have the same IP version.
            _ => return,
        }
        let udp = UdpRepr { src_port: from.1.port(), dst_port: to.1.port() };
        let (source, destination) = (from.1.ip().into(), to.1.ip().into());
        let mut datagram = UdpPacket::new_unchecked(&mut frame[headers_len..]);
        let write = |payload: &mut [u8]| payload.copy_from_slice(message);
        udp.emit(&mut datagram, &source, &destination, message.len(), write, &caps);
    });
}
