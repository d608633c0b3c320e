//! Relays DNS queries ([`crate::dns`]) that are sent to a gateway address. UDP payloads go straight
//! to the DNS thread, and responses go to the sender's MAC address. TCP is handled in
//! [`dns_streams`](super::dns_streams).

use std::net::SocketAddr;

use dataplane::ids::MacAddr;
use dataplane::time::Nanos;
use dataplane::wire::ethernet;
use smoltcp::phy::TxToken;
use smoltcp::wire::{Ipv4Packet, UdpPacket};
use zerocopy::IntoBytes;

use super::super::filter::FrameInfo;
use super::super::phy::StackOutput;
use super::{Network, to_smoltcp_time};
use crate::dns::DNS_PORT;
use crate::dns::gateway_channel::{GatewayClient, GatewayMessage, ReturnPath};
use crate::udp;

impl Network {
    /// The client's and the gateway's socket addresses, if the frame is for port 53 of a gateway
    /// and the DNS server is enabled.
    pub(super) fn dns_addresses(
        &self,
        info: &FrameInfo<'_>,
        output: &StackOutput,
    ) -> Option<[SocketAddr; 2]> {
        let is_gateway =
            |to: &SocketAddr| self.config.addresses.iter().any(|net| net.addr() == to.ip());
        info.socket_addresses().filter(|[_, to]| {
            to.port() == DNS_PORT && output.dns_channel.is_some() && is_gateway(to)
        })
    }

    /// Passes a UDP query to the DNS thread. Returns `None` for a corrupt datagram.
    pub(super) fn relay_udp_query(
        &self,
        frame: &[u8],
        info: &FrameInfo<'_>,
        [client, gateway]: [SocketAddr; 2],
        output: &mut StackOutput,
    ) -> Option<()> {
        let udp = UdpPacket::new_checked(info.payload).ok()?;
        let ipv4 = Ipv4Packet::new_unchecked(frame.get(ethernet::HEADER_LEN..)?);
        let has_valid_checksums = (gateway.is_ipv6() || ipv4.verify_checksum())
            && udp.verify_checksum(&client.ip().into(), &gateway.ip().into());
        if client.port() == 0 || !has_valid_checksums {
            return None;
        }
        let headers_len = u16::try_from(udp::headers_len(gateway)).ok()?;
        let max_len = self.config.mtu.bytes().saturating_sub(headers_len);
        let route = ReturnPath::Datagram { mac: info.src_mac, own: gateway, room: max_len };
        let gateway_client =
            GatewayClient { host: self.port, network: self.unique_id, client, route };
        let message = udp.payload().to_vec();
        output.send_query(GatewayMessage { visitor: gateway_client, message }, &self.counters);
        Some(())
    }

    pub(in crate::host_stack) fn send_response(
        &mut self,
        response: GatewayMessage,
        output: &mut StackOutput,
        now: Nanos,
    ) {
        let GatewayMessage { visitor, message } = response;
        if ![self.unique_id, GatewayClient::BEFORE_START].contains(&visitor.network) {
            // The query arrived in a removed network that had the same port ID.
            return;
        }
        match visitor.route {
            ReturnPath::Datagram { mac, own: gateway, .. } => {
                let mut phy = output.phy(self.port, &self.config, &self.counters);
                let from = (self.config.mac, gateway);
                let to = (mac, visitor.client);
                send_datagram(&mut phy, from, to, &message);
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
        let Some(ip_stack) = &mut self.ip_stack else { return };
        let mut phy = output.phy(self.port, &self.config, &self.counters);
        self.streams.poll(self.unique_id, &mut ip_stack.sockets, &mut phy, now.into());
        ip_stack.send(&mut phy, to_smoltcp_time(now));
    }
}

type Endpoint = (MacAddr, SocketAddr);

fn send_datagram(token: impl TxToken, from: Endpoint, to: Endpoint, message: &[u8]) {
    token.consume(ethernet::HEADER_LEN + udp::headers_len(from.1) + message.len(), |frame| {
        let ethertype = if from.1.is_ipv4() { ethernet::IPV4 } else { ethernet::IPV6 }.into();
        let ethernet = ethernet::Header { destination: to.0, source: from.0, ethertype };
        let (header, packet) = frame.split_at_mut(ethernet::HEADER_LEN);
        header.copy_from_slice(ethernet.as_bytes());
        udp::write_packet(packet, from.1, to.1, message);
    });
}
