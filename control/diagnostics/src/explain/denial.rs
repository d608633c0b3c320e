//! Finds the rule that would allow a simulated packet.

use std::net::{Ipv4Addr, SocketAddr};

use config::policy::{AccessRule, Selection, Subject};
use dataplane::ids::PortId;
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use pipelines::observe::trace::TraceEvent;
use pipelines::tables::connection_log::Judgement;
use switch::access::log::{DeniedFlow, Remedy, find_remedy};

use super::Simulator;
use super::ingress::IngressFrame;
use super::request::Packet;

/// The ways to allow a denied flow.
pub(super) struct Advice {
    pub remedy: Remedy,
    /// A rule that would allow the flow if the other end had the rule's label.
    pub label_rule: Option<AccessRule>,
}

impl Simulator {
    /// The advice for a denial by the rules of `receiver`, or else by those of the sender.
    pub(super) fn advice(
        &self,
        packet: &Packet,
        input: &IngressFrame,
        events: &[TraceEvent],
        receiver: Option<PortId>,
    ) -> Option<Advice> {
        // Rules have one name for ICMP in both IP versions.
        let (protocol, [source, destination]) = match packet {
            Packet::Flow(flow) => {
                (flow.protocol.number(Ipv4Addr::UNSPECIFIED.into()), input.sockets?)
            }
            Packet::Frame(_) => flow_of(&input.frame)?,
        };
        let mut judgement = Judgement::default();
        let mut server_port = destination.port();
        for event in events {
            match *event {
                TraceEvent::Balanced { backend, .. } => server_port = backend.port,
                TraceEvent::Ruled { number, of_network, allows: false } => {
                    judgement.rule = number;
                    judgement.is_of_network = of_network;
                }
                _ => {}
            }
        }
        let client = SocketAddr::new(input.client.unwrap_or(source.ip()), server_port);
        let is_outgoing = receiver.is_none();
        let other = if is_outgoing { destination } else { client };
        let port = receiver.unwrap_or(input.port);
        let endpoint = self.model.members().find(|endpoint| endpoint.id == port)?;
        let flow = DeniedFlow { is_outgoing, protocol, other, judgement };
        let remedy = find_remedy(&self.model, &self.paths, &self.dns, endpoint, flow)?;
        let label_rule = label_rule(self.model.effective_policy(endpoint).rules(), &remedy);
        Some(Advice { remedy, label_rule })
    }
}

/// The first rule that allows by a label what `remedy` allows by a container's name. Rules after a
/// denying rule are ignored, since the label might not help there.
fn label_rule<'r>(
    rules: impl Iterator<Item = &'r AccessRule>,
    remedy: &Remedy,
) -> Option<AccessRule> {
    let needed: AccessRule = remedy.rule.parse().ok()?;
    if !needed.subjects().any(|it| matches!(it, Subject::Containers(_) | Subject::Name(_))) {
        return None;
    }
    let label_for = |end: Option<&Subject>, subject: Option<&Subject>| match (end, subject) {
        (Some(_), Some(Subject::Containers(Selection::Labels(_)))) => subject.cloned(),
        _ => None,
    };
    let covers_with_label = |rule: &&AccessRule| {
        let from = label_for(needed.from.as_ref(), rule.from.as_ref());
        let to = label_for(needed.to.as_ref(), rule.to.as_ref());
        let labelled = AccessRule { from, to, ..needed.clone() };
        labelled.subjects().next().is_some() && rule.covers_text(&labelled)
    };
    rules.take_while(|rule| rule.allows).find(covers_with_label).cloned()
}

/// The IP protocol of a frame, with its source and destination.
fn flow_of(frame: &[u8]) -> Option<(u8, [SocketAddr; 2])> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let (source_port, port) = match &packet.transport {
        Some(TransportSlice::Tcp(tcp)) => (tcp.source_port(), tcp.destination_port()),
        Some(TransportSlice::Udp(udp)) => (udp.source_port(), udp.destination_port()),
        _ => (0, 0),
    };
    let (payload, source, destination) = match packet.net.as_ref()? {
        NetSlice::Ipv4(ip) => {
            (ip.payload(), ip.header().source_addr().into(), ip.header().destination_addr().into())
        }
        NetSlice::Ipv6(ip) => {
            (ip.payload(), ip.header().source_addr().into(), ip.header().destination_addr().into())
        }
        NetSlice::Arp(_) => return None,
    };
    let sockets = [SocketAddr::new(source, source_port), SocketAddr::new(destination, port)];
    Some((payload.ip_number.0, sockets))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_suggested_only_if_it_would_allow_the_flow() {
        const BY_LABEL: &str = "allow tcp from label:app=web port 5432";
        const BY_NAME: &str = "allow tcp from container:web port 5432";
        for (rules, needed, is_suggested) in [
            (["allow any to @internet", BY_LABEL], BY_NAME, true),
            (["deny tcp from container:web", BY_LABEL], BY_NAME, false),
            ([BY_LABEL, "deny any"], "allow tcp from container:web port 22", false),
            ([BY_LABEL, "deny any"], "allow tcp to container:web port 5432", false),
            ([BY_LABEL, "deny any"], "allow tcp from 192.0.2.7 port 5432", false),
        ] {
            let rules = rules.map(|rule| rule.parse::<AccessRule>().unwrap());
            let remedy = Remedy { rule: needed.to_owned(), enables_dns_filter: false };
            let found = label_rule(rules.iter(), &remedy).map(|rule| rule.to_string());
            assert_eq!(found.as_deref(), is_suggested.then_some(BY_LABEL), "{needed}");
        }
    }
}
