//! Tests of authoritative DNS responses.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use hickory_proto::op::{MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME, PTR};
use hickory_proto::rr::{DNSClass, RData, Record};
use proptest::prelude::*;

use super::*;

/// Resolves a name, and summarises the response in one line: its code, the sorted answers, and the
/// owner of its SOA record.
fn resolve(zones: &Zones, scope: &[SegmentId], name: &str, kind: RecordType) -> String {
    let request = request(name, kind);
    let Some(response) = answer(zones, scope, &request.question, &mut || 7) else {
        return "forwarded".to_owned();
    };
    let answer = Message::from_vec(&request.respond(response)).unwrap();
    assert!(answer.metadata.authoritative && answer.metadata.recursion_available);
    assert!(answer.queries[0].name.eq_case(&request.question.name), "the letter case is kept");
    let all_records = answer.answers.iter().chain(&answer.authorities);
    all_records.for_each(|record| assert_eq!(record.ttl, TTL));
    let mut records: Vec<String> = answer.answers.iter().map(|r| r.data.to_string()).collect();
    records.sort();
    let soa = answer.authorities.iter().map(|record| format!("SOA {}", record.name));
    let code = match answer.metadata.response_code {
        ResponseCode::NoError => "ok",
        ResponseCode::NXDomain => "nxdomain",
        code => panic!("{code:?}"),
    };
    std::iter::once(code.to_owned()).chain(records).chain(soa).collect::<Vec<_>>().join(" ")
}

#[test]
fn names_resolve_only_within_the_clients_networks() {
    use RecordType::{A, AAAA, ANY, MX, PTR, SRV};
    let model = model_of(CONFIG);
    let zones = Zones::of(&model);
    let (web, internal) = (&["web"][..], &["Internal"][..]);
    let cases = [
        (web, "web-1.", A, "ok 10.0.9.65"),
        (web, "WEB-1.", AAAA, "ok fd00:9::65"),
        (web, "web-1.", ANY, "ok 10.0.9.65 fd00:9::65"),
        (web, "web-1.", MX, "ok SOA web-1."),
        (web, "www.", A, "ok 10.0.9.65 10.0.9.66"),
        (web, "db.example.", A, "ok 10.0.9.65"),
        (web, "example.", A, "forwarded"),
        (web, "web-1.web.", A, "ok 10.0.9.65"),
        (web, "web-1.internal.", A, "forwarded"),
        (web, "web-1.dns.podman.", A, "ok 10.0.9.65"),
        (web, "db.dns.podman.", A, "forwarded"),
        (internal, "web-1.dns.podman.", A, "nxdomain SOA dns.podman."),
        (web, "far.", A, "ok 10.0.9.70"),
        (web, "distant.", A, "ok 10.0.9.70"),
        (web, "far.", AAAA, "ok SOA far."),
        (web, "db.", A, "forwarded"),
        (internal, "db.", A, "ok 10.0.8.5"),
        (internal, "db.iNTERNAL.", A, "ok 10.0.8.5"),
        (internal, "web-1.", A, "forwarded"),
        (&["Internal", "web"], "www.", A, "ok 10.0.9.65 10.0.9.66"),
        (&[], "www.", A, "forwarded"),
        (web, ".", A, "forwarded"),
        // Service names.
        (web, "front.", A, "ok 10.0.9.2"),
        (web, "front.", AAAA, "ok fd00:9::2"),
        (web, "tasks.front.", A, "ok 10.0.9.65 10.0.9.70"),
        (web, "Tasks.Front.web.", AAAA, "ok fd00:9::65"),
        (web, "tasks.web-1.", A, "forwarded"),
        (web, "each.", A, "ok 10.0.9.66 10.0.9.70"),
        (web, "tasks.each.", A, "ok 10.0.9.66 10.0.9.70"),
        (web, "_80._tcp.front.", SRV, "ok 0 0 80 front."),
        (web, "_80._tcp.tasks.front.", SRV, "ok 0 1 8000 far. 0 2 80 Web-1."),
        (web, "_53._udp.each.", SRV, "ok 0 1 53 far. 0 1 53 web-2."),
        (web, "_80._tcp.front.", A, "ok SOA _80._tcp.front."),
        (web, "_81._tcp.front.", SRV, "nxdomain SOA _tcp.front."),
        (web, "_http._tcp.front.", SRV, "nxdomain SOA _tcp.front."),
        (web, "_80._udp.front.", SRV, "nxdomain SOA _udp.front."),
        (web, "_80._tcp.example.", SRV, "forwarded"),
        // Reverse lookups.
        (web, "65.9.0.10.in-addr.arpa.", PTR, "ok Web-1.web."),
        (web, "70.9.0.10.in-addr.arpa.", PTR, "ok far.web."),
        (web, "2.9.0.10.in-addr.arpa.", PTR, "ok front.web."),
        (web, "71.9.0.10.in-addr.arpa.", PTR, "nxdomain SOA 9.0.10.in-addr.arpa."),
        (web, "9.0.10.in-addr.arpa.", PTR, "forwarded"),
        (web, "5.8.0.10.in-addr.arpa.", PTR, "forwarded"),
        (internal, "5.8.0.10.in-addr.arpa.", PTR, "ok db.Internal."),
    ];
    for (scope, name, kind, expected) in cases {
        let scope = segments(&model, scope);
        assert_eq!(resolve(&zones, &scope, name, kind), expected, "{name} {kind} in {scope:?}");
    }
    let ipv6_reverse = format!("5.6{}.9.0.0.0.0.0.d.f.ip6.arpa.", ".0".repeat(22));
    assert_eq!(resolve(&zones, &segments(&model, web), &ipv6_reverse, PTR), "ok Web-1.web.");
}

