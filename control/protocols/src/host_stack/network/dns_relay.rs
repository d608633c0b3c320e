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
use super::{Network, moment};
use crate::dns::gateway_channel::{GatewayClient, GatewayMessage, ReturnPath};

/// Where names are asked for.
pub(in crate::host_stack) const PORT: u16 = 53;
/// The hop limit of answers (RFC 1700).
const HOP_LIMIT: u8 = 64;

impl Network {
    /// The gateway's address that is asked for names, if any is.
    pub(super) fn asked(&self, sender: &Sender, way: &StackOutput) -> Option<SocketAddr> {
        let at = sender.at.filter(|at| at.port() == PORT && way.desk.is_some())?;
        self.site.addresses.iter().any(|own| own.addr() == at.ip()).then_some(at)
    }

    /// Hands a question on that came in a datagram. One that is damaged is none.
    pub(super) fn hand_on(
        &self,
        frame: &[u8],
        own: SocketAddr,
        way: &mut StackOutput,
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
        if udp.src_port() == 0 || !udp.verify_checksum(&source.into(), &own.ip().into()) {
            return None;
        }
        let headers = udp_header::HEADER_LEN + ip_header(own.ip());
        let room = self.site.mtu.bytes().saturating_sub(u16::try_from(headers).ok()?);
        let route = ReturnPath::Datagram { mac: MacAddr(ethernet.src_addr().0), own, room };
        let client = SocketAddr::new(source, udp.src_port());
        let visitor = GatewayClient { host: self.port, network: self.number, client, route };
        way.ask(GatewayMessage { visitor, message: udp.payload().to_vec() }, &self.counters);
        Some(())
    }

    /// Whether a question was this network's.
    pub(in crate::host_stack) fn has_asked(&self, visitor: &GatewayClient) -> bool {
        self.number == visitor.network
    }

    /// Takes an answer to who asked.
    pub(in crate::host_stack) fn answer(
        &mut self,
        letter: GatewayMessage,
        way: &mut StackOutput,
        now: Nanos,
    ) {
        let GatewayMessage { visitor, message } = letter;
        match visitor.route {
            ReturnPath::Datagram { mac, own, .. } => {
                let largest = usize::from(self.site.mtu.bytes()) + ethernet::HEADER_LEN;
                let (port, counters) = (self.port, &*self.counters);
                let mut phy = Phy { frame: None, port, largest, counters, way };
                let ends = ((self.site.mac, own), (mac, visitor.client));
                if let Some(token) = phy.transmit(moment(now)) {
                    send(token, ends, &message);
                }
            }
            ReturnPath::Stream(number) => {
                if self.streams.respond(number, &message) {
                    self.converse(way, now);
                }
            }
        }
    }

    /// Goes on with connections: takes questions, sends answers, ends what is silent.
    pub(super) fn converse(&mut self, way: &mut StackOutput, now: Nanos) {
        let mut streams = std::mem::take(&mut self.streams);
        let (place, time) = ((self.port, self.number), now.into());
        let (mut live, mut phy) = self.open(way, moment(now));
        streams.look(place, &mut live.sockets, &mut phy, time);
        live.send(&mut phy, moment(now));
        self.live = Some(live);
        self.streams = streams;
    }
}

type End = (MacAddr, SocketAddr);

fn ip_header(address: IpAddr) -> usize {
    if address.is_ipv4() { size_of::<ipv4::Header>() } else { size_of::<ipv6::Header>() }
}

/// Writes a datagram from one end to the other.
fn send(token: impl TxToken, (from, to): (End, End), message: &[u8]) {
    let headers = ethernet::HEADER_LEN + ip_header(from.1.ip());
    let length = udp_header::HEADER_LEN + message.len();
    let caps = ChecksumCapabilities::default();
    token.consume(headers + length, |frame| {
        let is_ipv4 = from.1.is_ipv4();
        let ethertype = if is_ipv4 { EthernetProtocol::Ipv4 } else { EthernetProtocol::Ipv6 };
        let (src_addr, dst_addr) = (EthernetAddress(from.0.0), EthernetAddress(to.0.0));
        let ethernet = EthernetRepr { src_addr, dst_addr, ethertype };
        ethernet.emit(&mut EthernetFrame::new_unchecked(&mut *frame));
        let packet = &mut frame[ethernet::HEADER_LEN..];
        let (next_header, payload_len, hop_limit) = (IpProtocol::Udp, length, HOP_LIMIT);
        match (from.1.ip(), to.1.ip()) {
            (IpAddr::V4(src_addr), IpAddr::V4(dst_addr)) => {
                let ip = Ipv4Repr { src_addr, dst_addr, next_header, payload_len, hop_limit };
                ip.emit(&mut Ipv4Packet::new_unchecked(packet), &caps);
            }
            (IpAddr::V6(src_addr), IpAddr::V6(dst_addr)) => {
                let ip = Ipv6Repr { src_addr, dst_addr, next_header, payload_len, hop_limit };
                ip.emit(&mut Ipv6Packet::new_unchecked(packet));
            }
            // Both ends of a question are of one version.
            _ => return,
        }
        let udp = UdpRepr { src_port: from.1.port(), dst_port: to.1.port() };
        let (source, destination) = (from.1.ip().into(), to.1.ip().into());
        let mut datagram = UdpPacket::new_unchecked(&mut frame[headers..]);
        let write = |payload: &mut [u8]| payload.copy_from_slice(message);
        udp.emit(&mut datagram, &source, &destination, message.len(), write, &caps);
    });
}
