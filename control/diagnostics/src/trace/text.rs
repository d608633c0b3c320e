//! The text form of trace records: one line each.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use dataplane::pipeline::{List, Verdict};
use dataplane::time::Nanos;
use pipelines::observe::trace::TraceEvent;
use pipelines::packet::rewrite::Ends;
use pipelines::tables::fdb::Learned;

use super::{
    FrameSummary, TraceLine, drop_text, frame_kind_name, icmp_cause_name, learn_outcome, vlan_id,
};

impl TraceLine<'_> {
    pub(crate) fn without_timestamp(&self) -> String {
        let line = self.to_string();
        match (self.told, line.split_once(' ')) {
            (TraceEvent::Entered { .. }, Some((_, rest))) => rest.to_owned(),
            _ => line,
        }
    }

    fn fmt_verdict(&self, f: &mut fmt::Formatter<'_>, verdict: Verdict) -> fmt::Result {
        let names = self.names;
        match verdict {
            Verdict::Forward(egress) => write!(f, "forward to {}", names.port(egress.port)),
            Verdict::Reply(egress) => write!(f, "reply to {}", names.port(egress.port)),
            Verdict::Flood(segment, List::ALL) => write!(f, "flood {}", names.network(segment)),
            Verdict::Flood(segment, _) => {
                write!(f, "forward to listeners in {}", names.network(segment))
            }
            Verdict::Punt(_) => write!(f, "punt to the host stack"),
            Verdict::Handoff(worker) => write!(f, "hand off to worker {worker}"),
            Verdict::Drop(reason) => write!(f, "drop, {}", drop_text(reason)),
        }
    }

    fn fmt_learned(&self, f: &mut fmt::Formatter<'_>, learned: Learned) -> fmt::Result {
        let (outcome, from) = learn_outcome(learned);
        let is_eviction = matches!(learned, Learned::Evicted { .. });
        let outcome = if is_eviction { "new, evicting a MAC address" } else { outcome };
        write!(f, "  learn    source {outcome}")?;
        from.map_or(Ok(()), |port| write!(f, " from {}", self.names.port(port)))
    }
}

impl fmt::Display for TraceLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names;
        match *self.told {
            TraceEvent::Entered { at, port, len, layers, ref head } => {
                let seconds = at.0 / Nanos::SECOND.0;
                let nanos = at.0 % Nanos::SECOND.0;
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
                let peer = names.port(tunnel);
                let network = names.network(segment);
                write!(f, "  decap    vxlan {vni} from {peer}: {network}")
            }
            TraceEvent::Admitted => write!(f, "  admit    source allowed"),
            TraceEvent::Ruled { number: None, .. } => write!(f, "  rules    no rule allows it"),
            TraceEvent::Ruled { number: Some(number), of_network, allows } => {
                let verdict = if allows { "allows" } else { "denies" };
                let owner = if of_network { "the network" } else { "the endpoint" };
                write!(f, "  rules    rule {} of {owner} {verdict} it", number + 1)
            }
            TraceEvent::Followed => write!(f, "  rules    part of an allowed flow"),
            TraceEvent::Learned(learned) => self.fmt_learned(f, learned),
            TraceEvent::StaticMac(port) => {
                write!(f, "  locate   configured on {}", names.port(port))
            }
            TraceEvent::Heard(port) => write!(f, "  locate   learned on {}", names.port(port)),
            TraceEvent::Unknown(mac) => write!(f, "  locate   unknown destination {mac}"),
            TraceEvent::Group { group, known } => {
                let qualifier = if known { "" } else { "no listeners for " };
                write!(f, "  group    {qualifier}{}", IpAddr::from(group))
            }
            TraceEvent::Answered(kind) => {
                write!(f, "  answer   gateway replies ({})", frame_kind_name(kind))
            }
            TraceEvent::Resolved { kind, mac } => {
                write!(f, "  resolve  proxy reply ({}): target is at {mac}", frame_kind_name(kind))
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
            TraceEvent::Returned(cause) => {
                write!(f, "  return   icmp error: {}", icmp_cause_name(cause))
            }
            TraceEvent::Reset => write!(f, "  reset    no backend for the connection"),
            TraceEvent::Clamped(mss) => write!(f, "  clamp    mss {mss}"),
            TraceEvent::Decided(verdict) => {
                write!(f, "  verdict  ")?;
                self.fmt_verdict(f, verdict)
            }
            TraceEvent::Tagged(tagging) => match vlan_id(tagging) {
                Some(vid) => write!(f, "  tag      vlan {vid}"),
                None => write!(f, "  tag      none, the vlan is native"),
            },
            TraceEvent::Encapsulated { vni, source_port } => {
                write!(f, "  encap    vxlan {vni}, source port {source_port}")
            }
            TraceEvent::Sealed { spi, number } => {
                write!(f, "  encrypt  esp {spi}, sequence {number}")
            }
            TraceEvent::Emitted(egress) => write!(f, "  emit     on {}", names.port(egress.port)),
            TraceEvent::Refused(egress, Verdict::Handoff(_)) => {
                write!(f, "  emit     not on {}: rejected", names.port(egress.port))
            }
            TraceEvent::Refused(egress, verdict) => {
                write!(f, "  emit     not on {}: ", names.port(egress.port))?;
                self.fmt_verdict(f, verdict)
            }
        }
    }
}