#[test]
fn upstreams_come_from_the_first_non_internal_network() {
    let model = model_of(CONFIG);
    let zones = Zones::of(&model);
    let upstreams_of = |names| zones.upstreams(&segments(&model, names));
    let upstreams = ["192.0.2.53:53", "[2001:db8::53]:5353"].map(|text| text.parse().unwrap());
    assert_eq!(upstreams_of(&["web"]).unwrap().unwrap()[..], upstreams);
    assert_eq!(upstreams_of(&["Internal", "web"]).unwrap().unwrap()[..], upstreams);
    assert_eq!((upstreams_of(&["Internal"]), upstreams_of(&[])), (None, None));
    for (setting, expected) in [("\"system\"", Some(None)), ("[]", None)] {
        let text = CONFIG.replace("[\"192.0.2.53\", \"[2001:db8::53]:5353\"]", setting);
        let model = model_of(&text);
        assert_eq!(Zones::of(&model).upstreams(&segments(&model, &["web"])), expected);
    }
}

#[test]
fn address_records_are_shuffled() {
    let model = model_of(CONFIG);
    let (zones, scope) = (Zones::of(&model), segments(&model, &["web"]));
    let request = request("www.", RecordType::A);
    let first_record = |number: u16| {
        let response = answer(&zones, &scope, &request.question, &mut || number).unwrap();
        response.answers[0].data.to_string()
    };
    let first_records: BTreeSet<_> = (0..67).map(first_record).collect();
    assert_eq!(first_records.len(), 2);
}

#[test]
fn invalid_queries_get_an_error_code_and_stray_responses_get_no_reply() {
    let valid_query = query_message("db.", RecordType::A);
    let parse_error = |bytes: &[u8]| Request::read(bytes, QueryTransport::Stream).unwrap_err();
    let cases: [(fn(&mut Message), _); 6] = [
        (|message| message.metadata.op_code = OpCode::Status, ResponseCode::NotImp),
        (|message| message.queries.clear(), ResponseCode::FormErr),
        (|message| message.queries.extend_from_within(..), ResponseCode::FormErr),
        (|message| message.queries[0].query_type = RecordType::AXFR, ResponseCode::Refused),
        (|message| message.queries[0].query_class = DNSClass::CH, ResponseCode::Refused),
        (|message| _ = message.edns.as_mut().unwrap().set_version(1), ResponseCode::BADVERS),
    ];
    for (change, code) in cases {
        let mut query = valid_query.clone();
        change(&mut query);
        let InvalidQuery::Refused(bytes) = parse_error(&query.to_vec().unwrap()) else {
            panic!("{query}")
        };
        let header = Message::from_vec(&bytes).unwrap().metadata;
        assert_eq!((header.id, header.message_type), (query.metadata.id, MessageType::Response));
        // BADVERS and BADSIG have the same value on the wire.
        assert_eq!(u16::from(header.response_code), u16::from(code));
    }
    let bytes = valid_query.to_vec().unwrap();
    assert_eq!(parse_error(&bytes[..11]), InvalidQuery::Noise);
    std::assert_matches!(parse_error(&bytes[..15]), InvalidQuery::Refused(_));
    assert_eq!(parse_error(&valid_query.into_response().to_vec().unwrap()), InvalidQuery::Noise);
}

