//! Tests of authoritative DNS responses.

use std::net::Ipv4Addr;

use hickory_proto::op::{MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{DNSClass, RData, Record};
use proptest::prelude::*;

use super::*;

/// The answer in one line: its code, the answers' data in order, and whose SOA there is.
fn ask(zones: &Zones, scope: &[SegmentId], name: &str, kind: RecordType) -> String {
    let request = request(name, kind);
    let Some(response) = answer(zones, scope, &request.question, &mut || 7) else {
        return "elsewhere".to_owned();
    };
    let answer = Message::from_vec(&request.respond(response)).unwrap();
    assert!(answer.metadata.authoritative && answer.metadata.recursion_available);
    assert!(answer.queries[0].name.eq_case(&request.question.name), "its letters are the client's");
    let all = answer.answers.iter().chain(&answer.authorities);
    all.for_each(|record| assert_eq!(record.ttl, TTL));
    let mut records: Vec<String> = answer.answers.iter().map(|r| r.data.to_string()).collect();
    records.sort();
    let soa = answer.authorities.iter().map(|record| format!("SOA {}", record.name));
    let code = match answer.metadata.response_code {
        ResponseCode::NoError => "ok",
        ResponseCode::NXDomain => "none",
        other => panic!("{other:?}"),
    };
    std::iter::once(code.to_owned()).chain(records).chain(soa).collect::<Vec<_>>().join(" ")
}

#[test]
fn names_stand_for_what_is_in_the_clients_networks() {
    use RecordType::{A, AAAA, ANY, MX, PTR, SRV};
    let model = model();
    let zones = Zones::of(&model);
    let (web, shut) = (&["web"][..], &["Shut"][..]);
    let cases = [
        (web, "web-1.", A, "ok 10.0.9.65"),
        (web, "WEB-1.", AAAA, "ok fd00:9::65"),
        (web, "web-1.", ANY, "ok 10.0.9.65 fd00:9::65"),
        (web, "web-1.", MX, "ok SOA web-1."),
        (web, "www.", A, "ok 10.0.9.65 10.0.9.66"),
        (web, "db.example.", A, "ok 10.0.9.65"),
        (web, "example.", A, "elsewhere"),
        (web, "web-1.web.", A, "ok 10.0.9.65"),
        (web, "web-1.shut.", A, "elsewhere"),
        (web, "far.", A, "ok 10.0.9.70"),
        (web, "distant.", A, "ok 10.0.9.70"),
        (web, "far.", AAAA, "ok SOA far."),
        (web, "db.", A, "elsewhere"),
        (shut, "db.", A, "ok 10.0.8.5"),
        (shut, "db.sHUT.", A, "ok 10.0.8.5"),
        (shut, "web-1.", A, "elsewhere"),
        (&["Shut", "web"], "www.", A, "ok 10.0.9.65 10.0.9.66"),
        (&[], "www.", A, "elsewhere"),
        (web, ".", A, "elsewhere"),
        // Services.
        (web, "front.", A, "ok 10.0.9.2"),
        (web, "front.", AAAA, "ok fd00:9::2"),
        (web, "tasks.front.", A, "ok 10.0.9.65 10.0.9.70"),
        (web, "Tasks.Front.web.", AAAA, "ok fd00:9::65"),
        (web, "tasks.web-1.", A, "elsewhere"),
        (web, "each.", A, "ok 10.0.9.66 10.0.9.70"),
        (web, "tasks.each.", A, "ok 10.0.9.66 10.0.9.70"),
        (web, "_80._tcp.front.", SRV, "ok 0 0 80 front."),
        (web, "_80._tcp.tasks.front.", SRV, "ok 0 1 8000 far. 0 2 80 Web-1."),
        (web, "_53._udp.each.", SRV, "ok 0 1 53 far. 0 1 53 web-2."),
        (web, "_80._tcp.front.", A, "ok SOA _80._tcp.front."),
        (web, "_81._tcp.front.", SRV, "none SOA _tcp.front."),
        (web, "_http._tcp.front.", SRV, "none SOA _tcp.front."),
        (web, "_80._udp.front.", SRV, "none SOA _udp.front."),
        (web, "_80._tcp.example.", SRV, "elsewhere"),
        // Addresses.
        (web, "65.9.0.10.in-addr.arpa.", PTR, "ok Web-1.web."),
        (web, "70.9.0.10.in-addr.arpa.", PTR, "ok far.web."),
        (web, "2.9.0.10.in-addr.arpa.", PTR, "ok front.web."),
        (web, "71.9.0.10.in-addr.arpa.", PTR, "none SOA 9.0.10.in-addr.arpa."),
        (web, "9.0.10.in-addr.arpa.", PTR, "elsewhere"),
        (web, "5.8.0.10.in-addr.arpa.", PTR, "elsewhere"),
        (shut, "5.8.0.10.in-addr.arpa.", PTR, "ok db.Shut."),
    ];
    for (scope, name, kind, expected) in cases {
        let scope = segments(&model, scope);
        assert_eq!(ask(&zones, &scope, name, kind), expected, "{name} {kind} in {scope:?}");
    }
    let six = format!("5.6{}.9.0.0.0.0.0.d.f.ip6.arpa.", ".0".repeat(22));
    assert_eq!(ask(&zones, &segments(&model, web), &six, PTR), "ok Web-1.web.");
}

#[test]
fn what_is_not_known_is_asked_where_the_network_says() {
    let model = model();
    let zones = Zones::of(&model);
    let of = |names| zones.upstreams(&segments(&model, names));
    let given = ["192.0.2.53:53", "[2001:db8::53]:5353"].map(|text| text.parse().unwrap());
    assert_eq!(of(&["web"]).unwrap().unwrap()[..], given);
    assert_eq!(of(&["Shut", "web"]).unwrap().unwrap()[..], given);
    assert_eq!((of(&["Shut"]), of(&[])), (None, None));
    for (written, expected) in [("\"system\"", Some(None)), ("[]", None)] {
        let text = FILE.replace("[\"192.0.2.53\", \"[2001:db8::53]:5353\"]", written);
        let model = model_of(&text);
        assert_eq!(Zones::of(&model).upstreams(&segments(&model, &["web"])), expected);
    }
}

#[test]
fn all_orders_come() {
    let model = model();
    let (zones, scope) = (Zones::of(&model), segments(&model, &["web"]));
    let (request, mut number) = (request("www.", RecordType::A), 0);
    let mut firsts: Vec<String> = (0..67)
        .map(|_| {
            let mut random = || {
                number += 1;
                number
            };
            let response = answer(&zones, &scope, &request.question, &mut random).unwrap();
            response.answers[0].data.to_string()
        })
        .collect();
    firsts.sort();
    firsts.dedup();
    assert_eq!(firsts.len(), 2);
}

/// What a client gets for a message that is no question.
fn refusal(message: &Message) -> ResponseCode {
    let bytes = message.to_vec().unwrap();
    let Err(InvalidQuery::Refused(answer)) =
        Request::read(&bytes, QueryTransport::Datagram(MAX_UDP_PAYLOAD))
    else {
        panic!("{message}");
    };
    let answer = Message::from_vec(&answer).unwrap();
    assert_eq!(answer.metadata.id, message.metadata.id);
    assert_eq!(answer.metadata.message_type, MessageType::Response);
    answer.metadata.response_code
}

/// What makes a message another one.
type Change<'c> = &'c dyn Fn(&mut Message);

#[test]
fn what_is_no_question_is_refused_or_ignored() {
    let good = question("db.", RecordType::A);
    let changed = |change: Change<'_>| {
        let mut message = good.clone();
        change(&mut message);
        message
    };
    let cases: [(Change<'_>, _); 6] = [
        (&|message| message.metadata.op_code = OpCode::Status, ResponseCode::NotImp),
        (&|message| message.queries.clear(), ResponseCode::FormErr),
        (&|message| message.queries.push(good.queries[0].clone()), ResponseCode::FormErr),
        (&|message| message.queries[0].query_type = RecordType::AXFR, ResponseCode::Refused),
        (&|message| message.queries[0].query_class = DNSClass::CH, ResponseCode::Refused),
        (&|message| _ = message.edns.as_mut().unwrap().set_version(1), ResponseCode::BADVERS),
    ];
    for (change, code) in cases {
        // On the wire one number is of both BADVERS and BADSIG.
        assert_eq!(u16::from(refusal(&changed(change))), u16::from(code));
    }
    let read = |bytes: &[u8]| Request::read(bytes, QueryTransport::Stream).unwrap_err();
    let bytes = good.to_vec().unwrap();
    assert_eq!(read(&bytes[..11]), InvalidQuery::Noise);
    assert!(matches!(read(&bytes[..15]), InvalidQuery::Refused(_)));
    let answer = changed(&|message| message.metadata.message_type = MessageType::Response);
    assert_eq!(read(&answer.to_vec().unwrap()), InvalidQuery::Noise);
}

proptest! {
    /// A client can read every answer, and it is as long as the client can take it; what is left out is said to be.
    #[test]
    fn answers_fit(
        count in 0_u16..2000,
        payload in prop::option::of(0_u16..5000),
        room in 512_u16..1500,
        is_stream: bool,
    ) {
        let mut asked = question("Many.example.", RecordType::A);
        match payload {
            Some(payload) => _ = asked.edns.as_mut().unwrap().set_max_payload(payload),
            None => asked.edns = None,
        }
        let carrier = if is_stream { QueryTransport::Stream } else { QueryTransport::Datagram(room) };
        let request = Request::read(&asked.to_vec().unwrap(), carrier).unwrap();
        let name = request.question.name.clone();
        let address = |number: u16| {
            let [high, low] = number.to_be_bytes();
            let data = RData::A(A(Ipv4Addr::new(10, 0, high, low)));
            Record::from_rdata(name.clone(), TTL, data)
        };
        let answers: Vec<Record> = (0..count).map(address).collect();
        let bytes = request.respond(Response { answers: answers.clone(), ..Response::own() });
        let most = if is_stream { u16::MAX } else { payload.unwrap_or(512).min(room).max(512) };
        prop_assert!(bytes.len() <= usize::from(most), "{} of {most}", bytes.len());
        let answer = Message::from_vec(&bytes).unwrap();
        prop_assert_eq!(&answer.queries, &asked.queries);
        prop_assert_eq!(answer.edns.is_some(), payload.is_some());
        prop_assert!(answers.starts_with(&answer.answers));
        let is_whole = answer.answers.len() == answers.len();
        prop_assert_eq!(answer.metadata.truncation, !is_whole);
        // Each takes at most 29 bytes.
        prop_assert!(is_whole || bytes.len() + 29 > usize::from(most), "{} of {most}", bytes.len());
    }
}

proptest! {
    /// Whatever becomes of messages on their way is borne, by those who ask and by those who answer.
    #[test]
    fn damaged_messages_are_borne(
        name in prop::sample::select(vec!["a.", "B.c.", "_80._tcp.tasks.s.", "2.9.0.10.in-addr.arpa.", "a.example."]),
        kind in any::<u16>(),
        answers in 0_u16..5,
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..7),
        cut in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let mut message = question(name, RecordType::from(kind));
        let owner = message.queries[0].name.clone();
        for number in 0..answers {
            message.metadata.message_type = MessageType::Response;
            let data = match number {
                0 => RData::CNAME(hickory_proto::rr::rdata::CNAME(Name::from_ascii("b.c.").unwrap())),
                _ => RData::A(A(Ipv4Addr::new(10, 0, 9, 7))),
            };
            message.add_answer(Record::from_rdata(owner.clone(), 60, data));
        }
        let mut bytes = message.to_vec().unwrap();
        for (index, byte) in damage {
            *index.get_mut(&mut bytes) = byte;
        }
        bytes.truncate(cut.map_or(bytes.len(), |cut| cut.index(bytes.len())));
        fuzz::ask(&bytes);
    }
}

#[test]
fn names_of_a_large_answer_are_compressed() {
    use hickory_proto::rr::{RData, Record, rdata};

    let name = Name::from_ascii("a-rather-long-name.in-a-long-zone.example.").unwrap();
    let address = |number: u32| RData::A(rdata::A(number.into()));
    let pointer =
        |number: u32| RData::PTR(rdata::PTR(name.prepend_label(format!("h{number}")).unwrap()));
    for data in [&address as &dyn Fn(u32) -> RData, &pointer] {
        let answers = (0..2_000).map(|number| Record::from_rdata(name.clone(), 60, data(number)));
        let response = Response { answers: answers.collect(), ..Response::own() };
        let asked = question(&name.to_ascii(), RecordType::ANY).to_vec().unwrap();
        let bytes =
            Request::read(&asked, QueryTransport::Stream).unwrap().respond(response.clone());
        let heard = Message::from_vec(&bytes).unwrap();
        assert!(!heard.metadata.truncation && heard.edns.is_some());
        assert!(heard.answers == response.answers, "{} records", heard.answers.len());
    }
}
