//! The route, link and neighbour operations that next-hop resolution needs, as a trait so that
//! tests can mock netlink.

use std::net::IpAddr;

use dataplane::device::netlink::neighbor::Resolution;
use dataplane::device::netlink::route::{NoRoute, Route};
use dataplane::device::netlink::{Error, Link, Netlink};

/// A namespace's routes and neighbours. Errors are those of [`Netlink`].
#[expect(clippy::missing_errors_doc, reason = "the trait says it once for all")]
pub trait Kernel {
    /// All devices.
    fn links(&mut self) -> Result<Vec<Link>, Error>;

    /// The device with this index.
    fn link_at(&mut self, index: u32) -> Result<Option<Link>, Error>;

    /// Which way packets between two addresses take.
    fn route(&mut self, to: IpAddr, from: Option<IpAddr>) -> Result<Result<Route, NoRoute>, Error>;

    /// Sees to it that a neighbour behind a device stays known, and says what is known.
    fn keep(&mut self, device: u32, address: IpAddr) -> Result<Resolution, Error>;

    /// Undoes that.
    fn release(&mut self, device: u32, address: IpAddr) -> Result<(), Error>;

    /// For which neighbours behind a device that was done.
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