proptest! {
    /// Every response can be parsed and fits the client's limit, and has TC set if records were
    /// left out.
    #[test]
    fn responses_fit_the_size_limit_and_set_tc_when_truncated(
        count in 0_u16..2000,
        payload in prop::option::of(0_u16..5000),
        path_limit in 512_u16..1500,
        is_stream: bool,
    ) {
        let mut query = query_message("Many.example.", RecordType::A);
        match payload {
            Some(payload) => _ = query.edns.as_mut().unwrap().set_max_payload(payload),
            None => query.edns = None,
        }
        let transport = if is_stream { QueryTransport::Stream } else { QueryTransport::Datagram(path_limit) };
        let request = Request::read(&query.to_vec().unwrap(), transport).unwrap();
        let name = request.question.name.clone();
        let a_record = |number: u16| Record::from_rdata(name.clone(), TTL, RData::A(A(u32::from(number).into())));
        let answers: Vec<Record> = (0..count).map(a_record).collect();
        let bytes = request.respond(Response { answers: answers.clone(), ..Response::own() });
        let max_len = if is_stream { u16::MAX } else { payload.unwrap_or(512).min(path_limit).max(512) };
        prop_assert!(bytes.len() <= usize::from(max_len), "{} of {max_len}", bytes.len());
        let answer = Message::from_vec(&bytes).unwrap();
        prop_assert_eq!(&answer.queries, &query.queries);
        prop_assert_eq!(answer.edns.is_some(), payload.is_some());
        prop_assert!(answers.starts_with(&answer.answers));
        let is_complete = answer.answers.len() == answers.len();
        prop_assert_eq!(answer.metadata.truncation, !is_complete);
        // Each record takes at most 29 bytes.
        prop_assert!(is_complete || bytes.len() + 29 > usize::from(max_len), "{} of {max_len}", bytes.len());
    }

    /// Corrupted messages cause no panic, as queries or as upstream responses.
    #[test]
    fn corrupted_messages_do_not_panic(
        name in prop::sample::select(vec!["a.", "B.c.", "_80._tcp.tasks.s.", "2.9.0.10.in-addr.arpa.", "a.example."]),
        kind in any::<u16>(),
        answers in 0_u16..5,
        corruption in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..7),
        truncate_at in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let mut message = query_message(name, RecordType::from(kind));
        let owner = message.queries[0].name.clone();
        for number in 0..answers {
            message.metadata.message_type = MessageType::Response;
            let rdata = match number {
                0 => RData::CNAME(CNAME(Name::from_ascii("b.c.").unwrap())),
                _ => RData::A(A(Ipv4Addr::new(10, 0, 9, 7))),
            };
            message.add_answer(Record::from_rdata(owner.clone(), 60, rdata));
        }
        let mut bytes = message.to_vec().unwrap();
        for (index, byte) in corruption {
            *index.get_mut(&mut bytes) = byte;
        }
        bytes.truncate(truncate_at.map_or(bytes.len(), |truncate_at| truncate_at.index(bytes.len())));
        fuzz::ask(&bytes);
    }
}

#[test]
fn large_response_uses_name_compression() {
    let name = Name::from_ascii("a-rather-long-name.in-a-long-zone.example.").unwrap();
    let a_rdata = |number: u32| RData::A(A(number.into()));
    let ptr_rdata =
        |number: u32| RData::PTR(PTR(name.prepend_label(format!("h{number}")).unwrap()));
    for rdata_of in [&a_rdata as &dyn Fn(u32) -> RData, &ptr_rdata] {
        let answers =
            (0..2_000).map(|number| Record::from_rdata(name.clone(), 60, rdata_of(number)));
        let response = Response { answers: answers.collect(), ..Response::own() };
        let query = query_message(&name.to_ascii(), RecordType::ANY).to_vec().unwrap();
        let bytes =
            Request::read(&query, QueryTransport::Stream).unwrap().respond(response.clone());
        let parsed = Message::from_vec(&bytes).unwrap();
        assert!(!parsed.metadata.truncation && parsed.edns.is_some());
        assert!(parsed.answers == response.answers, "{} records", parsed.answers.len());
    }
}
