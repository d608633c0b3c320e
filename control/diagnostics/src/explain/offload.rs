//! Whether the kernel would forward the flow of an explained packet.

use std::sync::Arc;

use dataplane::pipeline::Egress;
use pipelines::observe::trace::TraceEvent;
use pipelines::offload::{Devices, Obstacle};
use pipelines::tables::Tables;
use serde::{Deserialize, Serialize};
use switch::plane::Plane;

use super::ingress::IngressFrame;
use crate::replay::engine::FrameTrace;
use crate::trace::Names;

/// Whether a flow is offloaded after its first packets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FlowOffload {
    /// Whether the kernel forwards it, provided that the flow table has room.
    pub offloaded: bool,
    /// Why workers forward it.
    pub reason: Option<String>,
}

/// The ports on which a daemon offloads flows to tc programs, or the reason why flow offload is
/// unavailable.
pub(super) struct OffloadState(Result<Arc<Devices>, String>);

impl FlowOffload {
    pub(super) fn to_line(&self) -> String {
        match &self.reason {
            None => "  offload  yes: the kernel forwards the rest of the flow".to_owned(),
            Some(reason) => format!("  offload  no: {reason}"),
        }
    }
}

impl OffloadState {
    pub(super) fn of(plane: &Plane) -> Self {
        let devices = plane.offloaded().map(|sweeper| Arc::clone(sweeper.devices()));
        Self(match plane.port_resources().offload().unavailable_reason() {
            Some(reason) => Err(reason.to_owned()),
            None => Ok(devices.unwrap_or_default()),
        })
    }

    /// Whether the kernel's fast path would take over the flow of a frame that the pipeline
    /// forwards to `egress`.
    pub(super) fn check_flow(
        &self,
        tables: &Tables,
        names: &Names,
        input: &IngressFrame,
        trace: &FrameTrace,
        egress: Egress,
    ) -> FlowOffload {
        let tunnel_port = trace.events.iter().find_map(|event| match event {
            TraceEvent::Decapsulated { tunnel, .. } => Some(*tunnel),
            _ => None,
        });
        let can_offload = |devices: &Arc<Devices>| {
            devices.check_path(tables, tunnel_port.unwrap_or(input.port), egress)?;
            Ok(devices.arriving(tables, input.port, &input.frame).is_some())
        };
        let why_not = match self.0.as_ref().map(can_offload) {
            Err(reason) => Some(reason.clone()),
            Ok(Err(obstacle)) => Some(describe_obstacle(obstacle, names)),
            Ok(Ok(true)) => None,
            Ok(Ok(false)) => Some("it is not a whole, untagged TCP or UDP packet".to_owned()),
        };
        FlowOffload { offloaded: why_not.is_none(), reason: why_not }
    }
}

fn describe_obstacle(obstacle: Obstacle, names: &Names) -> String {
    match obstacle {
        Obstacle::NoProgram(port) => format!("{} has no offload program", names.port(port)),
        Obstacle::Closed(port) => {
            format!("{} is rate-limited, mirrored or has too small an MTU", names.port(port))
        }
        Obstacle::Hairpin => "it leaves by the device that it arrives on".to_owned(),
        Obstacle::Encrypted => "its network is encrypted".to_owned(),
        Obstacle::PolicyToOutside => {
            "its sender has an ACL or marking, and the kernel has no BTF or is locked down"
                .to_owned()
        }
    }
}
