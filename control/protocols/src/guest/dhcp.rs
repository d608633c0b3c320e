//! DHCP for IPv4 (RFC 2131): a server with one fixed address per guest, and the reading of leases
//! that a LAN's server grants.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use dataplane::ids::MacAddr;
use ipnet::{IpNet, Ipv4Net};
use pipelines::bridge::guest::{DHCP_CLIENT_PORT, DHCP_SERVER_PORT};
use smoltcp::wire::{
    ArpHardware, DhcpFlags, DhcpMessageType as Type, DhcpOpCode, DhcpOption, DhcpPacket,
    EthernetAddress,
};

use super::frames::Datagram;
use super::settings::{LEASE_SECS, RENEW_SECS, Settings, octets};

/// Options of RFC 2132.
const SUBNET_MASK: u8 = 1;
const ROUTER: u8 = 3;
const DNS_SERVERS: u8 = 6;
const HOST_NAME: u8 = 12;
const DOMAIN_NAME: u8 = 15;
const INTERFACE_MTU: u8 = 26;
const REQUESTED_ADDRESS: u8 = 50;
const LEASE_TIME: u8 = 51;
const MESSAGE_TYPE: u8 = 53;
const SERVER_IDENTIFIER: u8 = 54;
const RENEWAL_TIME: u8 = 58;

const MAGIC_COOKIE: u32 = 0x6382_5363;
/// The length of a reply, which every client accepts (RFC 2131, 2).
const REPLY_LEN: usize = 548;
/// The server's address in a subnet without a gateway. Renewals to it are intercepted on their way
/// to the router.
const LINK_LOCAL_SERVER: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 67);

/// A message of a client or a server.
#[derive(Debug)]
pub struct Message {
    frame: Vec<u8>,
    source: IpAddr,
    is_request: bool,
    kind: Type,
    transaction: u32,
    flags: DhcpFlags,
    client_mac: MacAddr,
    /// The address that the client uses, if any.
    client_ip: Ipv4Addr,
    requested_ip: Option<Ipv4Addr>,
    lease: Option<(Ipv4Net, Duration)>,
}

impl Message {
    pub(super) fn parse(frame: &[u8], datagram: &Datagram<'_>) -> Option<Self> {
        let packet = DhcpPacket::new_checked(datagram.payload).ok()?;
        let is_request = datagram.destination.port() == DHCP_SERVER_PORT;
        let is_valid = datagram.source.is_ipv4()
            && packet.magic_number() == MAGIC_COOKIE
            && is_request == (packet.opcode() == DhcpOpCode::Request)
            && (!is_request || packet.relay_agent_ip().is_unspecified());
        if !is_valid {
            return None;
        }
        let option = |kind| packet.options().find(|option| option.kind == kind);
        let word = |kind| option(kind)?.data.try_into().ok().map(u32::from_be_bytes);
        let mask = word(SUBNET_MASK).unwrap_or(u32::MAX);
        let granted = Ipv4Net::with_netmask(packet.your_ip(), mask.into()).ok();
        Some(Self {
            frame: frame.to_vec(),
            source: datagram.source.ip(),
            is_request,
            kind: Type::from(*option(MESSAGE_TYPE)?.data.first()?),
            transaction: packet.transaction_id(),
            flags: packet.flags(),
            client_mac: MacAddr(packet.client_hardware_address().0),
            client_ip: packet.client_ip(),
            requested_ip: word(REQUESTED_ADDRESS).map(Ipv4Addr::from),
            lease: granted.zip(word(LEASE_TIME).map(|secs| Duration::from_secs(secs.into()))),
        })
    }

    /// The frame as it was received.
    pub fn into_frame(self) -> Vec<u8> {
        self.frame
    }

    /// Whether this is a request in which a guest names only its own addresses. A DHCPREQUEST may
    /// name another IP address, so that the server can confirm or refuse a lease that heddle does
    /// not know.
    pub fn is_request_of(&self, mac: MacAddr, addresses: &[IpNet]) -> bool {
        let is_own =
            |ip: IpAddr| ip.is_unspecified() || addresses.iter().any(|net| net.addr() == ip);
        let is_renewal = self.kind == Type::Request && self.source == self.client_ip;
        self.is_request
            && self.client_mac == mac
            && (is_renewal || is_own(self.source) && is_own(self.client_ip.into()))
    }

