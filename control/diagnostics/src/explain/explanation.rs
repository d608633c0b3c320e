//! The result of `heddle explain`: verdict, drop reasons and remedies, as JSON and as text.

use std::collections::{BTreeMap, HashSet};

use dataplane::drops::Reason;
use dataplane::ids::PortId;
use dataplane::pipeline::{Egress, Verdict};
use pipelines::drops;
use pipelines::drops::hints::remedy;
use pipelines::observe::trace::TraceEvent;
use pipelines::packet::icmp_error::IcmpCause;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use switch::plane::LinkFault;

use super::denial::Advice;
use super::host_kernel::{KernelVerdict, UNPUBLISHED_PORT};
use super::offload::FlowOffload;
use crate::replay::engine::{FrameTrace, egress_ports};
use crate::trace::{Names, TraceLine, describe_drop};

/// The result of simulating a packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Explanation {
    /// Whether the packet is delivered, to a port or to heddle itself.
    pub passes: bool,
    /// The egress ports of the packet or of a reply to it.
    pub to: Vec<String>,
    /// Why the packet or a copy of it is dropped or rejected.
    pub drops: Vec<Dropped>,
    /// A remark about the simulated packet, if any.
    pub note: Option<String>,
    /// Whether its flow is offloaded; null unless a running daemon forwards it to one port.
    #[serde(default)]
    pub offload: Option<FlowOffload>,
    /// The pipeline steps, in the format of `heddle trace --json`.
    pub steps: Vec<Value>,
    /// The steps of replies from heddle's host stack, in the same format.
    pub answers: Vec<Value>,
    /// The whole explanation as text.
    pub text: String,
}

/// Why a packet is dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Dropped {
    /// The reason's stable name.
    pub reason: String,
    /// What the reason means.
    pub sentence: String,
    /// What must change for the packet to pass.
    pub remedy: String,
}

impl Explanation {
    pub(super) fn from_trace(
        trace: &FrameTrace,
        names: &Names,
        link_faults: &BTreeMap<PortId, LinkFault>,
        note: Option<String>,
        kernel: Option<KernelVerdict>,
        offload_to: impl FnOnce(Egress) -> Option<FlowOffload>,
        advice_at: impl Fn(Option<PortId>) -> Option<Advice>,
    ) -> Self {
        let FrameTrace { events, drop_reason, reply_events } = trace;
        let counted_drop = drop_reason.map(Dropped::from);
        let mut drops: Vec<Dropped> = without_rejections(events)
            .filter_map(|event| drop_explanation(event, &advice_at))
            .chain(counted_drop)
            .collect();
        let mut seen_reasons = HashSet::new();
        drops.retain(|drop| seen_reasons.insert(drop.reason.clone()));
        let verdict = trace.verdict();
        let mut out_ports = egress_ports(events);
        let dead_ports =
            Vec::from_iter(out_ports.extract_if(.., |it| link_faults.contains_key(it)));
        if out_ports.is_empty() {
            let to_drop = |port: &PortId| Dropped::at_link(&names.port(*port), link_faults[port]);
            drops.extend(dead_ports.iter().map(to_drop));
        }
        let is_delivered = match verdict {
            Some(Verdict::Forward(_) | Verdict::Flood(..)) => !out_ports.is_empty(),
            // A reply verdict may be an ICMP error or a TCP reset, so the packet counts as
            // delivered only if no drop was recorded.
            Some(_) => drops.is_empty(),
            None => false,
        };
        let (kernel, kernel_drop) = kernel.map(|step| (step.text, step.drop)).unzip();
        let kernel_drop = kernel_drop.flatten();
        let passes = is_delivered && kernel_drop.is_none();
        drops.extend(kernel_drop);
        let offload = match verdict {
            Some(Verdict::Forward(egress)) if passes => offload_to(egress),
            _ => None,
        };
        let port_names =
            out_ports.into_iter().chain(egress_ports(reply_events)).map(|port| names.port(port));
        let to_json = |events: &[TraceEvent]| {
            events.iter().map(|event| TraceLine { told: event, names }.to_json()).collect()
        };
        let to = port_names.collect();
        let steps = to_json(events);
        let replies = to_json(reply_events);
        let text = String::new();
        let explanation = Self { passes, to, drops, note, offload, steps, answers: replies, text };
        let all_events = events.iter().chain(reply_events);
        let lines = all_events.map(|event| TraceLine { told: event, names }.without_timestamp());
        let lines = lines.chain(kernel.as_deref().map(kernel_line));
        let lines = lines.chain(explanation.offload.as_ref().map(FlowOffload::to_line));
        Self { text: explanation.to_text(verdict, lines.collect()), ..explanation }
    }

