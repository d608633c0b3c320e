//! Predicts which I/O backend [`open`](super::open) would choose. It neither attaches a program nor
//! binds a socket, which can reset the link.

use netdev::netlink::Link;

use super::xdp_backend::usable_stack;
use super::{BackendKind, BackendReason, IoBackendError, choose};
use crate::plane::frame_match::FrameMatch;
use crate::plane::offloads::zero_copy_without_merging;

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
    let advice =
        frame_match.fallback_advice().map(|advice| format!("; {advice}")).unwrap_or_default();
    describe_backend(link, links, frame_match).map_err(|error| format!("{error}{advice}"))
}

/// Whether a device would get sockets. A card counts as having zero-copy if the kernel does not tell.
pub(in crate::plane) fn uses_sockets(link: &Link, frame_match: &FrameMatch<'_>) -> bool {
    let has_zero_copy = || Ok(zero_copy_without_merging(link)?.unwrap_or(true));
    matches!(choose(frame_match, link, has_zero_copy), Ok((BackendKind::Sockets, _)))
}

fn describe_backend(
    link: &Link,
    links: &[Link],
    frame_match: &FrameMatch<'_>,
) -> Result<String, IoBackendError> {
    let socket_kind =
        if matches!(frame_match, FrameMatch::Tunnels(..)) { "udp" } else { "af_packet" };
    let mut is_reported = true;
    let has_zero_copy = || {
        let zero_copy = zero_copy_without_merging(link)?;
        is_reported = zero_copy.is_some();
        Ok(zero_copy.unwrap_or(false))
    };
    let reason = match choose(frame_match, link, has_zero_copy)? {
        _ if !is_reported => return Ok(format!("{socket_kind}, {ZERO_COPY_UNKNOWN}")),
        (BackendKind::Sockets, _) if frame_match.has_dsr_ports() => BackendReason::Published,
        (BackendKind::Sockets, why) => return Ok(format!("{socket_kind}{why}")),
        (BackendKind::Xdp, why) => why,
    };
    match frame_match.xdp_rules(&link.name).and_then(|_| usable_stack(link, links, frame_match)) {
        Ok(_) => Ok(format!("af_xdp{reason}, if the driver accepts the program")),
        Err(error) if frame_match.requires_xdp() => Err(error),
        Err(error) => Ok(format!("{socket_kind}{}", BackendReason::NoXdp(error.to_string()))),
    }
}
