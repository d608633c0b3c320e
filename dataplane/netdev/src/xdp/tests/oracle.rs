//! A reference implementation of the rules: parses header by header and tries each rule in turn,
//! without maps or tables.

use std::collections::HashSet;
use std::net::IpAddr;

use wire::ethernet;
use wire::ids::{MacAddr, Vni};
use wire::protocol::{self, DESTINATION_OPTIONS, HOP_BY_HOP, ROUTING};

use super::super::{Rule, Transport};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Passed,
    Redirected,
    Malformed,
    Fragmented,
}

use Outcome::{Fragmented, Malformed, Passed, Redirected};

struct Truncated;

type Verdict = Result<Outcome, Truncated>;

/// A packet's addresses, identification and (in IPv4) protocol.
type FragmentKey = (IpAddr, IpAddr, u32, u8);

/// The reference classifier: the current rules, and the packets whose first fragment was
/// redirected.
#[derive(Default)]
pub(super) struct Oracle {
    pub(super) rules: Vec<Rule>,
    first_fragments: HashSet<FragmentKey>,
}

struct IpHeader {
    key: FragmentKey,
    protocol: u8,
    is_first: bool,
    more_fragments: bool,
}

impl Oracle {
    pub(super) fn classify(&mut self, frame: &[u8]) -> Outcome {
        self.classify_frame(frame).unwrap_or(Malformed)
    }

    fn classify_frame(&mut self, mut rest: &[u8]) -> Verdict {
        let destination = MacAddr(take_bytes(&mut rest)?);
        let _source = MacAddr(take_bytes(&mut rest)?);
        let mut ethertype = take_u16(&mut rest)?;
        if destination.is_group() {
            return Ok(Passed);
        }
        if self.rules.contains(&Rule::Mac(destination)) {
            return Ok(Redirected);
        }
        if !self.rules.iter().any(|rule| address_of(rule).is_some()) {
            return Ok(Passed);
        }
        for _ in 0..2 {
            if ethernet::is_tag(ethertype) {
                let vlan = take_u16(&mut rest)? % 4096;
                ethertype = take_u16(&mut rest)?;
                if vlan != 0 {
                    return Ok(Passed);
                }
            }
        }
        match ethertype {
            ethernet::IPV4 => self.classify_ipv4(rest),
            ethernet::IPV6 => self.classify_ipv6(rest),
            _ => Ok(Passed),
        }
    }

    fn classify_ipv4(&mut self, packet: &[u8]) -> Verdict {
        let header: [u8; 20] = *packet.first_chunk().ok_or(Truncated)?;
        let [version_length, _, total_high, total_low, id_high, id_low, high, low, ..] = header;
        let total_len = usize::from(u16::from_be_bytes([total_high, total_low]));
        let header_len = usize::from(version_length % 16) * 4;
        if version_length / 16 != 4 || header_len < 20 || total_len < header_len {
            return Err(Truncated);
        }
        let ip_at = |offset: usize| IpAddr::from(*header[offset..].first_chunk::<4>().unwrap());
        let identification = u32::from(u16::from_be_bytes([id_high, id_low]));
        let ip = IpHeader {
            key: (ip_at(12), ip_at(16), identification, header[9]),
            protocol: header[9],
            is_first: high & 0x1f == 0 && low == 0,
            more_fragments: high & 0x20 != 0,
        };
        let payload = packet.get(header_len..total_len.min(packet.len())).unwrap_or_default();
        Ok(self.classify_ip(&ip, payload, total_len - header_len))
    }

