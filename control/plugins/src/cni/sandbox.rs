//! A container's network namespace and its device there.

use std::cell::RefCell;

use ipnet::IpNet;
use netdev::netlink::container_route::RouteOptions;
use netdev::netlink::{self, Link, Netlink};
use netdev::netns::Netns;

use super::error::{Code, Result};
use super::ipam::Route;

#[derive(Debug)]
pub(super) struct Sandbox {
    pub(super) netns: String,
    pub(super) device: String,
    /// A netlink socket in the container's namespace, opened on first use.
    netlink: RefCell<Option<Netlink>>,
}

impl Sandbox {
    pub(super) fn new(netns: String, device: String) -> Self {
        Self { netns, device, netlink: RefCell::default() }
    }

    /// Runs `work` on the container's device, with a netlink socket in its namespace. Returns
    /// `None` if the device does not exist.
    pub(super) fn with_device<R>(
        &self,
        work: impl FnOnce(&mut Netlink, &Link) -> Result<R, netlink::Error>,
    ) -> Result<Option<R>> {
        let io_error = |error: netlink::Error| Code::Io.error(error);
        let netns_error = |error| {
            Code::InvalidEnvironment.error(format!("CNI_NETNS is `{}`: {error}", self.netns))
        };
        let mut socket = self.netlink.borrow_mut();
        let netlink = match &mut *socket {
            Some(netlink) => netlink,
            none => {
                let result = Netns::open(&self.netns).and_then(|netns| netns.run(Netlink::open));
                none.insert(result.map_err(netns_error)?.map_err(io_error)?)
            }
        };
        let link = netlink.link(&self.device).map_err(io_error)?;
        link.map(|link| work(netlink, &link)).transpose().map_err(io_error)
    }

    /// Whether a namespace is gone, or has no device of an endpoint. The alias of that device ends
    /// with the endpoint's name.
    pub(super) fn lacks_endpoint(netns: &str, endpoint: &str) -> bool {
        match Netns::open(netns).and_then(|netns| netns.run(|| Netlink::open()?.links())) {
            Ok(Ok(links)) => !links
                .iter()
                .filter_map(|link| link.alias.as_ref())
                .any(|alias| alias.ends_with(endpoint)),
            Ok(Err(_)) => false,
            Err(error) => error.is_gone(),
        }
    }

    pub(super) fn addresses(&self) -> Result<Option<Vec<IpNet>>> {
        let prefixes = self.with_device(|netlink, link| netlink.addresses(link.index))?;
        let to_prefix = |(address, length)| IpNet::new(address, length).ok();
        Ok(prefixes.map(|addresses| addresses.into_iter().filter_map(to_prefix).collect()))
    }

    /// Adds routes through the device, and returns its MTU.
    pub(super) fn add_routes(&self, routes: &[Route]) -> Result<Option<u32>> {
        self.with_device(|netlink, link| {
            for route in routes {
                let options = RouteOptions {
                    via: route.gw,
                    metric: route.priority,
                    table: route.table,
                    scope: route.scope,
                    mtu: route.mtu,
                    advmss: route.advmss,
                };
                netlink.add_container_route(
                    (route.dst.network(), route.dst.prefix_len()),
                    link.index,
                    options,
                )?;
            }
            Ok(link.mtu)
        })
    }
}
