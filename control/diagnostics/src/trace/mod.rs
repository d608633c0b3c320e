//! Formats the pipeline's trace records as text and as JSON, for `heddle trace` and `heddle
//! explain`.
//!
//! Records contain port and network numbers; this module resolves them to names from the model.

mod summary;

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use config::FilterError;
use dataplane::drops::Reason;
use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::Kind;
use dataplane::pipeline::{List, Verdict};
use dataplane::time::Nanos;
use model::Model;
use pipelines::drops;
use pipelines::observe::filter::Filter;
use pipelines::observe::trace::TraceEvent;
use pipelines::packet::icmp_error::IcmpCause;
use pipelines::packet::rewrite::Ends;
use pipelines::tables::fdb::Learned;
use pipelines::tables::trunk::Tagging;
use serde_json::{Value, json};
pub use summary::FrameSummary;

/// The current names of ports and networks, by number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    ports: HashMap<PortId, String>,
    networks: HashMap<SegmentId, String>,
    /// The segment of each endpoint.
    places: HashMap<PortId, SegmentId>,
}

impl Names {
    /// Those of `model`.
    pub fn of(model: &Model) -> Self {
        let ports = model.ports().map(|(id, name)| (id, name.to_owned()));
        let gateways = model.networks.values();
        let gateways = gateways.map(|one| (one.host, format!("gateway of {}", one.spec.name)));
        Self {
            ports: gateways.chain(ports).collect(),
            networks: model.segments(),
            places: model.endpoints.values().map(|e| (e.id, e.segment)).collect(),
        }
    }

    /// A port's name; `port 7` if it has none any more.
    pub fn port(&self, port: PortId) -> String {
        self.ports.get(&port).cloned().unwrap_or_else(|| format!("port {port}"))
    }

    /// A network's name; `network 7` if it has none any more.
    pub fn network(&self, segment: SegmentId) -> String {
        self.networks.get(&segment).cloned().unwrap_or_else(|| format!("network {segment}"))
    }

    /// The name of the network that a port is in, if it is in one.
    fn network_of(&self, port: PortId) -> Option<String> {
        let place = self.places.get(&port).filter(|segment| **segment != SegmentId::NONE);
        place.map(|&segment| self.network(segment))
    }
}

/// One trace record with its names resolved. `Display` gives one line: a frame's arrival starts at
/// the left margin, and its steps are indented below.
#[derive(Debug, Clone, Copy)]
pub struct TraceLine<'a> {
    /// What was told.
    pub told: &'a TraceEvent,
    /// The names to use.
    pub names: &'a Names,
}

