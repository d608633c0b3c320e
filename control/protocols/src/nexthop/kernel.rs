//! The route, link and neighbour operations that next-hop resolution needs, as a trait so that
//! tests can mock netlink.

use std::net::IpAddr;

use netdev::netlink::neighbor::Resolution;
use netdev::netlink::route::{NoRoute, Route};
use netdev::netlink::{Error, Link, Netlink};

/// A namespace's routes and neighbours. Errors are those of [`Netlink`].
#[expect(clippy::missing_errors_doc, reason = "documented on the trait")]
pub trait Kernel {
    /// All devices.
    fn links(&mut self) -> Result<Vec<Link>, Error>;

    /// The device with this index.
    fn link_at(&mut self, index: u32) -> Result<Option<Link>, Error>;

    /// Looks up the route between two addresses.
    fn route(&mut self, to: IpAddr, from: Option<IpAddr>) -> Result<Result<Route, NoRoute>, Error>;

    /// Marks a neighbour entry as managed, so that the kernel keeps it resolved, and returns its
    /// state.
    fn keep(&mut self, device: u32, address: IpAddr) -> Result<Resolution, Error>;

    /// Clears a neighbour entry's managed flag (`NTF_EXT_MANAGED`).
    fn release(&mut self, device: u32, address: IpAddr) -> Result<(), Error>;

    /// The managed neighbours on a device.
    fn kept(&mut self, device: u32) -> Result<Vec<IpAddr>, Error>;
}

impl Kernel for Netlink {
    fn links(&mut self) -> Result<Vec<Link>, Error> {
        Self::links(self)
    }

    fn link_at(&mut self, index: u32) -> Result<Option<Link>, Error> {
        Self::link_at(self, index)
    }

    fn route(&mut self, to: IpAddr, from: Option<IpAddr>) -> Result<Result<Route, NoRoute>, Error> {
        Self::route(self, to, from)
    }

    fn keep(&mut self, device: u32, address: IpAddr) -> Result<Resolution, Error> {
        Ok(self.keep_neighbor(device, address)?.answer)
    }

    fn release(&mut self, device: u32, address: IpAddr) -> Result<(), Error> {
        self.release_neighbor(device, address)
    }

    fn kept(&mut self, device: u32) -> Result<Vec<IpAddr>, Error> {
        self.kept_neighbors(device)
    }
}
