//! A DHCPv6 server (RFC 8415) with fixed addresses for each guest.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use dataplane::wire::ipv6::link_local;
use pipelines::bridge::guest::DHCP6_SERVER_PORT;

use super::frames::Datagram;
use super::settings::{LEASE_SECS, RENEW_SECS, Settings, octets};

/// Message types (7.3).
const SOLICIT: u8 = 1;
const ADVERTISE: u8 = 2;
const REQUEST: u8 = 3;
const CONFIRM: u8 = 4;
const RENEW: u8 = 5;
const REBIND: u8 = 6;
const REPLY: u8 = 7;
const RELEASE: u8 = 8;
const DECLINE: u8 = 9;
const INFORMATION_REQUEST: u8 = 11;

/// Options (21; RFC 3646).
const CLIENT_ID: u16 = 1;
const SERVER_ID: u16 = 2;
const IA_NA: u16 = 3;
const IA_ADDRESS: u16 = 5;
const PREFERENCE: u16 = 7;
const STATUS_CODE: u16 = 13;
const RAPID_COMMIT: u16 = 14;
const DNS_SERVERS: u16 = 23;
const SEARCH_LIST: u16 = 24;

/// Status codes (21.13).
const SUCCESS: u16 = 0;
const NOT_ON_LINK: u16 = 4;

/// The start of a DUID that is based on an Ethernet address (11.4).
const DUID_LL: [u8; 4] = [0, 3, 0, 1];
const MAX_DUID_LEN: usize = 130;
/// The IAID, T1 and T2.
const IA_HEADER_LEN: usize = 12;
/// With this many granted and this many withdrawn addresses, a reply fits IPv6's least MTU.
const MAX_ADDRESSES: usize = 14;

/// A client's message.
#[derive(Debug)]
pub struct Request {
    client: SocketAddr,
    kind: u8,
    transaction: [u8; 3],
    client_id: Option<Vec<u8>>,
    has_rapid_commit: bool,
    /// The ID of the first identity association, and the addresses in it.
    iaid: Option<[u8; 4]>,
    addresses: Vec<IpAddr>,
}

impl Request {
    pub(super) fn parse(datagram: &Datagram<'_>) -> Option<Self> {
        let (&[kind, transaction @ ..], body) = datagram.payload.split_first_chunk::<4>()?;
        let association = options(body, IA_NA).next();
        let inner = association.and_then(|bytes| bytes.get(IA_HEADER_LEN..)).unwrap_or_default();
        let addresses = options(inner, IA_ADDRESS).filter_map(<[u8]>::first_chunk::<16>);
        datagram.source.is_ipv6().then(|| Self {
            client: datagram.source,
            kind,
            transaction,
            client_id: options(body, CLIENT_ID).find(|id| id.len() <= MAX_DUID_LEN).map(Vec::from),
            has_rapid_commit: options(body, RAPID_COMMIT).next().is_some(),
            iaid: association.and_then(<[u8]>::first_chunk).copied(),
            addresses: addresses.take(MAX_ADDRESSES).map(|ip| Ipv6Addr::from(*ip).into()).collect(),
        })
    }

    /// The server's reply, if the message needs one.
    pub fn reply(&self, settings: &Settings) -> Option<Vec<u8>> {
        let status = |code: u16| option(STATUS_CODE, &code.to_be_bytes());
        let granted = self.association(settings);
        let (kind, body) = match self.kind {
            SOLICIT if self.has_rapid_commit => {
                (REPLY, [granted?, option(RAPID_COMMIT, &[])].concat())
            }
            // With the highest preference, the client does not wait for other servers (18.2.1).
            SOLICIT => (ADVERTISE, [granted?, option(PREFERENCE, &[u8::MAX])].concat()),
            REQUEST | RENEW | REBIND => (REPLY, granted?),
            CONFIRM if self.foreign_addresses(settings).next().is_some() => {
                (REPLY, status(NOT_ON_LINK))
            }
            CONFIRM | RELEASE | DECLINE => (REPLY, status(SUCCESS)),
            INFORMATION_REQUEST => (REPLY, Vec::new()),
            _ => return None,
        };
        let mut payload = [&[kind][..], &self.transaction, &body].concat();
        payload.extend(self.client_id.iter().flat_map(|id| option(CLIENT_ID, id)));
        payload.extend(option(SERVER_ID, &[&DUID_LL[..], &settings.server_mac.0].concat()));
        if !settings.resolvers.is_empty() {
            payload.extend(option(DNS_SERVERS, &settings.resolver_octets()));
        }
        payload.extend(settings.encoded_domain().iter().flat_map(|name| option(SEARCH_LIST, name)));
        let source = (link_local(settings.server_mac), DHCP6_SERVER_PORT).into();
        let datagram = Datagram { source, destination: self.client, payload: &payload };
        Some(datagram.frame(settings.server_mac, settings.mac))
    }

    /// The option that grants the guest's addresses, and withdraws any others that it has.
    fn association(&self, settings: &Settings) -> Option<Vec<u8>> {
        let mut bytes =
            [self.iaid?, RENEW_SECS.to_be_bytes(), (2 * RENEW_SECS).to_be_bytes()].concat();
        let granted =
            settings.addresses.iter().take(MAX_ADDRESSES).map(|net| (net.addr(), LEASE_SECS));
        let is_renewal = matches!(self.kind, RENEW | REBIND);
        let withdrawn = self.foreign_addresses(settings).filter(|_| is_renewal).map(|ip| (ip, 0));
        for (address, lifetime) in granted.chain(withdrawn) {
            let lifetimes = lifetime.to_be_bytes().repeat(2);
            bytes.extend(option(IA_ADDRESS, &[octets(address), lifetimes].concat()));
        }
        Some(option(IA_NA, &bytes))
    }

    fn foreign_addresses(&self, settings: &Settings) -> impl Iterator<Item = IpAddr> {
        let is_foreign = |ip: &IpAddr| settings.addresses.iter().all(|net| net.addr() != *ip);
        self.addresses.iter().copied().filter(is_foreign)
    }
}

/// The values of the options with this code, up to the first truncated option.
fn options(mut bytes: &[u8], code: u16) -> impl Iterator<Item = &[u8]> {
    let all = std::iter::from_fn(move || {
        let (code, rest) = bytes.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes(*len).into())?;
        bytes = rest;
        Some((u16::from_be_bytes(*code), value))
    });
    all.filter(move |(found, _)| *found == code).map(|(_, value)| value)
}

fn option(code: u16, value: &[u8]) -> Vec<u8> {
    let len = u16::try_from(value.len()).unwrap_or(u16::MAX);
    [&code.to_be_bytes()[..], &len.to_be_bytes(), value].concat()
}
