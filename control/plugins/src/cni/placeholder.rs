//! A device on the host for each CNI attachment, which carries no traffic.
//!
//! The plugin `bandwidth` looks up the index of the container's veth peer among the host's devices,
//! and adds its qdiscs there. That peer is in heddle's private namespace, so a placeholder has the
//! same index, and the daemon [reads the qdiscs](super::chained).

use base::hash::fnv1a;
use netdev::netlink::{self, Link, Netlink};

use super::attachments::endpoint_name;
use super::request::NAME_PREFIX;

/// The package keeps network managers away from names that start with `hdl`.
const DEVICE_PREFIX: &str = "hdlp";
const ALIAS_PREFIX: &str = "heddle-cni";

/// The parameters of ADD, from which chained plugins derive the names of their devices and files.
/// They are the placeholder's alias.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) network: String,
    pub(super) container: String,
    pub(super) device: String,
}

impl Attachment {
    pub(super) fn of(placeholder: &Link) -> Option<Self> {
        let words: Vec<_> = placeholder.alias.as_ref()?.split(' ').collect();
        let [ALIAS_PREFIX, network, container, device] = words[..] else { return None };
        Some(Self {
            network: network.to_owned(),
            container: container.to_owned(),
            device: device.to_owned(),
        })
    }

    pub(super) fn endpoint(&self) -> String {
        endpoint_name(NAME_PREFIX, &self.container, &self.device)
    }

    /// Creates the placeholder, and returns its name. With the index 0, the kernel chooses one.
    pub(super) fn create_placeholder(&self, index: u32) -> Result<String, netlink::Error> {
        let Self { network, container, device } = self;
        let name = device_name(&self.endpoint());
        remove(&self.endpoint())?;
        let mut netlink = Netlink::open()?;
        netlink.add_ifb_at(index, &name)?;
        let index = netlink.index_of(&name).unwrap_or(index);
        netlink.set_alias(index, &format!("{ALIAS_PREFIX} {network} {container} {device}"))?;
        Ok(name)
    }
}

/// Removes an endpoint's placeholder, if it has one.
pub(super) fn remove(endpoint: &str) -> Result<(), netlink::Error> {
    let mut netlink = Netlink::open()?;
    let index = netlink.index_of(&device_name(endpoint));
    index.map_or(Ok(()), |index| netlink.delete(index))
}

/// The alias is set later, and without an event.
pub(super) fn is_placeholder(link: &Link) -> bool {
    link.name.starts_with(DEVICE_PREFIX)
}

fn device_name(endpoint: &str) -> String {
    format!("{DEVICE_PREFIX}{:011x}", fnv1a(endpoint.bytes()) >> 20)
}
