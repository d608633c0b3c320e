//! A container's network namespace and its device there.

use ipnet::IpNet;
use netdev::netlink::{self, Link, Netlink};
use netdev::netns::{self, Netns};

use super::error::{CniError, Code};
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
    ) -> Result<Option<R>, CniError> {
        let netns_error = |error: netns::Error| {
            CniError::new(
                Code::InvalidEnvironment,
                format!("CNI_NETNS is `{}`: {error}", self.netns),
            )
        };
        let netns = Netns::open(&self.netns).map_err(netns_error)?;
        let result = netns.run(|| {
            let mut netlink = Netlink::open()?;
            let link = netlink.link(&self.device)?;
            link.map(|link| work(&mut netlink, &link)).transpose()
        });
        let io_error = |error: netlink::Error| CniError::new(Code::Io, error.to_string());
        result.map_err(netns_error)?.map_err(io_error)
    }

    pub(super) fn addresses(&self) -> Result<Option<Vec<IpNet>>, CniError> {
        let prefixes = self.with_device(|netlink, link| netlink.addresses(link.index))?;
        let net = |(address, length)| IpNet::new(address, length).ok();
        Ok(prefixes.map(|addresses| addresses.into_iter().filter_map(net).collect()))
    }

    /// Adds routes through the device, and returns its MTU.
    pub(super) fn add_routes(&self, routes: &[Route]) -> Result<Option<u32>, CniError> {
        self.with_device(|netlink, link| {
            for Route { dst, gw } in routes {
                netlink.add_route((dst.network(), dst.prefix_len()), *gw, link.index)?;
            }
            Ok(link.mtu)
        })
    }
}