    /// The explanation of a packet that heddle never receives.
    pub(super) fn from_kernel(verdict: Option<KernelVerdict>) -> Self {
        let (line, drop) = verdict.map(|it| (kernel_line(&it.text), it.drop)).unzip();
        let (to, steps, answers, drops) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::from_iter(drop.flatten()));
        let passes = drops.is_empty();
        let explanation = Self {
            passes,
            to,
            drops,
            note: None,
            offload: None,
            steps,
            answers,
            text: String::new(),
        };
        Self { text: explanation.to_text(None, Vec::from_iter(line)), ..explanation }
    }

    /// Replaces the text for a packet to the host's own address. Only the simulation passes such a
    /// packet to the pipeline.
    pub(super) fn for_unpublished_port(self) -> Self {
        let note = UNPUBLISHED_PORT;
        let text = format!("result: {note}\n  to pass: {}", remedy(drops::NOT_TUNNELED));
        Self { note: Some(note.to_owned()), text, ..self }
    }

    /// Continues with the packet that the host's kernel or the proxy sends for this one.
    pub(super) fn followed_by(self, next: Self) -> Self {
        let steps_text = self.text.rsplit_once("\nresult: ").map_or("", |(steps, _)| steps);
        let text = format!("{steps_text}\n{}", next.text);
        Self { steps: [self.steps, next.steps].concat(), text, ..next }
    }

    fn to_text(&self, verdict: Option<Verdict>, trace_lines: Vec<String>) -> String {
        let port_list = self.to.join(", ");
        let outcome = match verdict {
            _ if !self.passes => "not delivered".to_owned(),
            None => "delivered to the host".to_owned(),
            Some(Verdict::Reply(_)) => "answered by heddle".to_owned(),
            Some(Verdict::Punt(_)) if port_list.is_empty() => {
                "delivered to the host stack".to_owned()
            }
            Some(Verdict::Punt(_)) => format!("answered by the host stack via {port_list}"),
            _ => format!("forwarded to {port_list}"),
        };
        let note = self.note.iter().map(|note| format!("note: {note}"));
        let advice = self.drops.iter().flat_map(|Dropped { reason, sentence, remedy }| {
            // Omit the drop reason's description if a trace line already contains it, as it usually
            // does.
            let is_in_trace = trace_lines.iter().any(|line| line.contains(sentence));
            let description = (!is_in_trace).then(|| format!("  {reason}: {sentence}"));
            description.into_iter().chain([format!("  to pass: {remedy}")])
        });
        let summary = Vec::from_iter([format!("result: {outcome}")].into_iter().chain(advice));
        note.chain(trace_lines).chain(summary).collect::<Vec<_>>().join("\n")
    }
}

fn kernel_line(text: &str) -> String {
    format!("  kernel   {text}")
}

/// The events, with a drop in place of each answer to a packet that a rule rejects.
fn without_rejections(events: &[TraceEvent]) -> impl Iterator<Item = &TraceEvent> {
    const DENIED: &TraceEvent = &TraceEvent::Decided(Verdict::Drop(drops::DENIED));
    let is_answer = |event: &TraceEvent| {
        matches!(event, TraceEvent::Reset | TraceEvent::Returned(IcmpCause::NoPort))
    };
    events.iter().enumerate().filter_map(move |(index, event)| {
        let is_denied =
            matches!(events[..index].last(), Some(TraceEvent::Ruled { allows: false, .. }));
        match events.get(index + 1) {
            _ if !is_denied || !is_answer(event) => Some(event),
            Some(TraceEvent::Refused(..)) => None,
            _ => Some(DENIED),
        }
    })
}