impl TraceLine<'_> {
    /// The same as an object with a `step` and what belongs to it.
    pub fn to_json(&self) -> Value {
        let names = self.names;
        match *self.told {
            TraceEvent::Entered { at, port, len, layers, ref head } => json!({
                "step": "entered",
                "time": at.0,
                "port": names.port(port),
                "network": names.network_of(port),
                "length": len,
                "frame": FrameSummary { layers, bytes: head }.to_string(),
            }),
            TraceEvent::Vlan { vid, segment } => json!({
                "step": "vlan",
                "vlan": (vid != 0).then_some(vid),
                "network": names.network(segment),
            }),
            TraceEvent::Opened(tunnel) => json!({ "step": "opened", "peer": names.port(tunnel) }),
            TraceEvent::Decapsulated { tunnel, vni, segment } => json!({
                "step": "decapsulated",
                "peer": names.port(tunnel),
                "vni": vni.to_u32(),
                "network": names.network(segment),
            }),
            TraceEvent::Admitted => json!({ "step": "admitted" }),
            TraceEvent::Ruled { number, of_network, allows } => json!({
                "step": "ruled",
                "rule": number.map(|number| number + 1),
                "of": if of_network { "network" } else { "endpoint" },
                "allows": allows,
            }),
            TraceEvent::Followed => json!({ "step": "followed" }),
            TraceEvent::Learned(learned) => json!({
                "step": "learned",
                "outcome": outcome(learned).0,
                "from": outcome(learned).1.map(|port| names.port(port)),
            }),
            TraceEvent::Station(port) => json!({ "step": "station", "port": names.port(port) }),
            TraceEvent::Heard(port) => json!({ "step": "heard", "port": names.port(port) }),
            TraceEvent::Unknown(mac) => json!({ "step": "unknown", "mac": mac.to_string() }),
            TraceEvent::Group { group, known } => {
                json!({ "step": "group", "group": IpAddr::from(group).to_string(), "known": known })
            }
            TraceEvent::Answered(kind) => json!({ "step": "answered", "kind": word(kind) }),
            TraceEvent::Resolved { kind, mac } => {
                json!({ "step": "resolved", "kind": word(kind), "mac": mac.to_string() })
            }
            TraceEvent::Balanced { service, backend } => {
                let [service, backend] =
                    [service, backend].map(|end| SocketAddr::from(end).to_string());
                json!({ "step": "balanced", "service": service, "backend": backend })
            }
            TraceEvent::TooBig { port, mtu } => {
                json!({ "step": "too_big", "port": names.port(port), "mtu": mtu.bytes() })
            }
            TraceEvent::Routed(mac) => json!({ "step": "routed", "mac": mac.to_string() }),
            TraceEvent::Masqueraded { old, new } => {
                let text = |ends: Ends| {
                    let Ends { source, destination } = ends;
                    let [source, destination] =
                        [source, destination].map(|end| SocketAddr::from(end).to_string());
                    json!({ "source": source, "destination": destination })
                };
                json!({ "step": "masqueraded", "old": text(old), "new": text(new) })
            }
            TraceEvent::Returned(offence) => {
                json!({ "step": "returned", "reason": reason(offence) })
            }
            TraceEvent::Reset => json!({ "step": "reset" }),
            TraceEvent::Clamped(mss) => json!({ "step": "clamped", "mss": mss }),
            TraceEvent::Decided(verdict) => self.decided("decided", verdict),
            TraceEvent::Tagged(tagging) => json!({ "step": "tagged", "vlan": tag(tagging) }),
            TraceEvent::Encapsulated { vni, source_port } => json!({
                "step": "encapsulated",
                "vni": vni.to_u32(),
                "source_port": source_port,
            }),
            TraceEvent::Sealed { spi, number } => {
                json!({ "step": "sealed", "spi": spi.to_string(), "sequence_number": number })
            }
            TraceEvent::Emitted(way) => json!({ "step": "emitted", "port": names.port(way.port) }),
            TraceEvent::Refused(way, verdict) => {
                let mut json = self.decided("refused", verdict);
                json["port"] = names.port(way.port).into();
                json
            }
        }
    }

    /// The line without its time, for who knows when that is.
    pub(crate) fn timeless(&self) -> String {
        let line = self.to_string();
        match (self.told, line.split_once(' ')) {
            (TraceEvent::Entered { .. }, Some((_, rest))) => rest.to_owned(),
            _ => line,
        }
    }

    fn decided(&self, step: &str, verdict: Verdict) -> Value {
        let mut json = json!({ "step": step, "verdict": verdict_word(verdict) });
        match verdict {
            Verdict::Forward(way) | Verdict::Reply(way) => {
                json["port"] = self.names.port(way.port).into();
            }
            Verdict::Flood(segment, _) => json["network"] = self.names.network(segment).into(),
            Verdict::Handoff(worker) => json["worker"] = worker.0.into(),
            Verdict::Drop(reason) => json["reason"] = explain(reason).0.into(),
            Verdict::Punt(_) => {}
        }
        json
    }

    fn show_verdict(&self, f: &mut fmt::Formatter<'_>, verdict: Verdict) -> fmt::Result {
        let names = self.names;
        match verdict {
            Verdict::Forward(way) => write!(f, "forward to {}", names.port(way.port)),
            Verdict::Reply(way) => write!(f, "reply to {}", names.port(way.port)),
            Verdict::Flood(segment, List::ALL) => write!(f, "flood {}", names.network(segment)),
            Verdict::Flood(segment, _) => {
                write!(f, "forward to listeners in {}", names.network(segment))
            }
            Verdict::Punt(_) => write!(f, "punt to the host stack"),
            Verdict::Handoff(worker) => write!(f, "hand off to worker {worker}"),
            Verdict::Drop(reason) => {
                let (symbol, sentence) = explain(reason);
                write!(f, "drop, {symbol}: {sentence}")
            }
        }
    }

    fn show_learned(&self, f: &mut fmt::Formatter<'_>, learned: Learned) -> fmt::Result {
        let (outcome, from) = outcome(learned);
        write!(f, "  learn    source {}", outcome.replace('_', " "))?;
        from.map_or(Ok(()), |port| write!(f, " from {}", self.names.port(port)))
    }
}

