//! Route dumps that the kernel filters, so that other programs' large tables are neither sent nor
//! decoded.

use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;

use super::{Context, Error, Netlink};
use crate::sockopt;

/// The tables of the default policy rules (`enum rt_class_t`, `linux/rtnetlink.h`).
pub(super) const DEFAULT_TABLE: u32 = 253;
pub(super) const MAIN_TABLE: u32 = 254;
pub(super) const LOCAL_TABLE: u32 = 255;

const CONTEXT: Context<'_> = Context { operation: "list the routes of", device: "this host" };

/// The conditions of a dump (`struct fib_dump_filter`). The default has none.
#[derive(Clone, Copy, Default)]
pub(super) struct RouteFilter {
    pub table: Option<u32>,
    pub device: Option<u32>,
    pub protocol: RouteProtocol,
}

impl RouteFilter {
    pub(super) fn table(table: u32) -> Self {
        Self { table: Some(table), ..Self::default() }
    }
}

impl Netlink {
    /// The IPv4 and IPv6 routes that pass `filter`.
    pub(super) fn dump_routes(&mut self, filter: RouteFilter) -> Result<Vec<RouteMessage>, Error> {
        let mut routes = self.dump_routes_of(AddressFamily::Inet, filter)?;
        routes.append(&mut self.dump_routes_of(AddressFamily::Inet6, filter)?);
        Ok(routes)
    }

    pub(super) fn dump_routes_of(
        &mut self,
        family: AddressFamily,
        filter: RouteFilter,
    ) -> Result<Vec<RouteMessage>, Error> {
        let mut request = RouteMessage::default();
        request.header.address_family = family;
        request.header.protocol = filter.protocol;
        request.attributes.extend(filter.table.map(RouteAttribute::Table));
        request.attributes.extend(filter.device.map(RouteAttribute::Oif));
        self.set_strict_check(true)?;
        let result = self.dump(CONTEXT, &RouteNetlinkMessage::GetRoute(request));
        self.set_strict_check(false)?;
        let messages = match result {
            // A table exists only from its first route on.
            Err(error) if error.has_errno(Errno::NOENT) => Vec::new(),
            result => result?,
        };
        let routes = messages.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewRoute(route) => Some(route),
            _ => None,
        });
        // A kernel without the family answers with all others.
        Ok(routes.filter(|route| route.header.address_family == family).collect())
    }

    pub(super) fn set_strict_check(&self, is_on: bool) -> Result<(), Error> {
        sockopt::set_strict_check(&self.socket, is_on).map_err(|errno| CONTEXT.socket_error(errno))
    }
}
