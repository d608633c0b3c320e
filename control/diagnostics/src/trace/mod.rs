//! Formats the pipeline's trace records as text and as JSON, for `heddle trace` and `heddle
//! explain`.
//!
//! Records contain port and network numbers; this module resolves them to names from the model.

mod json;
mod summary;
mod text;

use std::collections::HashMap;

use config::FilterError;
use dataplane::drops::Reason;
use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::Kind;
use dataplane::pipeline::Verdict;
use model::objects::Model;
use pipelines::drops;
use pipelines::observe::filter::Filter;
use pipelines::observe::trace::TraceEvent;
use pipelines::packet::icmp_error::IcmpCause;
use pipelines::tables::fdb::Learned;
use pipelines::tables::trunk::Tagging;
pub use summary::FrameSummary;

use crate::containers;

/// The current names of ports and networks, by number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    ports: HashMap<PortId, String>,
    networks: HashMap<SegmentId, String>,
    segments: HashMap<PortId, SegmentId>,
}

impl Names {
    /// Collects the port and network names of `model`.
    pub fn of(model: &Model) -> Self {
        let ports = model.ports().map(|(id, name)| (id, name.to_owned()));
        let gateways = model.networks.values();
        let gateways =
            gateways.map(|network| (network.host, format!("gateway of {}", network.spec.name)));
        let segments = model.endpoints.values().map(|endpoint| (endpoint.id, endpoint.segment));
        let ports = gateways.chain(ports).collect();
        Self { ports, networks: model.segments(), segments: segments.collect() }
    }

    /// A port's name; `port 7` if it no longer exists.
    pub fn port(&self, port: PortId) -> String {
        self.ports.get(&port).cloned().unwrap_or_else(|| format!("port {port}"))
    }

    /// A network's name; `network 7` if it no longer exists.
    pub fn network(&self, segment: SegmentId) -> String {
        self.networks.get(&segment).cloned().unwrap_or_else(|| format!("network {segment}"))
    }

    fn network_of(&self, port: PortId) -> Option<String> {
        let segment = self.segments.get(&port).filter(|segment| **segment != SegmentId::NONE);
        segment.map(|&segment| self.network(segment))
    }
}

/// One trace record with its names resolved. `Display` gives one line: a frame's arrival starts at
/// the left margin, and its steps are indented below.
#[derive(Debug, Clone, Copy)]
pub struct TraceLine<'a> {
    /// The trace event to format.
    pub told: &'a TraceEvent,
    /// The port and network names that replace the numbers in the event.
    pub names: &'a Names,
}

fn vlan_id(tagging: Tagging) -> Option<u16> {
    match tagging {
        Tagging::Tagged(vid) => Some(vid.number()),
        Tagging::Native(_) => None,
    }
}

/// The name of a MAC learning outcome, and the second port that it involves, such as the port from
/// which the address moved.
fn learn_outcome(learned: Learned) -> (&'static str, Option<PortId>) {
    match learned {
        Learned::Known => ("known", None),
        Learned::Refreshed => ("refreshed", None),
        Learned::New => ("new", None),
        Learned::Moved { from } => ("moved", Some(from)),
        Learned::Damped { at, .. } => ("damped", Some(at)),
        Learned::Evicted { from } => ("made_room_by_taking", Some(from)),
        Learned::Busy => ("busy", None),
        Learned::Refused => ("refused", None),
        Learned::Full => ("full", None),
    }
}

pub(crate) fn verdict_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Forward(_) => "forward",
        Verdict::Flood(..) => "flood",
        Verdict::Reply(_) => "reply",
        Verdict::Punt(_) => "punt",
        Verdict::Handoff(_) => "handoff",
        Verdict::Drop(_) => "drop",
    }
}

/// The symbol and the description of a drop reason, with a fallback for an unknown one.
pub(crate) fn describe_drop(reason: Reason) -> (&'static str, &'static str) {
    let entry = drops::explanations().find(|entry| entry.reason == reason);
    entry.map_or(("unknown", "Not explained."), |entry| (entry.symbol, entry.sentence))
}

/// A drop reason as `SYMBOL: DESCRIPTION`.
pub(crate) fn drop_text(reason: Reason) -> String {
    let (symbol, sentence) = describe_drop(reason);
    format!("{symbol}: {sentence}")
}