    fn classify_ipv6(&mut self, mut rest: &[u8]) -> Verdict {
        let version_word = take_bytes::<4>(&mut rest)?;
        let payload_len = usize::from(take_u16(&mut rest)?);
        let [next, _hops] = take_bytes::<2>(&mut rest)?;
        let source = IpAddr::from(take_bytes::<16>(&mut rest)?);
        let destination = IpAddr::from(take_bytes::<16>(&mut rest)?);
        if version_word[0] / 16 != 6 {
            return Err(Truncated);
        }
        if !self.is_local(destination) {
            return Ok(Passed);
        }
        let key = (source, destination, 0, 0);
        let mut ip = IpHeader { key, protocol: next, is_first: true, more_fragments: false };
        rest = &rest[..payload_len.min(rest.len())];
        // The remaining length according to the IP header.
        let mut ip_len = payload_len;
        if !skip_headers(&mut ip, &mut rest, &mut ip_len)? {
            return Ok(Passed);
        }
        if ip.protocol == protocol::FRAGMENT {
            let [next, _, high, low] = take_bytes::<4>(&mut rest)?;
            ip.key.2 = u32::from_le_bytes(take_bytes(&mut rest)?);
            ip.protocol = next;
            ip.is_first = high == 0 && low & 0xf8 == 0;
            ip.more_fragments = low & 1 != 0;
            ip_len -= 8;
            if ip.is_first && !skip_headers(&mut ip, &mut rest, &mut ip_len)? {
                return Ok(Passed);
            }
        }
        Ok(self.classify_ip(&ip, rest, ip_len))
    }

    /// `ip_len` is the length of `rest` according to the IP header.
    fn classify_ip(&mut self, ip: &IpHeader, rest: &[u8], ip_len: usize) -> Outcome {
        if !self.is_local(ip.key.1) {
            return Passed;
        }
        if !ip.is_first {
            return if self.first_fragments.contains(&ip.key) { Redirected } else { Passed };
        }
        let outcome = self.classify_l4(ip, rest, ip_len).unwrap_or(Malformed);
        if ip.more_fragments && outcome == Redirected {
            self.first_fragments.insert(ip.key);
        } else if ip.more_fragments {
            self.first_fragments.remove(&ip.key);
        }
        outcome
    }

    fn classify_l4(&self, ip: &IpHeader, mut rest: &[u8], ip_len: usize) -> Verdict {
        let destination = ip.key.1;
        let redirect_if = |matches| if matches { Redirected } else { Passed };
        let transport = match ip.protocol {
            protocol::ESP => {
                let spi = u32::from_be_bytes(take_bytes(&mut rest)?);
                take_bytes::<4>(&mut rest)?;
                return Ok(redirect_if(self.is_our_spi(destination, spi)));
            }
            protocol::ICMP | protocol::ICMPV6 => {
                let is_v4 = ip.protocol == protocol::ICMP;
                let is_our_port = |(source, protocol, port): (IpAddr, u8, u16)| {
                    source == destination
                        && transport_of(protocol)
                            .is_some_and(|transport| self.has_port_rule(source, transport, port))
                };
                let quotes_our_port = quoted_source(rest, is_v4).is_some_and(is_our_port);
                return Ok(redirect_if(quotes_our_port && !ip.more_fragments));
            }
            protocol => match transport_of(protocol) {
                Some(transport) => transport,
                None => return Ok(Passed),
            },
        };
        let (_source, port) = (take_u16(&mut rest)?, take_u16(&mut rest)?);
        let has_rule = self.has_port_rule(destination, transport, port);
        if has_rule || transport == Transport::Tcp {
            return Ok(redirect_if(has_rule));
        }
        let udp_len = usize::from(take_u16(&mut rest)?);
        take_u16(&mut rest)?;
        if udp_len < 8 || (udp_len > ip_len && !ip.more_fragments) {
            return Err(Truncated);
        }
        let ip_len = ip_len.min(udp_len) - 8;
        self.classify_udp(ip, port, &rest[..ip_len.min(rest.len())], ip_len)
    }

    fn classify_udp(&self, ip: &IpHeader, port: u16, mut rest: &[u8], ip_len: usize) -> Verdict {
        let destination = ip.key.1;
        let is_tunnel_rule = |rule: &Rule| matches!(*rule, Rule::Vxlan { address, .. } | Rule::Esp { address, .. } if address == destination);
        if ip_len < 8 || !self.rules.iter().any(is_tunnel_rule) {
            return Ok(Passed);
        }
        let first_word = u32::from_be_bytes(take_bytes(&mut rest)?);
        let second_word = u32::from_be_bytes(take_bytes(&mut rest)?);
        let is_esp = port == 4500 && first_word != 0 && self.is_our_spi(destination, first_word);
        let matches_vni = |rule: &Rule| {
            Vni::new(second_word / 256)
                .is_some_and(|vni| *rule == Rule::Vxlan { address: destination, port, vni })
        };
        let is_vxlan = first_word & 0x0800_0000 != 0 && self.rules.iter().any(matches_vni);
        Ok(match (is_esp, is_vxlan) {
            (false, true) if ip.more_fragments => Fragmented,
            (false, false) => Passed,
            _ => Redirected,
        })
    }

