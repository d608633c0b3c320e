//! Fuzz entry point for DNS: treats arbitrary bytes as a client's query and as an upstream's
//! response.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use config::Configuration;
use dataplane::ids::SegmentId;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use model::{Desired, Inventory};

use super::answer::nxdomain;
use super::message::response_header;
use super::{
    Forwarder, FrameDecoder, InvalidQuery, Key, QueryOutcome, QueryTransport, Request, Response,
    UpstreamOutcome, Zones, answer,
};

const CONFIG: &str = "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n\
                    [[port]]\nname = \"a\"\nnetwork = \"web\"\nkind = \"memory\"\naliases = [\"b.c\"]\n\
                    [[service]]\nname = \"s\"\nnetwork = \"web\"\nports = [{ target = 80 }]\n\
                    backends = [{ endpoint = \"a\" }]\n";

static TEST_ZONES: LazyLock<(Zones, Vec<SegmentId>)> = LazyLock::new(|| {
    let config = Configuration::parse(CONFIG, "names").unwrap_or_default();
    let plan = Inventory::default().plan_all(&Desired::of(&config, &[]).0, Duration::ZERO);
    let model = plan.map(|plan| plan.next.objects().clone()).unwrap_or_default();
    (Zones::of(&model), model.networks.values().map(|network| network.id).collect())
});

/// Processes bytes as a client's query and as an upstream's response.
///
/// # Panics
/// If a response cannot be parsed or exceeds the client's size limit.
pub fn ask(bytes: &[u8]) {
    let (zones, scope) = &*TEST_ZONES;
    for (transport, max_len) in
        [(QueryTransport::Datagram(512), 512), (QueryTransport::Stream, 65_535)]
    {
        let answer = match Request::read(bytes, transport) {
            Ok(request) => {
                let response = answer(zones, scope, &request.question, &mut || 7);
                request.respond(response.unwrap_or_else(|| nxdomain(&request.question.name)))
            }
            Err(InvalidQuery::Refused(answer)) => answer,
            Err(InvalidQuery::Noise) => continue,
        };
        assert_valid(&answer, bytes, max_len);
    }
    let mut decoder = FrameDecoder::default();
    for chunk in bytes.chunks(7) {
        decoder.take_in(chunk);
        while decoder.message().is_some() {}
    }
    process_response(bytes);
    relay(bytes);
}

/// Processes bytes as a query that is relayed, and as its response. The server must see the name
/// that the rules have judged.
fn relay(bytes: &[u8]) {
    response_header(bytes);
    let Ok(request) = Request::parse(bytes, QueryTransport::Stream, true) else { return };
    request.read_response(bytes);
    let relayed = request.relayed(0xc00c).and_then(|query| Message::from_vec(&query).ok());
    assert!(relayed.is_none_or(|query| query.queries == [request.question]), "{bytes:?}");
}

/// Processes bytes as an upstream's response, with a matching transaction ID.
fn process_response(bytes: &[u8]) {
    let Some(rest) = bytes.get(2..) else { return };
    let bytes = &[&[0, 7], rest].concat()[..];
    let mut query = Message::query();
    let name = Name::from_ascii("a.example.").unwrap_or_default();
    query.add_query(Query::query(name, RecordType::A));
    let query_bytes = query.to_vec().unwrap_or_default();
    for is_stream in [false, true] {
        let Ok(request) = Request::read(&query_bytes, QueryTransport::Datagram(512)) else {
            return;
        };
        let key = Key::new(Arc::new([SocketAddr::from(([192, 0, 2, 53], 53))]), &request);
        let mut forwarder = Forwarder::new(1);
        let submit_query = |forwarder: &mut Forwarder<u8, ()>| {
            forwarder.ask(key.clone(), &request, (0, ()), &mut || 7, Duration::ZERO)
        };
        std::assert_matches!(submit_query(&mut forwarder), QueryOutcome::Begun(1));
        let outcome = forwarder.hear(1, 0, (bytes, is_stream), Duration::ZERO);
        let UpstreamOutcome::Over(_, response) = outcome else { continue };
        let respond =
            |response: Response| assert_valid(&request.respond(response), &query_bytes, 512);
        respond(response);
        if let QueryOutcome::Known((), response) = submit_query(&mut forwarder) {
            respond(response);
        }
    }
}

fn assert_valid(response: &[u8], query: &[u8], max_len: usize) {
    assert!(response.len() <= max_len && response.get(..2) == query.get(..2), "{response:?}");
    assert!(Message::from_vec(response).is_ok(), "{response:?}");
}
