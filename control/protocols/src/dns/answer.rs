//! Authoritative DNS responses (A, AAAA, SRV, PTR) for the names in a client's own networks.

use std::net::IpAddr;

use dataplane::ids::SegmentId;
use dataplane::wire::protocol;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{PTR, SOA, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::message::Response;
use super::zone::{NameMatch, Zones};

/// The TTL of authoritative records, in seconds. It is short because backends change.
pub const TTL: u32 = 5;
/// The maximum number of SRV records in one response. Address records have no such limit.
const MAX_SRV_RECORDS: usize = 256;
/// The domain suffix under which Podman's containers also resolve each other's names.
const PODMAN_DOMAIN: &str = ".dns.podman";

/// A random number generator, whose output must be unpredictable.
pub(super) type Random<'r> = &'r mut dyn FnMut() -> u16;

/// Answers a query from the zones of the networks in `scope`; `None` if heddle is not authoritative
/// for the name.
pub fn answer(
    zones: &Zones,
    scope: &[SegmentId],
    question: &Query,
    random: Random<'_>,
) -> Option<Response> {
    let name = lowercase_name(&question.name)?;
    if let Some(name_match) = zones.find(scope, &name) {
        return Some(address_response(&name_match, question, random));
    }
    if let Some(name) = name.strip_suffix(PODMAN_DOMAIN) {
        let response = zones.find(scope, name).map(|hit| address_response(&hit, question, random));
        // An unknown `.dns.podman` name gets NXDOMAIN unless upstreams are configured, which may be
        // Podman's own DNS server.
        let nxdomain_is_final = zones.upstreams(scope).flatten().is_none();
        return response.or_else(|| nxdomain_is_final.then(|| nxdomain(&question.name)));
    }
    if let Some((port, protocol, service)) = parse_srv_name(&name)
        && let Some(name_match) = zones.find(scope, service)
    {
        return Some(srv_response(&name_match, port, protocol, question));
    }
    let arpa_prefix = question.name.parse_arpa_name().ok()?;
    let address =
        (arpa_prefix.prefix_len() == arpa_prefix.max_prefix_len()).then_some(arpa_prefix.addr())?;
    match zones.called(scope, address) {
        Some(name) => Some(ptr_response(&name, question)),
        None => zones.owns(scope, address).then(|| nxdomain(&question.name)),
    }
}

/// An NXDOMAIN response (RFC 2308, 2.1).
pub(super) fn nxdomain(name: &Name) -> Response {
    let authorities = vec![soa_record(name.base_name())];
    Response { code: ResponseCode::NXDomain, authorities, ..Response::own() }
}

fn address_response(name_match: &NameMatch<'_>, question: &Query, random: Random<'_>) -> Response {
    let mut addresses = name_match.addresses();
    shuffle(&mut addresses, random);
    let to_record = |address| address_record(question.name.clone(), address);
    records_response(question, addresses.into_iter().map(to_record).collect())
}

fn srv_response(name_match: &NameMatch<'_>, port: u16, protocol: u8, question: &Query) -> Response {
    let mut srv_targets = name_match.servers(port, protocol);
    if srv_targets.is_empty() {
        return nxdomain(&question.name);
    }
    srv_targets.truncate(MAX_SRV_RECORDS);
    let mut answers = Vec::new();
    let mut additionals = Vec::new();
    for server in srv_targets {
        let target_name = server.target.map(|name| fqdn(&name));
        // Strip the port and protocol labels.
        let target = target_name.unwrap_or_else(|| question.name.base_name().base_name());
        let glue_records =
            server.addresses.into_iter().map(|address| address_record(target.clone(), address));
        additionals.extend(glue_records);
        let rdata = RData::SRV(SRV::new(0, server.weight, server.port, target));
        answers.push(Record::from_rdata(question.name.clone(), TTL, rdata));
    }
    let response = records_response(question, answers);
    if response.answers.is_empty() { response } else { Response { additionals, ..response } }
}

fn ptr_response(name: &str, question: &Query) -> Response {
    let rdata = RData::PTR(PTR(fqdn(name)));
    records_response(question, vec![Record::from_rdata(question.name.clone(), TTL, rdata)])
}

/// A response with the records of the queried type. Without any, it is NODATA (RFC 2308, 2.2).
fn records_response(question: &Query, mut answers: Vec<Record>) -> Response {
    answers.retain(|record| [record.record_type(), RecordType::ANY].contains(&question.query_type));
    let is_nodata = answers.is_empty();
    let authorities = if is_nodata { vec![soa_record(question.name.clone())] } else { Vec::new() };
    Response { answers, authorities, ..Response::own() }
}

fn address_record(name: Name, address: IpAddr) -> Record {
    Record::from_rdata(name, TTL, address.into())
}

/// The SOA record, whose MINIMUM field sets the negative caching TTL (RFC 2308, 4).
fn soa_record(zone: Name) -> Record {
    let server = fqdn("heddle");
    let mailbox = fqdn("nobody.invalid");
    let soa = SOA::new(server, mailbox, 1, 3600, 600, 86_400, TTL);
    Record::from_rdata(zone, TTL, RData::SOA(soa))
}

/// Converts a configured name to a fully qualified one. Configured names have at most 127
/// characters and need no escaping. A name with an empty or overlong label becomes the root.
fn fqdn(name: &str) -> Name {
    let mut name = Name::from_ascii(name).unwrap_or_else(|_| Name::root());
    name.set_fqdn(true);
    name
}

/// Converts a DNS name to lower-case text; `None` if it contains characters that are invalid in
/// configured names.
pub(super) fn lowercase_name(name: &Name) -> Option<String> {
    let mut text = String::with_capacity(name.len());
    for label in name.iter() {
        if !text.is_empty() {
            text.push('.');
        }
        for byte in label {
            let is_valid = byte.is_ascii_alphanumeric() || b"_-".contains(byte);
            text.push(is_valid.then(|| char::from(byte.to_ascii_lowercase()))?);
        }
    }
    Some(text).filter(|text| !text.is_empty())
}

/// Splits `_80._tcp.NAME` (RFC 2782). Only numeric ports are supported.
fn parse_srv_name(name: &str) -> Option<(u16, u8, &str)> {
    let (port, rest) = name.strip_prefix('_')?.split_once('.')?;
    let (protocol, service) = rest.strip_prefix('_')?.split_once('.')?;
    let protocol = match protocol {
        "tcp" => protocol::TCP,
        "udp" => protocol::UDP,
        "sctp" => protocol::SCTP,
        _ => return None,
    };
    // A symbolic port name, such as `_http`, becomes port 0, which no service has.
    Some((port.parse().unwrap_or(0), protocol, service))
}

fn shuffle<T>(items: &mut [T], random: Random<'_>) {
    for last in (1..items.len()).rev() {
        items.swap(last, usize::from(random()) % (last + 1));
    }
}