    fn has_port_rule(&self, destination: IpAddr, protocol: Transport, port: u16) -> bool {
        self.rules.iter().any(|rule| match *rule {
            Rule::Ports { address, transport, ports } => {
                (address, transport) == (destination, protocol) && ports.ports().contains(&port)
            }
            _ => false,
        })
    }

    fn is_our_spi(&self, destination: IpAddr, spi: u32) -> bool {
        self.rules.iter().any(|rule| match *rule {
            Rule::Esp { address, spis } => {
                let shift = 32 - spis.length();
                address == destination && spi >> shift == spis.value() >> shift
            }
            _ => false,
        })
    }

    fn is_local(&self, address: IpAddr) -> bool {
        self.rules.iter().any(|rule| address_of(rule) == Some(address))
    }
}

/// Skips up to four extension headers. Returns false if a routing header has segments left.
fn skip_headers(
    ip: &mut IpHeader,
    rest: &mut &[u8],
    ip_len: &mut usize,
) -> Result<bool, Truncated> {
    for _ in 0..4 {
        if ![HOP_BY_HOP, ROUTING, DESTINATION_OPTIONS].contains(&ip.protocol) {
            break;
        }
        let [next, length, _, segments, ..] = take_bytes::<8>(rest)?;
        if ip.protocol == ROUTING && segments != 0 {
            return Ok(false);
        }
        ip.protocol = next;
        let extra_len = usize::from(length) * 8;
        *rest = rest.get(extra_len..).unwrap_or_default();
        *ip_len = (*ip_len - 8).saturating_sub(extra_len);
    }
    Ok(true)
}

fn transport_of(protocol: u8) -> Option<Transport> {
    match protocol {
        protocol::TCP => Some(Transport::Tcp),
        protocol::UDP => Some(Transport::Udp),
        _ => None,
    }
}

/// The source address, protocol and source port of the packet that an ICMP error quotes.
fn quoted_source(message: &[u8], is_v4: bool) -> Option<(IpAddr, u8, u16)> {
    let (kind, quoted) = (message[..].first()?, message.get(8..)?);
    let port_at =
        |offset: usize| Some(u16::from_be_bytes(*quoted.get(offset..offset + 4)?.first_chunk()?));
    if is_v4 {
        let header: &[u8; 20] = quoted.first_chunk()?;
        let is_first_fragment = header[6] & 0x1f == 0 && header[7] == 0;
        let is_error = [3, 11, 12].contains(kind) && header[0] / 16 == 4 && is_first_fragment;
        let source = IpAddr::from(*header[12..].first_chunk::<4>()?);
        let header_len = usize::from(header[0] % 16) * 4;
        return is_error.then_some((source, header[9], port_at(header_len)?));
    }
    let header: &[u8; 40] = quoted.first_chunk()?;
    let source = IpAddr::from(*header[8..].first_chunk::<16>()?);
    (*kind < 128).then_some((source, header[6], port_at(40)?))
}

fn address_of(rule: &Rule) -> Option<IpAddr> {
    match *rule {
        Rule::Mac(_) | Rule::Vlan(_) => None,
        Rule::Ports { address, .. } | Rule::Vxlan { address, .. } | Rule::Esp { address, .. } => {
            Some(address)
        }
    }
}

fn take_bytes<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], Truncated> {
    let (bytes, tail) = rest.split_first_chunk().ok_or(Truncated)?;
    *rest = tail;
    Ok(*bytes)
}

fn take_u16(rest: &mut &[u8]) -> Result<u16, Truncated> {
    take_bytes(rest).map(u16::from_be_bytes)
}
