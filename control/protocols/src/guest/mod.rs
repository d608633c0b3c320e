//! The protocols by which a virtual machine gets its addresses and migrates. The host stack's
//! thread parses the frames, and the control thread builds the replies. Only [`validation`] keeps
//! state: a guest always gets the addresses of its endpoint.

pub mod dhcp;
pub mod dhcp6;
pub mod discovery;
pub mod frames;
pub mod notice;
pub mod router;
mod settings;
#[cfg(test)]
mod tests;
pub mod validation;

use std::net::Ipv6Addr;

use dataplane::ids::{MacAddr, PortId};
use pipelines::bridge::guest::{DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DHCP6_SERVER_PORT, RARP};

use discovery::Discovery;
use frames::Datagram;
pub use frames::rarp;
use notice::Notice;
pub use settings::Settings;

/// A frame that concerns a guest or a port, as the control thread gets it.
#[derive(Debug)]
pub struct Event {
    /// The guest's port. For a notice or a flood's copy, the host stack's port in the network, or else the ingress
    /// port.
    pub subject: PortId,
    /// The ingress port.
    pub from: PortId,
    /// The frame's source address.
    pub source: MacAddr,
    /// Its IPv6 source address, if it has one.
    pub ipv6_source: Option<Ipv6Addr>,
    /// The frame's content.
    pub message: Message,
}

/// The content of a punted frame.
#[derive(Debug)]
pub enum Message {
    /// A message of a DHCP client or server.
    Dhcp(dhcp::Message),
    /// A message of a DHCPv6 client.
    Dhcp6(dhcp6::Request),
    /// A router solicitation.
    RouterSolicitation,
    /// A message from which guests' addresses are learned.
    Discovery(Discovery),
    /// A hypervisor's announcement of a guest that has migrated.
    Rarp,
    /// A notice of a heddle host.
    Notice(Notice),
    /// Any other frame, or a malformed one.
    Other,
}

impl Event {
    /// Parses a frame with complete checksums; `None` if it has no Ethernet header.
    pub fn parse(subject: PortId, from: PortId, frame: &[u8]) -> Option<Self> {
        let source = MacAddr(*frame.get(6..)?.first_chunk()?);
        Some(Self {
            subject,
            from,
            source,
            ipv6_source: discovery::ipv6_source(frame),
            message: Message::parse(frame).unwrap_or(Message::Other),
        })
    }
}

impl Message {
    fn parse(frame: &[u8]) -> Option<Self> {
        if let Some(notice) = Notice::parse(frame) {
            return Some(Self::Notice(notice));
        }
        if *frame.get(12..14)? == RARP {
            return Some(Self::Rarp);
        }
        if router::is_solicitation(frame) {
            return Some(Self::RouterSolicitation);
        }
        if let Some(message) = Discovery::parse(frame) {
            return Some(Self::Discovery(message));
        }
        let datagram = Datagram::parse(frame)?;
        match datagram.destination.port() {
            DHCP_SERVER_PORT | DHCP_CLIENT_PORT => {
                dhcp::Message::parse(frame, &datagram).map(Self::Dhcp)
            }
            DHCP6_SERVER_PORT => dhcp6::Request::parse(&datagram).map(Self::Dhcp6),
            _ => None,
        }
    }
}
