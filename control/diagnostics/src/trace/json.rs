//! The JSON form of trace records. Its keys and fixed values are stable.

use std::net::{IpAddr, SocketAddr};

use dataplane::pipeline::Verdict;
use pipelines::observe::trace::TraceEvent;
use pipelines::packet::rewrite::Ends;
use serde_json::{Value, json};

use super::{
    FrameSummary, TraceLine, describe_drop, frame_kind_name, icmp_cause_name, learn_outcome,
    verdict_name, vlan_id,
};

impl TraceLine<'_> {
    /// The record as an object with a `step` and that step's fields.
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
                "outcome": learn_outcome(learned).0,
                "from": learn_outcome(learned).1.map(|port| names.port(port)),
            }),
            TraceEvent::StaticMac(port) => json!({ "step": "station", "port": names.port(port) }),
            TraceEvent::Heard(port) => json!({ "step": "heard", "port": names.port(port) }),
            TraceEvent::Unknown(mac) => json!({ "step": "unknown", "mac": mac.to_string() }),
            TraceEvent::Group { group, known } => {
                json!({ "step": "group", "group": IpAddr::from(group).to_string(), "known": known })
            }
            TraceEvent::Answered(kind) => {
                json!({ "step": "answered", "kind": frame_kind_name(kind) })
            }
            TraceEvent::Resolved { kind, mac } => {
                json!({ "step": "resolved", "kind": frame_kind_name(kind), "mac": mac.to_string() })
            }
            TraceEvent::Balanced { service, backend } => {
                let [service, backend] = [service, backend].map(SocketAddr::from);
                json!({ "step": "balanced", "service": service, "backend": backend })
            }
            TraceEvent::TooBig { port, mtu } => {
                json!({ "step": "too_big", "port": names.port(port), "mtu": mtu.bytes() })
            }
            TraceEvent::Routed(mac) => json!({ "step": "routed", "mac": mac.to_string() }),
            TraceEvent::Masqueraded { old, new } => {
                let format_sockets = |Ends { source, destination }| {
                    let [source, destination] = [source, destination].map(SocketAddr::from);
                    json!({ "source": source, "destination": destination })
                };
                json!({ "step": "masqueraded", "old": format_sockets(old), "new": format_sockets(new) })
            }
            TraceEvent::Returned(cause) => {
                json!({ "step": "returned", "reason": icmp_cause_name(cause) })
            }
            TraceEvent::Reset => json!({ "step": "reset" }),
            TraceEvent::Clamped(mss) => json!({ "step": "clamped", "mss": mss }),
            TraceEvent::Decided(verdict) => self.verdict_json("decided", verdict),
            TraceEvent::Tagged(tagging) => json!({ "step": "tagged", "vlan": vlan_id(tagging) }),
            TraceEvent::Encapsulated { vni, source_port } => json!({
                "step": "encapsulated",
                "vni": vni.to_u32(),
                "source_port": source_port,
            }),
            TraceEvent::Sealed { spi, number } => {
                json!({ "step": "sealed", "spi": spi.to_string(), "sequence_number": number })
            }
            TraceEvent::Emitted(egress) => {
                json!({ "step": "emitted", "port": names.port(egress.port) })
            }
            TraceEvent::Refused(egress, verdict) => {
                let mut json = self.verdict_json("refused", verdict);
                json["port"] = names.port(egress.port).into();
                json
            }
        }
    }

    fn verdict_json(&self, step: &str, verdict: Verdict) -> Value {
        let mut json = json!({ "step": step, "verdict": verdict_name(verdict) });
        match verdict {
            Verdict::Forward(egress) | Verdict::Reply(egress) => {
                json["port"] = self.names.port(egress.port).into();
            }
            Verdict::Flood(segment, _) => json["network"] = self.names.network(segment).into(),
            Verdict::Handoff(worker) => json["worker"] = worker.0.into(),
            Verdict::Drop(reason) => json["reason"] = describe_drop(reason).0.into(),
            Verdict::Punt(_) => {}
        }
        json
    }
}
