//! A container's network namespace and its device there.

use ipnet::IpNet;
use netdev::netlink::{self, Link, Netlink};
use netdev::netns::{self, Netns};

use super::error::{Code, Result};
use super::ipam::Route;

/// A container's namespace path and device name.
#[derive(Debug)]
pub(super) struct Sandbox {
    pub(super) netns: String,
    pub(super) device: String,
}

impl Sandbox {
    /// Runs `work` in the namespace, if the device exists.
    pub(super) fn with_device<R: Send>(
        &self,
        work: impl FnOnce(&mut Netlink, &Link) -> Result<R, netlink::Error> + Send,
    ) -> Result<Option<R>> {
        let netns_error = |error: netns::Error| {
            Code::InvalidEnvironment.error(format!("CNI_NETNS is `{}`: {error}", self.netns))
        };
        let netns = Netns::open(&self.netns).map_err(netns_error)?;
        let result = netns.run(|| {
            let mut netlink = Netlink::open()?;
            let link = netlink.link(&self.device)?;
            link.map(|link| work(&mut netlink, &link)).transpose()
        });
        result.map_err(netns_error)?.map_err(|error| Code::Io.error(error))
    }

    pub(super) fn addresses(&self) -> Result<Option<Vec<IpNet>>> {
        let prefixes = self.with_device(|netlink, link| netlink.addresses(link.index))?;
        let net = |(address, length)| IpNet::new(address, length).ok();
        Ok(prefixes.map(|addresses| addresses.into_iter().filter_map(net).collect()))
    }

    /// Adds routes through the device, and returns its MTU.
    pub(super) fn add_routes(&self, routes: &[Route]) -> Result<Option<u32>> {
        self.with_device(|netlink, link| {
            for Route { dst, gw } in routes {
                netlink.add_route((dst.network(), dst.prefix_len()), *gw, link.index)?;
            }
            Ok(link.mtu)
        })
    }
}
