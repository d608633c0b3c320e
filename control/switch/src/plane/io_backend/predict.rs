//! The decision of [`open`](super::open), as far as it is known without attaching a program or
//! binding a socket, either of which can reset the link.

use dataplane::device::netlink::{Link, Netlink, netdev};

use super::xdp_backend::{check_offloads, receiving_links};
use super::{BackendKind, BackendReason, IoBackendError, choose};
use crate::plane::frame_match::FrameMatch;

const NOT_REPORTED: &str =
    "or af_xdp if the driver has zero-copy, which this kernel does not report";

/// The I/O backend that a device in the calling thread's namespace would get, or why its port would
/// wait; and the device's MTU.
pub(in crate::plane) fn predict(
    device: &str,
    claim: &FrameMatch<'_>,
    has_veths: bool,
) -> (Result<String, String>, Option<u32>) {
    let links = match Netlink::open().and_then(|mut netlink| netlink.links()) {
        Ok(links) => links,
        Err(error) => return (Err(error.to_string()), None),
    };
    let Some(link) = links.iter().find(|link| link.name == device) else {
        return (Err("the device does not exist".to_owned()), None);
    };
    if let FrameMatch::Tunnels(_, tunnels) = claim
        && let Some(missing) = tunnels.missing()
    {
        return (Err(missing.to_string()), Some(link.mtu));
    }
    let advice = claim.advice().map(|advice| format!("; {advice}")).unwrap_or_default();
    (
        backend(link, &links, claim, has_veths).map_err(|error| format!("{error}{advice}")),
        Some(link.mtu),
    )
}

fn backend(
    link: &Link,
    links: &[Link],
    claim: &FrameMatch<'_>,
    has_veths: bool,
) -> Result<String, IoBackendError> {
    let sockets = if matches!(claim, FrameMatch::Tunnels(..)) { "udp" } else { "af_packet" };
    let mut is_reported = true;
    let has_zero_copy = || {
        let reported = netdev::zero_copy(link.index)?;
        is_reported = reported.is_some();
        Ok(reported.unwrap_or(false))
    };
    let why = match choose(claim, link, has_veths, has_zero_copy)? {
        _ if !is_reported => {
            return Ok(format!("{sockets}, {NOT_REPORTED}"));
        }
        (BackendKind::Sockets, _) if claim.publishes() => BackendReason::Published,
        (BackendKind::Sockets, why) => return Ok(format!("{sockets}{why}")),
        (BackendKind::Xdp, why) => why,
    };
    let check = || {
        claim.rules(&link.name)?;
        receiving_links(link, links, claim)?.0.iter().try_for_each(check_offloads)
    };
    match check() {
        Ok(()) => Ok(format!("af_xdp{why}, if the driver accepts the program")),
        Err(error) if claim.requires_xdp() => Err(error),
        Err(error) => Ok(format!("{sockets}{}", BackendReason::NoXdp(error.to_string()))),
    }
}
