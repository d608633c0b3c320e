//! Router advertisements (RFC 4861, 4.2). They refer the guest to DHCPv6, since anti-spoofing would
//! drop an address that it chose itself.

use std::net::Ipv6Addr;
use std::time::Duration;

use dataplane::ids::MacAddr;
use dataplane::wire::discovery::{Kind, Message};
use dataplane::wire::icmpv6;
use dataplane::wire::ipv6::link_local;

use super::frames::icmpv6_frame;
use super::settings::{LEASE_SECS, Settings, octets};

/// The time between unsolicited advertisements.
pub const INTERVAL: Duration = Duration::from_secs(600);

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);

/// The flags for addresses and for other settings from DHCPv6.
const MANAGED_AND_OTHER: u8 = 0xc0;
/// The flags of a prefix.
pub(super) const ON_LINK: u8 = 0x80;
pub(super) const AUTONOMOUS: u8 = 0x40;

/// Options (4.6; RFC 8106, 5).
pub(super) const PREFIX_INFORMATION: u8 = 3;
const MTU: u8 = 5;
const DNS_SERVERS: u8 = 25;
const SEARCH_LIST: u8 = 31;

pub(super) fn is_solicitation(frame: &[u8]) -> bool {
    Message::parse_untagged(frame).is_some_and(|message| message.kind == Kind::RouterSolicitation)
}

/// A solicitation in a guest's name, which a LAN's router answers by multicast.
pub fn solicitation(mac: MacAddr) -> Vec<u8> {
    let mut message = [icmpv6::ROUTER_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    icmpv6_frame(mac, Ipv6Addr::UNSPECIFIED, ALL_ROUTERS, &mut message)
}

/// The advertisement for one guest. It offers a default route only where heddle's gateway is the
/// router.
pub fn advertisement(settings: &Settings) -> Vec<u8> {
    let is_router = settings.router.is_some() && settings.router == settings.gateway;
    // RFC 8319 allows the field's whole range.
    let router_lifetime = if is_router { u16::MAX } else { 0 };
    let lifetime = LEASE_SECS.to_be_bytes();
    let mut message = vec![icmpv6::ROUTER_ADVERTISEMENT, 0, 0, 0, 0, MANAGED_AND_OTHER];
    message.extend(router_lifetime.to_be_bytes());
    message.extend([0; 8]);
    message.extend(option(icmpv6::SOURCE_LINK_LAYER_ADDRESS, &[&settings.server_mac.0]));
    message.extend(option(MTU, &[&[0; 4], &settings.mtu.to_be_bytes()]));
    let prefixes: std::collections::BTreeSet<_> =
        settings.addresses.iter().map(|net| net.trunc()).collect();
    for prefix in prefixes {
        let head = [prefix.prefix_len(), ON_LINK];
        let parts = [&head[..], &lifetime, &lifetime, &[0; 4], &octets(prefix.addr())];
        message.extend(option(PREFIX_INFORMATION, &parts));
    }
    if !settings.resolvers.is_empty() {
        message.extend(option(DNS_SERVERS, &[&[0; 2], &lifetime, &settings.resolver_octets()]));
    }
    if let Some(mut domain) = settings.encoded_domain() {
        domain.resize(domain.len().next_multiple_of(8), 0);
        message.extend(option(SEARCH_LIST, &[&[0; 2], &lifetime, &domain]));
    }
    icmpv6_frame(settings.server_mac, link_local(settings.server_mac), ALL_NODES, &mut message)
}

/// An option. With its two bytes of type and length, it must fill a multiple of 8 bytes.
fn option(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let value = parts.concat();
    let units = u8::try_from((2 + value.len()) / 8).unwrap_or(u8::MAX);
    [&[kind, units][..], &value].concat()
}
