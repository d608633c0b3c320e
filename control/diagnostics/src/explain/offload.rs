//! Whether the kernel would forward the flow of an explained packet.

use std::sync::Arc;

use dataplane::flows::{DeviceId, Segment};
use dataplane::ids::PortId;
use pipelines::offload::{Devices, Obstacle};
use pipelines::tables::Tables;
use serde::{Deserialize, Serialize};
use switch::plane::Plane;

use crate::trace::Names;

/// Whether a flow is offloaded after its first packets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FlowOffload {
    /// Whether the kernel forwards it, provided that the flow table has room.
    pub offloaded: bool,
    /// Why workers forward it.
    pub reason: Option<String>,
}

/// A daemon's ports with offload, or why it has none.
pub(super) struct OffloadState(Result<Arc<Devices>, String>);

impl FlowOffload {
    pub(super) fn line(&self) -> String {
        match &self.reason {
            None => "  offload  yes: the kernel forwards the rest of the flow".to_owned(),
            Some(reason) => format!("  offload  no: {reason}"),
        }
    }
}

impl OffloadState {
    pub(super) fn of(plane: &Plane) -> Self {
        let devices = plane.offloaded().map(|sweeper| Arc::clone(sweeper.devices()));
        Self(match plane.backstage().offload().obstacle() {
            Some(reason) => Err(reason.to_owned()),
            None => Ok(devices.unwrap_or_default()),
        })
    }

    /// The outcome for a frame that the pipeline forwards from one port to another.
    pub(super) fn check(
        &self,
        (tables, names): (&Tables, &Names),
        ports: [PortId; 2],
        frame: &[u8],
    ) -> FlowOffload {
        let is_plain = Segment::parse(DeviceId::private(0), frame).is_some();
        let reason = match self.0.as_ref().map(|devices| devices.path(tables, ports)) {
            Err(reason) => Some(reason.clone()),
            Ok(Err(obstacle)) => Some(describe(obstacle, names)),
            Ok(Ok(_)) if is_plain => None,
            Ok(Ok(_)) => Some("it is not a whole, untagged TCP or UDP packet".to_owned()),
        };
        FlowOffload { offloaded: reason.is_none(), reason }
    }
}

fn describe(obstacle: Obstacle, names: &Names) -> String {
    match obstacle {
        Obstacle::NoProgram(port) => format!("{} has no offload program", names.port(port)),
        Obstacle::Closed(port) => format!("{} is rate-limited or mirrored", names.port(port)),
        Obstacle::Learns(port) => format!("{} has `anti_spoof = false`", names.port(port)),
        Obstacle::Hairpin => "it returns to its sender".to_owned(),
        Obstacle::PolicyToHost => {
            "its sender has an ACL or marking, and it goes to the host".to_owned()
        }
    }
}