    /// Whether a client gives up its lease.
    pub fn ends_lease(&self) -> bool {
        matches!(self.kind, Type::Release | Type::Decline)
    }

    /// The address that a server grants to this client, and for how long.
    pub fn lease_for(&self, mac: MacAddr) -> Option<(Ipv4Net, Duration)> {
        let is_grant = !self.is_request && self.kind == Type::Ack && self.client_mac == mac;
        self.lease.filter(|(net, _)| is_grant && !net.addr().is_unspecified())
    }

    /// The server's reply, if the message needs one.
    pub fn reply(&self, settings: &Settings) -> Option<Vec<u8>> {
        let IpNet::V4(net) = *settings.addresses.first()? else { return None };
        let kind = match self.kind {
            _ if !self.is_request || self.client_mac != settings.mac => return None,
            Type::Discover => Type::Offer,
            Type::Request if self.requested_ip.unwrap_or(self.client_ip) != net.addr() => Type::Nak,
            Type::Request | Type::Inform => Type::Ack,
            _ => return None,
        };
        let server = settings.gateway.unwrap_or(LINK_LOCAL_SERVER.into());
        let mut options =
            vec![(MESSAGE_TYPE, vec![kind.into()]), (SERVER_IDENTIFIER, octets(server))];
        let mut granted = Ipv4Addr::UNSPECIFIED;
        if kind != Type::Nak {
            options.extend(configuration(settings, net));
        }
        if kind != Type::Nak && self.kind != Type::Inform {
            granted = net.addr();
            options.push((LEASE_TIME, LEASE_SECS.to_be_bytes().to_vec()));
            options.push((RENEWAL_TIME, RENEW_SECS.to_be_bytes().to_vec()));
        }
        // RFC 2131, 4.1.
        let is_broadcast = kind == Type::Nak || self.flags.contains(DhcpFlags::BROADCAST);
        let (mac, address) = if is_broadcast {
            (MacAddr::BROADCAST, Ipv4Addr::BROADCAST)
        } else {
            (settings.mac, net.addr())
        };
        let datagram = Datagram {
            source: (server, DHCP_SERVER_PORT).into(),
            destination: (address, DHCP_CLIENT_PORT).into(),
            payload: &self.encode_reply(granted, &options)?,
        };
        Some(datagram.frame(settings.server_mac, mac))
    }

    fn encode_reply(&self, granted: Ipv4Addr, options: &[(u8, Vec<u8>)]) -> Option<Vec<u8>> {
        let mut bytes = vec![0; REPLY_LEN];
        let mut packet = DhcpPacket::new_unchecked(&mut bytes[..]);
        packet.set_opcode(DhcpOpCode::Reply);
        packet.set_hardware_type(ArpHardware::Ethernet);
        packet.set_hardware_len(6);
        packet.set_transaction_id(self.transaction);
        packet.set_flags(self.flags);
        packet.set_client_ip(self.client_ip);
        packet.set_your_ip(granted);
        packet.set_client_hardware_address(EthernetAddress(self.client_mac.0));
        packet.set_magic_number(MAGIC_COOKIE);
        let mut writer = packet.options_mut();
        for (kind, data) in options.iter().filter(|(_, data)| !data.is_empty()) {
            writer.emit(DhcpOption { kind: *kind, data }).ok()?;
        }
        writer.end().ok()?;
        Some(bytes)
    }
}

fn configuration(settings: &Settings, net: Ipv4Net) -> [(u8, Vec<u8>); 6] {
    [
        (SUBNET_MASK, net.netmask().octets().to_vec()),
        (ROUTER, settings.router.map(octets).unwrap_or_default()),
        (DNS_SERVERS, settings.resolver_octets()),
        (HOST_NAME, settings.name.replace('_', "-").into_bytes()),
        (DOMAIN_NAME, settings.domain.clone().unwrap_or_default().into_bytes()),
        (INTERFACE_MTU, settings.mtu.to_be_bytes().to_vec()),
    ]
}