impl fmt::Display for TraceLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names;
        match *self.told {
            TraceEvent::Entered { at, port, len, layers, ref head } => {
                let (seconds, nanos) = (at.0 / Nanos::SECOND.0, at.0 % Nanos::SECOND.0);
                write!(f, "{seconds}.{nanos:09} {}", names.port(port))?;
                if let Some(network) = names.network_of(port) {
                    write!(f, " in {network}")?;
                }
                write!(f, ", {len} bytes: {}", FrameSummary { layers, bytes: head })
            }
            TraceEvent::Vlan { vid: 0, segment } => {
                write!(f, "  vlan     none: {}", names.network(segment))
            }
            TraceEvent::Vlan { vid, segment } => {
                write!(f, "  vlan     {vid}: {}", names.network(segment))
            }
            TraceEvent::Opened(tunnel) => write!(f, "  decrypt  esp from {}", names.port(tunnel)),
            TraceEvent::Decapsulated { tunnel, vni, segment } => {
                let (peer, network) = (names.port(tunnel), names.network(segment));
                write!(f, "  decap    vxlan {vni} from {peer}: {network}")
            }
            TraceEvent::Admitted => write!(f, "  admit    source allowed"),
            TraceEvent::Ruled { number, of_network, allows } => {
                let verdict = if allows { "allows" } else { "denies" };
                let whose = if of_network { "the network" } else { "the endpoint" };
                match number {
                    Some(number) => {
                        write!(f, "  rules    rule {} of {whose} {verdict} it", number + 1)
                    }
                    None => write!(f, "  rules    no rule allows it"),
                }
            }
            TraceEvent::Followed => write!(f, "  rules    part of an allowed flow"),
            TraceEvent::Learned(learned) => self.show_learned(f, learned),
            TraceEvent::Station(port) => write!(f, "  locate   configured on {}", names.port(port)),
            TraceEvent::Heard(port) => write!(f, "  locate   learned on {}", names.port(port)),
            TraceEvent::Unknown(mac) => write!(f, "  locate   unknown destination {mac}"),
            TraceEvent::Group { group, known } => {
                let group = IpAddr::from(group);
                write!(f, "  group    {}", if known { "" } else { "no listeners for " })?;
                write!(f, "{group}")
            }
            TraceEvent::Answered(kind) => write!(f, "  answer   gateway replies ({})", word(kind)),
            TraceEvent::Resolved { kind, mac } => {
                write!(f, "  resolve  proxy reply ({}): target is at {mac}", word(kind))
            }
            TraceEvent::Balanced { service, backend } => {
                let [service, backend] = [service, backend].map(SocketAddr::from);
                write!(f, "  service  {service} to backend {backend}")
            }
            TraceEvent::TooBig { port, mtu } => {
                write!(f, "  too big  icmp error: mtu {mtu} on {}", names.port(port))
            }
            TraceEvent::Routed(mac) => write!(f, "  route    to {mac}"),
            TraceEvent::Masqueraded { new: Ends { source, destination }, .. } => {
                let [source, destination] = [source, destination].map(SocketAddr::from);
                write!(f, "  nat      {source} to {destination}")
            }
            TraceEvent::Returned(offence) => {
                write!(f, "  return   icmp error: {}", reason(offence))
            }
            TraceEvent::Reset => write!(f, "  reset    no backend for the connection"),
            TraceEvent::Clamped(mss) => write!(f, "  clamp    mss {mss}"),
            TraceEvent::Decided(verdict) => {
                write!(f, "  verdict  ")?;
                self.show_verdict(f, verdict)
            }
            TraceEvent::Tagged(tagging) => match tag(tagging) {
                Some(vid) => write!(f, "  tag      vlan {vid}"),
                None => write!(f, "  tag      none, the vlan is native"),
            },
            TraceEvent::Encapsulated { vni, source_port } => {
                write!(f, "  encap    vxlan {vni}, source port {source_port}")
            }
            TraceEvent::Sealed { spi, number } => {
                write!(f, "  encrypt  esp {spi}, sequence {number}")
            }
            TraceEvent::Emitted(way) => write!(f, "  emit     on {}", names.port(way.port)),
            TraceEvent::Refused(way, verdict) => {
                write!(f, "  emit     not on {}: ", names.port(way.port))?;
                self.show_verdict(f, verdict)
            }
        }
    }
}

/// The VLAN that a frame is tagged with.
fn tag(tagging: Tagging) -> Option<u16> {
    match tagging {
        Tagging::Tagged(vid) => Some(vid.number()),
        Tagging::Native(_) => None,
    }
}

/// The word for what learning came to, and the port that lost something by it.
fn outcome(learned: Learned) -> (&'static str, Option<PortId>) {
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

/// The word for a verdict, as in `--json` and in filters.
pub(crate) fn verdict_word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Forward(_) => "forward",
        Verdict::Flood(..) => "flood",
        Verdict::Reply(_) => "reply",
        Verdict::Punt(_) => "punt",
        Verdict::Handoff(_) => "handoff",
        Verdict::Drop(_) => "drop",
    }
}

