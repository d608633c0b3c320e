//! Tests of DNS forwarding and the DNS cache.

use std::net::SocketAddr;
use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{RData, Record};

use super::*;

type Clients = Forwarder<&'static str, u32>;

const SECOND: Duration = Duration::from_secs(1);

fn key(request: &Request) -> Key {
    let upstreams = ["192.0.2.53:53", "192.0.2.54:53"].map(|text| text.parse().unwrap());
    Key::new(Arc::<[SocketAddr]>::from(upstreams), request)
}

/// Asks for a name. The identifications are 1 and 2.
fn ask(
    clients: &mut Clients,
    name: &str,
    client: (&'static str, u32),
    now: Duration,
) -> QueryOutcome<u32> {
    let (request, mut id) = (request(name, RecordType::A), 0);
    let random = &mut || {
        id += 1;
        id
    };
    clients.ask(key(&request), &request, client, random, now)
}

/// What an upstream answers, with one address that holds for so long.
fn answer(question: &[u8], ttl: u32) -> Message {
    let mut answer = Message::from_vec(question).unwrap().into_response();
    let data = RData::A(A([192, 0, 2, 80].into()));
    answer.add_answer(Record::from_rdata(answer.queries[0].name.clone(), ttl, data));
    answer
}

#[test]
fn the_first_good_answer_wins_and_is_kept() {
    let (mut clients, start) = (Clients::new(67), SECOND);
    assert_eq!(ask(&mut clients, "a.example.", ("c", 1), start), QueryOutcome::Begun(1));
    assert_eq!(ask(&mut clients, "A.Example.", ("d", 2), start), QueryOutcome::Waits);
    let start = start + 2 * SECOND;
    assert_eq!(clients.tend(start), [QueryTimer::Again(1)], "the first upstream is slow");
    let [first, second] = &clients.messages(1)[..] else { panic!("two upstreams") };
    assert_eq!((first.0, first.1.port(), second.0), (0, 53, 1));
    let good = answer(&second.2, 60);
    // Of another question, with another's identification, and no answer at all.
    let strange = [
        answer(&question("b.example.", RecordType::A).to_vec().unwrap(), 60),
        answer(&first.2, 60),
        Message::from_vec(&second.2).unwrap(),
    ];
    for message in strange {
        let bytes = message.to_vec().unwrap();
        assert_eq!(clients.hear(1, 1, (&bytes, false), start), UpstreamOutcome::Strange);
    }
    assert_eq!(clients.hear(1, 1, (&[7; 67], false), start), UpstreamOutcome::Strange);
    let mut refusal = Message::from_vec(&first.2).unwrap().into_response();
    refusal.metadata.response_code = ResponseCode::Refused;
    refusal.queries.clear();
    assert_eq!(
        clients.hear(1, 0, (&refusal.to_vec().unwrap(), false), start),
        UpstreamOutcome::Useless
    );
    assert_eq!(clients.messages(1).len(), 1);

    let heard = clients.hear(1, 1, (&good.to_vec().unwrap(), false), start);
    let UpstreamOutcome::Over(waiting, response) = heard else { panic!("{heard:?}") };
    assert_eq!((waiting, response.answers[0].ttl), (vec![1, 2], 60));
    assert_eq!((clients.under_way(), clients.due()), (0, None));
    assert_eq!(
        clients.hear(1, 0, (&good.to_vec().unwrap(), false), start),
        UpstreamOutcome::Strange
    );

    let kept = ask(&mut clients, "a.EXAMPLE.", ("c", 3), start + 59 * SECOND);
    let QueryOutcome::Known(3, response) = kept else { panic!("{kept:?}") };
    assert_eq!(response.answers[0].ttl, 1);
    let later = ask(&mut clients, "a.example.", ("c", 4), start + 60 * SECOND);
    assert_eq!(later, QueryOutcome::Begun(2));
}

#[test]
fn nothing_is_kept_as_long_as_its_zone_says() {
    let mut clients = Clients::new(67);
    for (minimum, after, is_kept) in [(Some(30), 29, true), (Some(30), 30, false), (None, 0, false)]
    {
        let name = format!("none-{minimum:?}-{after}.example.").replace(['(', ')'], "");
        let QueryOutcome::Begun(number) = ask(&mut clients, &name, ("c", 1), SECOND) else {
            panic!()
        };
        let sent = clients.messages(number).remove(0);
        let mut nothing = Message::from_vec(&sent.2).unwrap().into_response();
        nothing.metadata.response_code = ResponseCode::NXDomain;
        let zone = Name::from_ascii("example.").unwrap();
        nothing.authorities.extend(minimum.map(|minimum| {
            let data = SOA::new(zone.clone(), zone.clone(), 1, 1, 1, 1, minimum);
            Record::from_rdata(zone.clone(), 3600, RData::SOA(data))
        }));
        let heard = clients.hear(number, 0, (&nothing.to_vec().unwrap(), false), SECOND);
        assert!(matches!(heard, UpstreamOutcome::Over(..)));
        let again = ask(&mut clients, &name, ("c", 1), SECOND + after * SECOND);
        assert_eq!(
            matches!(again, QueryOutcome::Known(..)),
            is_kept,
            "{minimum:?} after {after} s"
        );
    }
}

#[test]
fn what_is_cut_comes_by_a_stream() {
    let mut clients = Clients::new(67);
    assert_eq!(ask(&mut clients, "long.example.", ("c", 1), SECOND), QueryOutcome::Begun(1));
    let sent = clients.messages(1).remove(0);
    let mut cut = answer(&sent.2, 60);
    cut.metadata.truncation = true;
    let cut = cut.to_vec().unwrap();
    assert_eq!(clients.hear(1, 0, (&cut, false), SECOND), UpstreamOutcome::Truncated);
    let whole = answer(&sent.2, 60).to_vec().unwrap();
    assert!(matches!(clients.hear(1, 0, (&whole, true), SECOND), UpstreamOutcome::Over(..)));
}

/// One that does not know EDNS says so once; what it says then counts.
#[test]
fn old_upstreams_are_asked_without_edns() {
    for code in [ResponseCode::FormErr, ResponseCode::NotImp] {
        let refuse = |question: &[u8], edns| {
            let mut refusal = Message::from_vec(question).unwrap().into_response();
            (refusal.metadata.response_code, refusal.edns) = (code, edns);
            refusal.to_vec().unwrap()
        };
        let mut clients = Clients::new(67);
        assert_eq!(ask(&mut clients, "a.example.", ("c", 1), SECOND), QueryOutcome::Begun(1));
        let refusal = refuse(&clients.messages(1)[0].2, None);
        assert_eq!(clients.hear(1, 0, (&refusal, false), SECOND), UpstreamOutcome::Simpler);
        assert_eq!(
            clients.hear(1, 0, (&refusal, false), SECOND),
            UpstreamOutcome::Strange,
            "once more"
        );
        clients.tend(3 * SECOND);
        let [again, other] = &clients.messages(1)[..] else { panic!("two upstreams") };
        let has_edns = |bytes| Message::from_vec(bytes).unwrap().edns.is_some();
        assert_eq!((has_edns(&again.2), has_edns(&other.2)), (false, true));
        // Who knows it has another reason.
        let other = refuse(&other.2, Some(Edns::new()));
        assert_eq!(clients.hear(1, 1, (&other, false), SECOND), UpstreamOutcome::Useless);
        let good = answer(&again.2, 60).to_vec().unwrap();
        assert!(matches!(clients.hear(1, 0, (&good, false), SECOND), UpstreamOutcome::Over(..)));
    }
}

#[test]
fn silence_ends_and_so_does_failure() {
    let mut clients = Clients::new(67);
    assert_eq!(ask(&mut clients, "a.example.", ("c", 1), SECOND), QueryOutcome::Begun(1));
    assert_eq!(clients.tend(SECOND), []);
    for second in 2..=4 {
        assert_eq!(clients.tend(second * SECOND), [QueryTimer::Again(1)]);
    }
    assert_eq!(clients.tend(5 * SECOND), [QueryTimer::Over(1, vec![1])]);
    assert_eq!(ask(&mut clients, "a.example.", ("c", 2), 5 * SECOND), QueryOutcome::Begun(2));
    assert_eq!(clients.fail(2, 1), UpstreamOutcome::Useless);
    let failure = Response::of(ResponseCode::ServFail);
    assert_eq!(clients.fail(2, 0), UpstreamOutcome::Over(vec![2], failure));
    assert_eq!((clients.under_way(), clients.due()), (0, None));
}

#[test]
fn one_client_leaves_room_for_others() {
    let mut clients = Clients::new(4096);
    let names: Vec<String> = (0..=256).map(|number| format!("n{number}.example.")).collect();
    for name in &names[..256] {
        assert!(matches!(ask(&mut clients, name, ("greedy", 1), SECOND), QueryOutcome::Begun(_)));
    }
    assert_eq!(ask(&mut clients, &names[256], ("greedy", 1), SECOND), QueryOutcome::Crowded(1));
    assert!(matches!(ask(&mut clients, &names[256], ("c", 1), SECOND), QueryOutcome::Begun(_)));
    assert_eq!(clients.tend(10 * SECOND).len(), 257);
    assert!(matches!(ask(&mut clients, &names[0], ("greedy", 1), SECOND), QueryOutcome::Begun(_)));

    let mut few = Clients::new(1);
    assert_eq!(ask(&mut few, &names[0], ("c", 1), SECOND), QueryOutcome::Begun(1));
    assert_eq!(ask(&mut few, &names[1], ("d", 2), SECOND), QueryOutcome::Crowded(2));
    assert_eq!(ask(&mut few, &names[0], ("d", 2), SECOND), QueryOutcome::Waits);
}

#[test]
fn the_cache_is_bounded() {
    let mut cache = Cache::default();
    let response = |ttl| Response {
        answers: answer(&question("a.", RecordType::A).to_vec().unwrap(), ttl).answers,
        ..Response::of(ResponseCode::NoError)
    };
    let key = |number| key(&request(&format!("n{number}."), RecordType::A));
    for number in 0..257 {
        cache.put(&key(number), &response(60 + number), 65_000, SECOND);
    }
    assert!((100..200).contains(&cache.len()), "{}", cache.len());
    assert!(cache.find(&key(0), SECOND).is_none() && cache.find(&key(256), SECOND).is_some());
    cache.put(&key(0), &response(0), 100, SECOND);
    assert!(cache.find(&key(0), SECOND).is_none());
    cache.put(&key(0), &response(1), 100, 3600 * SECOND);
    assert_eq!(cache.len(), 1);
}
