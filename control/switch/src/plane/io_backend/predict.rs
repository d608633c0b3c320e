//! The decision of [`open`](super::open), as far as it is known without attaching a program or
//! binding a socket, either of which can reset the link.

use ::netdev::netlink::{Link, netdev};

use super::xdp_backend::usable_stack;
use super::{BackendKind, BackendReason, IoBackendError, choose};
use crate::plane::frame_match::FrameMatch;

const ZERO_COPY_UNKNOWN: &str =
    "or af_xdp if the driver has zero-copy, which this kernel does not report";

/// Describes the I/O backend that a device would get, or why its port would stay closed. `links`
/// are the devices of the calling thread's namespace.
pub(in crate::plane) fn predict(
    link: &Link,
    links: &[Link],
    frame_match: &FrameMatch<'_>,
) -> Result<String, String> {
    if let FrameMatch::Tunnels(_, tunnels) = frame_match
        && let Some(missing) = tunnels.missing_address()
    {
        return Err(missing.to_string());
    }
    let advice = frame_match.advice().map(|advice| format!("; {advice}")).unwrap_or_default();
    backend(link, links, frame_match).map_err(|error| format!("{error}{advice}"))
}

fn backend(
    link: &Link,
    links: &[Link],
    frame_match: &FrameMatch<'_>,
) -> Result<String, IoBackendError> {
    let sockets = if matches!(frame_match, FrameMatch::Tunnels(..)) { "udp" } else { "af_packet" };
    let mut is_reported = true;
    let has_zero_copy = || {
        let zero_copy = netdev::zero_copy(link.index)?;
        is_reported = zero_copy.is_some();
        Ok(zero_copy.unwrap_or(false))
    };
    let reason = match choose(frame_match, link, has_zero_copy)? {
        _ if !is_reported => return Ok(format!("{sockets}, {ZERO_COPY_UNKNOWN}")),
        (BackendKind::Sockets, _) if frame_match.publishes() => BackendReason::Published,
        (BackendKind::Sockets, why) => return Ok(format!("{sockets}{why}")),
        (BackendKind::Xdp, why) => why,
    };
    match frame_match.xdp_rules(&link.name).and_then(|_| usable_stack(link, links, frame_match)) {
        Ok(_) => Ok(format!("af_xdp{reason}, if the driver accepts the program")),
        Err(error) if frame_match.requires_xdp() => Err(error),
        Err(error) => Ok(format!("{sockets}{}", BackendReason::NoXdp(error.to_string()))),
    }
}