/// Symbol and sentence of a reason. Every reason that is counted is explained; were one not, it
/// would show as unknown.
pub(crate) fn explain(reason: Reason) -> (&'static str, &'static str) {
    let known = drops::explanations().find(|known| known.reason == reason);
    known.map_or(("unknown", "Not explained."), |known| (known.symbol, known.sentence))
}

/// Why the gateway has not passed a packet on.
fn reason(offence: IcmpCause) -> &'static str {
    match offence {
        IcmpCause::TooBig(_) => "too big",
        IcmpCause::Expired => "time exceeded",
        IcmpCause::NoRoute => "no route",
        IcmpCause::NoHost => "host unreachable",
        IcmpCause::NoPort => "port unreachable",
    }
}

fn word(kind: Kind) -> &'static str {
    match kind {
        Kind::Arp => "arp",
        Kind::Ipv4 => "ip",
        Kind::Ipv6 => "ip6",
        Kind::Other => "other",
        Kind::Malformed => "malformed",
    }
}

/// Parses a packet filter whose `port` conditions name ports of `model`.
///
/// # Errors
///
/// [`FilterError`] for the first word that is wrong.
pub fn parse_filter<S: AsRef<str>>(words: &[S], model: &Model) -> Result<Filter, FilterError> {
    config::parse_filter(words, &|name| model.port(name))
}

#[cfg(test)]
mod tests {
    use dataplane::ids::{MacAddr, Mtu};
    use dataplane::memory::Layers;
    use dataplane::pipeline::Egress;
    use dataplane::wire::vlan::Vid;
    use etherparse::PacketBuilder;
    use pipelines::observe::trace::HEAD;
    use pipelines::packet::address::{Address, Socket};

    use super::*;

    const WAY: Egress = Egress { port: PortId(2), segment: SegmentId(1) };

    fn names() -> Names {
        Names {
            ports: HashMap::from([(PortId(1), "web-1".into()), (PortId(2), "web-2".into())]),
            networks: HashMap::from([(SegmentId(1), "web".into())]),
            places: HashMap::from([(PortId(1), SegmentId(1))]),
        }
    }

    fn end(octets: [u8; 4], port: u16) -> Socket {
        Socket { address: Address::v4(octets), port }
    }

    fn entered() -> TraceEvent {
        let mut frame = Vec::new();
        let ip = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([10, 0, 9, 65], [10, 0, 9, 66], 64);
        ip.tcp(49_152, 443, 1, 2).write(&mut frame, &[7; 67]).unwrap();
        let mut head = [0; HEAD];
        head.copy_from_slice(&frame[..HEAD]);
        let layers = Layers { kind: Kind::Ipv4, l3: 14, l4: 34, protocol: 6, ..Layers::default() };
        TraceEvent::Entered { at: Nanos(67_000_000_257), port: PortId(1), len: 121, layers, head }
    }

