//! Authoritative DNS responses (A, AAAA, SRV, PTR) for the names in a client's own networks.

use std::net::IpAddr;

use dataplane::ids::SegmentId;
use dataplane::wire::protocol;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SOA, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::message::Response;
use super::zone::{NameMatch, Zones};

/// Seconds for which an answer holds: backends come and go.
pub const TTL: u32 = 5;
/// SRV records in one answer; more addresses than this are in it whole or not at all.
const MAX_SRV_RECORDS: usize = 256;

/// A source of numbers that nobody can guess.
pub(super) type Random<'r> = &'r mut dyn FnMut() -> u16;

/// Answers a question in the name of these networks; `None` if it is not for heddle to answer.
pub fn answer(
    zones: &Zones,
    scope: &[SegmentId],
    question: &Query,
    random: Random<'_>,
) -> Option<Response> {
    let name = text(&question.name)?;
    if let Some(found) = zones.find(scope, &name) {
        return Some(addresses(&found, question, random));
    }
    if let Some((port, protocol, service)) = service_port(&name)
        && let Some(found) = zones.find(scope, service)
    {
        return Some(servers(&found, (port, protocol), question));
    }
    let net = question.name.parse_arpa_name().ok()?;
    let address = Some(net.addr()).filter(|_| net.prefix_len() == net.max_prefix_len())?;
    match zones.called(scope, address) {
        Some(name) => Some(pointer(&name, question)),
        None => zones.owns(scope, address).then(|| nxdomain(&question.name)),
    }
}

/// An NXDOMAIN response (RFC 2308, 2.1).
pub(super) fn nxdomain(name: &Name) -> Response {
    let authorities = vec![authority(name.base_name())];
    Response { code: ResponseCode::NXDomain, authorities, ..Response::own() }
}

fn addresses(found: &NameMatch<'_>, question: &Query, random: Random<'_>) -> Response {
    let mut addresses = found.addresses();
    shuffle(&mut addresses, random);
    let wanted = |record: &Record| is_wanted(question, record.record_type());
    let records = addresses.into_iter().map(|address| host(question.name.clone(), address));
    given(question, records.filter(wanted).collect())
}

fn servers(found: &NameMatch<'_>, (port, protocol): (u16, u8), question: &Query) -> Response {
    let mut servers = found.servers(port, protocol);
    if servers.is_empty() {
        return nxdomain(&question.name);
    }
    servers.truncate(MAX_SRV_RECORDS);
    let (mut answers, mut additionals) = (Vec::new(), Vec::new());
    for server in servers {
        let named = server.target.map(|name| fqdn(&name));
        // Behind its port and protocol.
        let target = named.unwrap_or_else(|| question.name.base_name().base_name());
        let hosts = server.addresses.into_iter().map(|address| host(target.clone(), address));
        additionals.extend(hosts);
        let data = RData::SRV(SRV::new(0, server.weight, server.port, target));
        answers.push(Record::from_rdata(question.name.clone(), TTL, data));
    }
    if !is_wanted(question, RecordType::SRV) {
        return given(question, Vec::new());
    }
    Response { additionals, ..given(question, answers) }
}

fn pointer(name: &str, question: &Query) -> Response {
    if !is_wanted(question, RecordType::PTR) {
        return given(question, Vec::new());
    }
    let data = RData::PTR(PTR(fqdn(name)));
    given(question, vec![Record::from_rdata(question.name.clone(), TTL, data)])
}

/// Records of a name that there is; without any, it has none of this type (RFC 2308, 2.2).
fn given(question: &Query, answers: Vec<Record>) -> Response {
    let nothing = answers.is_empty();
    let authorities = if nothing { vec![authority(question.name.clone())] } else { Vec::new() };
    Response { answers, authorities, ..Response::own() }
}

fn is_wanted(question: &Query, kind: RecordType) -> bool {
    [kind, RecordType::ANY].contains(&question.query_type)
}

fn host(name: Name, address: IpAddr) -> Record {
    let data = match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    Record::from_rdata(name, TTL, data)
}

/// Says for how long nothing holds, by its last number (RFC 2308, 4).
fn authority(zone: Name) -> Record {
    let (server, person) = (fqdn("heddle"), fqdn("nobody.invalid"));
    let data = SOA::new(server, person, 1, 3600, 600, 86_400, TTL);
    Record::from_rdata(zone, TTL, RData::SOA(data))
}

/// A name as it is written in configurations, from the root. Those are of at most 127 characters, none of which
/// has another meaning here; labels that are too long or empty have no form on the wire.
fn fqdn(name: &str) -> Name {
    let mut name = Name::from_ascii(name).unwrap_or_else(|_| Name::root());
    name.set_fqdn(true);
    name
}

/// The name in lower case; `None` if nothing is called so in any configuration.
fn text(name: &Name) -> Option<String> {
    let mut text = String::with_capacity(name.len());
    for label in name.iter() {
        if !text.is_empty() {
            text.push('.');
        }
        for byte in label {
            let is_good = byte.is_ascii_alphanumeric() || b"_-".contains(byte);
            text.push(is_good.then(|| char::from(byte.to_ascii_lowercase()))?);
        }
    }
    Some(text).filter(|text| !text.is_empty())
}

/// The parts of `_80._tcp.NAME` (RFC 2782). heddle knows ports by their numbers.
fn service_port(name: &str) -> Option<(u16, u8, &str)> {
    let (port, rest) = name.strip_prefix('_')?.split_once('.')?;
    let (protocol, service) = rest.strip_prefix('_')?.split_once('.')?;
    let protocol = match protocol {
        "tcp" => protocol::TCP,
        "udp" => protocol::UDP,
        "sctp" => protocol::SCTP,
        _ => return None,
    };
    // Port 0 is nobody's: what has another name has no such port.
    Some((port.parse().unwrap_or(0), protocol, service))
}

/// Each order is as likely as any other (Fisher and Yates).
fn shuffle<T>(items: &mut [T], random: Random<'_>) {
    for last in (1..items.len()).rev() {
        items.swap(last, usize::from(random()) % (last + 1));
    }
}