fn icmp_cause_name(cause: IcmpCause) -> &'static str {
    match cause {
        IcmpCause::TooBig(_) => "too big",
        IcmpCause::Expired => "time exceeded",
        IcmpCause::NoRoute => "no route",
        IcmpCause::NoHost => "host unreachable",
        IcmpCause::NoPort => "port unreachable",
    }
}

fn frame_kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Arp => "arp",
        Kind::Ipv4 => "ip",
        Kind::Ipv6 => "ip6",
        Kind::Other => "other",
        Kind::Malformed => "malformed",
    }
}

/// Parses a packet filter. A `port` condition can name a port of `model`, or a container that has a
/// single port.
pub fn parse_filter<S: AsRef<str>>(words: &[S], model: &Model) -> Result<Filter, FilterError> {
    config::parse_filter(words, &|name| model.port(containers::port_name(model, name)))
}

#[cfg(test)]
mod tests {
    use dataplane::ids::{MacAddr, Mtu};
    use dataplane::memory::Layers;
    use dataplane::pipeline::{Egress, List};
    use dataplane::time::Nanos;
    use dataplane::wire::vlan::Vid;
    use etherparse::PacketBuilder;
    use pipelines::observe::trace::HEAD;
    use pipelines::packet::address::{Address, Socket};
    use pipelines::tables::fdb;
    use serde_json::json;

    use super::*;

    const EGRESS: Egress = Egress { port: PortId(2), segment: SegmentId(1) };

    fn sample_names() -> Names {
        Names {
            ports: HashMap::from([(PortId(1), "web-1".into()), (PortId(2), "web-2".into())]),
            networks: HashMap::from([(SegmentId(1), "web".into())]),
            segments: HashMap::from([(PortId(1), SegmentId(1))]),
        }
    }

    fn socket(octets: [u8; 4], port: u16) -> Socket {
        Socket { address: Address::v4(octets), port }
    }

    fn ingress_event() -> TraceEvent {
        let mut frame = Vec::new();
        let ip = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([10, 0, 9, 65], [10, 0, 9, 66], 64);
        ip.tcp(49_152, 443, 1, 2).write(&mut frame, &[7; 67]).unwrap();
        let mut head = [0; HEAD];
        head.copy_from_slice(&frame[..HEAD]);
        let layers = Layers { kind: Kind::Ipv4, l3: 14, l4: 34, protocol: 6, ..Layers::default() };
        TraceEvent::Entered { at: Nanos(67_000_000_257), port: PortId(1), len: 121, layers, head }
    }

    #[test]
    fn each_record_is_one_line_of_text() {
        use TraceEvent::*;
        let names = sample_names();
        let mac = MacAddr([2, 0, 0, 0, 7, 7]);
        let (service, backend) = (socket([10, 0, 9, 2], 80), socket([10, 0, 9, 66], 8080));
        let mac_move = Learned(fdb::Learned::Moved { from: PortId(9) });
        let too_big = TooBig { port: PortId(2), mtu: Mtu::ETHERNET };
        let denial = Ruled { number: Some(1), of_network: true, allows: false };
        let cases = [
            (
                ingress_event(),
                "67.000000257 web-1 in web, 121 bytes: 02:02:02:02:02:02 > \
                 04:04:04:04:04:04 ip 10.0.9.65 > 10.0.9.66 tcp 49152 > 443",
            ),
            (Vlan { vid: 67, segment: SegmentId(1) }, "  vlan     67: web"),
            (Vlan { vid: 0, segment: SegmentId(1) }, "  vlan     none: web"),
            (Admitted, "  admit    source allowed"),
            (denial, "  rules    rule 2 of the network denies it"),
            (Followed, "  rules    part of an allowed flow"),
            (Tagged(Tagging::Tagged(Vid::new(67).unwrap())), "  tag      vlan 67"),
            (Tagged(Tagging::Native(None)), "  tag      none, the vlan is native"),
            (mac_move, "  learn    source moved from port 9"),
            (Learned(fdb::Learned::New), "  learn    source new"),
            (StaticMac(PortId(2)), "  locate   configured on web-2"),
            (Heard(PortId(2)), "  locate   learned on web-2"),
            (Unknown(mac), "  locate   unknown destination 02:00:00:00:07:07"),
            (Answered(Kind::Arp), "  answer   gateway replies (arp)"),
            (Balanced { service, backend }, "  service  10.0.9.2:80 to backend 10.0.9.66:8080"),
            (too_big, "  too big  icmp error: mtu 1500 on web-2"),
            (Routed(MacAddr([2, 0, 0, 0, 9, 67])), "  route    to 02:00:00:00:09:43"),
            (Returned(IcmpCause::Expired), "  return   icmp error: time exceeded"),
            (Reset, "  reset    no backend for the connection"),
            (Clamped(1410), "  clamp    mss 1410"),
            (Decided(Verdict::Forward(EGRESS)), "  verdict  forward to web-2"),
            (Decided(Verdict::Flood(SegmentId(1), List::ALL)), "  verdict  flood web"),
            (Decided(Verdict::Punt(PortId(3))), "  verdict  punt to the host stack"),
            (Emitted(EGRESS), "  emit     on web-2"),
            (
                Refused(EGRESS, Verdict::Drop(drops::TOO_BIG)),
                "  emit     not on web-2: drop, too_big: The packet exceeds the egress port's MTU, \
                 and no ICMP error could be sent.",
            ),
        ];
        for (event, line) in cases {
            assert_eq!(TraceLine { told: &event, names: &names }.to_string(), line);
        }
    }