    #[test]
    fn a_walk_reads_like_a_story() {
        let names = names();
        let mac = MacAddr([2, 0, 0, 0, 7, 7]);
        let story = [
            (
                entered(),
                "67.000000257 web-1 in web, 121 bytes: 02:02:02:02:02:02 > \
                04:04:04:04:04:04 ip 10.0.9.65 > 10.0.9.66 tcp 49152 > 443",
            ),
            (TraceEvent::Vlan { vid: 67, segment: SegmentId(1) }, "  vlan     67: web"),
            (TraceEvent::Vlan { vid: 0, segment: SegmentId(1) }, "  vlan     none: web"),
            (TraceEvent::Admitted, "  admit    source allowed"),
            (
                TraceEvent::Ruled { number: Some(1), of_network: true, allows: false },
                "  rules    rule 2 of the network denies it",
            ),
            (TraceEvent::Followed, "  rules    part of an allowed flow"),
            (TraceEvent::Tagged(Tagging::Tagged(Vid::new(67).unwrap())), "  tag      vlan 67"),
            (TraceEvent::Tagged(Tagging::Native(None)), "  tag      none, the vlan is native"),
            (
                TraceEvent::Learned(Learned::Moved { from: PortId(9) }),
                "  learn    source moved from port 9",
            ),
            (TraceEvent::Learned(Learned::New), "  learn    source new"),
            (TraceEvent::Station(PortId(2)), "  locate   configured on web-2"),
            (TraceEvent::Heard(PortId(2)), "  locate   learned on web-2"),
            (TraceEvent::Unknown(mac), "  locate   unknown destination 02:00:00:00:07:07"),
            (TraceEvent::Answered(Kind::Arp), "  answer   gateway replies (arp)"),
            (
                TraceEvent::Balanced {
                    service: end([10, 0, 9, 2], 80),
                    backend: end([10, 0, 9, 66], 8080),
                },
                "  service  10.0.9.2:80 to backend 10.0.9.66:8080",
            ),
            (
                TraceEvent::TooBig { port: PortId(2), mtu: Mtu::ETHERNET },
                "  too big  icmp error: mtu 1500 on web-2",
            ),
            (TraceEvent::Routed(MacAddr([2, 0, 0, 0, 9, 67])), "  route    to 02:00:00:00:09:43"),
            (TraceEvent::Returned(IcmpCause::Expired), "  return   icmp error: time exceeded"),
            (TraceEvent::Reset, "  reset    no backend for the connection"),
            (TraceEvent::Clamped(1410), "  clamp    mss 1410"),
            (TraceEvent::Decided(Verdict::Forward(WAY)), "  verdict  forward to web-2"),
            (TraceEvent::Decided(Verdict::Flood(SegmentId(1), List::ALL)), "  verdict  flood web"),
            (TraceEvent::Decided(Verdict::Punt(PortId(3))), "  verdict  punt to the host stack"),
            (TraceEvent::Emitted(WAY), "  emit     on web-2"),
            (
                TraceEvent::Refused(WAY, Verdict::Drop(drops::TOO_BIG)),
                "  emit     not on web-2: drop, \
                too_big: The packet exceeds the egress port's MTU, \
                and no ICMP error could be sent.",
            ),
        ];
        for (told, line) in story {
            assert_eq!(TraceLine { told: &told, names: &names }.to_string(), line);
        }
    }

    #[test]
    fn programs_get_the_same() {
        let names = names();
        let mac = MacAddr([2, 0, 0, 0, 7, 7]);
        let refused = TraceEvent::Refused(WAY, Verdict::Drop(drops::STALE_EGRESS));
        let told = [
            (
                TraceEvent::Learned(Learned::Evicted { from: PortId(1) }),
                json!({ "step": "learned", "outcome": "made_room_by_taking", "from": "web-1" }),
            ),
            (
                TraceEvent::Vlan { vid: 67, segment: SegmentId(1) },
                json!({ "step": "vlan", "vlan": 67, "network": "web" }),
            ),
            (
                TraceEvent::Tagged(Tagging::Native(None)),
                json!({ "step": "tagged", "vlan": serde_json::Value::Null }),
            ),
            (TraceEvent::Unknown(mac), json!({ "step": "unknown", "mac": "02:00:00:00:07:07" })),
            (
                TraceEvent::Decided(Verdict::Reply(WAY)),
                json!({ "step": "decided", "verdict": "reply", "port": "web-2" }),
            ),
            (
                TraceEvent::Decided(Verdict::Flood(SegmentId(7), List::ALL)),
                json!({ "step": "decided", "verdict": "flood", "network": "network 7" }),
            ),
            (
                refused,
                json!({ "step": "refused", "verdict": "drop", "reason": "stale_egress",
                "port": "web-2" }),
            ),
        ];
        for (told, object) in told {
            assert_eq!(TraceLine { told: &told, names: &names }.to_json(), object);
        }
        let told = entered();
        let json = TraceLine { told: &told, names: &names }.to_json();
        assert_eq!((&json["time"], &json["port"]), (&json!(67_000_000_257_u64), &json!("web-1")));
        assert_eq!((&json["network"], &json["length"]), (&json!("web"), &json!(121)));
    }

    #[test]
    fn names_come_from_the_model() {
        let config = config::Config::parse(
            "[[network]]\nname = \"web\"\ndriver = \"bridge\"\n\
             [[port]]\nnetwork = \"web\"\nname = \"web-1\"\nkind = \"memory\"\n",
            "heddle.toml",
        );
        let (desired, _) = model::Desired::new(&config.unwrap(), &[]);
        let plan = model::Inventory::default().plan(&desired, std::time::Duration::ZERO);
        let plan = plan.unwrap();
        let names = Names::of(plan.next.model());
        let endpoint = &plan.next.model().endpoints["web-1"];
        assert_eq!(names.port(endpoint.id), "web-1");
        assert_eq!(names.network(endpoint.segment), "web");
        assert_eq!(names.network_of(endpoint.id).as_deref(), Some("web"));
        assert_eq!(names.port(PortId(77)), "port 77");
    }
}