/// `advice_at` takes the receiver's port, or `None` for the sender.
fn drop_explanation(
    event: &TraceEvent,
    advice_at: impl Fn(Option<PortId>) -> Option<Advice>,
) -> Option<Dropped> {
    let new_drop = |symbol, sentence, remedy| Some(Dropped::new(symbol, sentence, remedy));
    match event {
        TraceEvent::Decided(Verdict::Drop(drops::DENIED)) => {
            Some(Dropped::denied("to", ["client", "server"], advice_at(None)))
        }
        TraceEvent::Refused(egress, Verdict::Drop(drops::DENIED) | Verdict::Handoff(_)) => {
            Some(Dropped::denied("from", ["server", "client"], advice_at(Some(egress.port))))
        }
        TraceEvent::Decided(Verdict::Drop(reason))
        | TraceEvent::Refused(_, Verdict::Drop(reason)) => Some((*reason).into()),
        TraceEvent::TooBig { .. } | TraceEvent::Returned(IcmpCause::TooBig(_)) => {
            let sentence = "The packet exceeds the path MTU; the sender gets an ICMP error.";
            new_drop("too_big", sentence, remedy(drops::TOO_BIG))
        }
        TraceEvent::Returned(IcmpCause::NoRoute) => {
            let sentence = "The gateway has no route to the destination and returns an ICMP error.";
            new_drop("no_route", sentence, remedy(drops::NO_ROUTE))
        }
        TraceEvent::Returned(IcmpCause::NoHost) => {
            let sentence = "No endpoint has the address; the gateway returns an ICMP error.";
            new_drop("no_host", sentence, "Assign the address to an endpoint of the network.")
        }
        TraceEvent::Returned(IcmpCause::NoPort) | TraceEvent::Reset => {
            let sentence = "No backend serves this port; the sender gets a reset or an ICMP error.";
            new_drop("no_backend", sentence, remedy(drops::NO_BACKEND))
        }
        TraceEvent::Returned(IcmpCause::Expired) => {
            let sentence = "The packet's TTL or hop limit has expired.";
            new_drop("expired", sentence, "Send the packet with a higher TTL or hop limit.")
        }
        _ => None,
    }
}

impl Dropped {
    fn denied(direction: &str, [end, other_end]: [&str; 2], advice: Option<Advice>) -> Self {
        let label_rule = advice.as_ref().and_then(|it| it.label_rule.as_ref());
        let alternative = label_rule
            .map(|rule| format!(" Or give the {other_end} the label that `{rule}` needs."))
            .unwrap_or_default();
        let rule =
            advice.map_or(format!("an `allow … {direction}` rule"), |it| it.remedy.to_string());
        let remedy = format!(
            "Add {rule} to the `acl` of the {end}, ahead of any rule that denies the flow: \
             `heddle show rules` lists them.{alternative}"
        );
        Self { remedy, ..drops::DENIED.into() }
    }

    fn at_link(port: &str, fault: LinkFault) -> Self {
        let (reason, state, remedy) = match fault {
            LinkFault::NoLink => ("no_link", "has no link", "Check the device and its cable."),
            LinkFault::NoGuest => ("no_guest", "has no guest attached", "Start the guest."),
            LinkFault::Unread => (
                "unread",
                "has a guest that reads no frames",
                "Check whether the guest is paused or hangs.",
            ),
        };
        Self::new(reason, &format!("The port {port} {state}."), remedy)
    }

    pub(super) fn new(reason: &str, sentence: &str, remedy: &str) -> Self {
        Self { reason: reason.into(), sentence: sentence.into(), remedy: remedy.into() }
    }
}

impl From<Reason> for Dropped {
    fn from(reason: Reason) -> Self {
        let (symbol, sentence) = describe_drop(reason);
        Self::new(symbol, sentence, remedy(reason))
    }
}