    #[test]
    fn records_convert_to_json() {
        let names = sample_names();
        let mac = MacAddr([2, 0, 0, 0, 7, 7]);
        let eviction = TraceEvent::Learned(Learned::Evicted { from: PortId(1) });
        let vlan = TraceEvent::Vlan { vid: 67, segment: SegmentId(1) };
        let reply = TraceEvent::Decided(Verdict::Reply(EGRESS));
        let flood = TraceEvent::Decided(Verdict::Flood(SegmentId(7), List::ALL));
        let refusal = TraceEvent::Refused(EGRESS, Verdict::Drop(drops::STALE_EGRESS));
        let cases = [
            (
                eviction,
                json!({ "step": "learned", "outcome": "made_room_by_taking", "from": "web-1" }),
            ),
            (vlan, json!({ "step": "vlan", "vlan": 67, "network": "web" })),
            (TraceEvent::Tagged(Tagging::Native(None)), json!({ "step": "tagged", "vlan": null })),
            (TraceEvent::Unknown(mac), json!({ "step": "unknown", "mac": "02:00:00:00:07:07" })),
            (reply, json!({ "step": "decided", "verdict": "reply", "port": "web-2" })),
            (flood, json!({ "step": "decided", "verdict": "flood", "network": "network 7" })),
            (
                refusal,
                json!({ "step": "refused", "verdict": "drop", "reason": "stale_egress",
                "port": "web-2" }),
            ),
        ];
        for (event, object) in cases {
            assert_eq!(TraceLine { told: &event, names: &names }.to_json(), object);
        }
        let event = ingress_event();
        let json = TraceLine { told: &event, names: &names }.to_json();
        assert_eq!((&json["time"], &json["port"]), (&json!(67_000_000_257_u64), &json!("web-1")));
        assert_eq!((&json["network"], &json["length"]), (&json!("web"), &json!(121)));
    }

    #[test]
    fn port_and_network_ids_resolve_to_configured_names() {
        let config = config::Configuration::parse(
            "[[network]]\nname = \"web\"\ndriver = \"bridge\"\n\
             [[port]]\nnetwork = \"web\"\nname = \"web-1\"\nkind = \"memory\"\n",
            "heddle.toml",
        );
        let (desired, _) = model::Desired::of(&config.unwrap(), &[]);
        let plan = model::Inventory::default().plan_all(&desired, std::time::Duration::ZERO);
        let plan = plan.unwrap();
        let names = Names::of(plan.next.objects());
        let endpoint = &plan.next.objects().endpoints["web-1"];
        assert_eq!(names.port(endpoint.id), "web-1");
        assert_eq!(names.network(endpoint.segment), "web");
        assert_eq!(names.network_of(endpoint.id).as_deref(), Some("web"));
        assert_eq!(names.port(PortId(77)), "port 77");
    }
}
