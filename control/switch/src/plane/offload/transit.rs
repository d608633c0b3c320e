//! The transit veth between heddle's namespace and the host's. tc cannot redirect into another
//! namespace except through a veth, so offloaded packets to and from the host take this one.

use dataplane::flows::{Hook, Programs};
use netdev::netlink::{Link, Netlink};

use super::{AttachError, DEVICE_GONE};
use crate::plane::PortResources;

/// Creates the veth or repairs it. Returns the index of its end on the host.
pub(super) fn ensure_veth(resources: &PortResources, programs: &Programs) -> Result<u32, String> {
    let result = try_ensure_veth(resources, programs);
    let warn =
        |error: &AttachError| tracing::warn!(%error, "workers forward all flows of the host");
    result.inspect_err(warn).map_err(|error| error.to_string())
}

fn try_ensure_veth(resources: &PortResources, programs: &Programs) -> Result<u32, AttachError> {
    let name = resources.offload().transit_name();
    let netns = resources.netns()?;
    let mut host = Netlink::open()?;
    let mut private = netns.within(Netlink::open)??;
    let outer_link = host.link(&name)?;
    let inner_link = private.link(&name)?;
    if outer_link.is_none() || inner_link.is_none() {
        outer_link.map(|link| host.delete(link.index)).transpose()?;
        inner_link.map(|link| private.delete(link.index)).transpose()?;
        host.add_veth(&name, &name, 1, Some(netns))?;
        // Disable IPv6, since the host needs no address on this device. The sysctl is missing in a
        // kernel without IPv6.
        let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
    }
    let set_up_end = |netlink: &mut Netlink, hook| {
        let Link { index, up, .. } = netlink.link(&name)?.ok_or(DEVICE_GONE)?;
        programs.attach_transit(netlink, index, hook)?;
        if !up {
            netlink.set_up(index)?;
        }
        Ok::<_, AttachError>(index)
    };
    let inner_index = netns.within(|| set_up_end(&mut private, Hook::TransitInner))??;
    let outer_index = set_up_end(&mut host, Hook::TransitOuter)?;
    programs.table().set_transit([inner_index, outer_index]);
    Ok(outer_index)
}
