//! Keeps the VIPs that this host can serve in kernel routing tables, for a routing daemon.
//!
//! The routes lead through a TAP that carries no packets. The kernel deletes it with its last
//! descriptor, so the routes end with the process, however that ends. In a hot restart the new
//! process opens another queue of it while the old one still runs.
//!
//! The kernel sends no message for IPv4 routes that go with their device, and FRR 8.4 then keeps
//! them. So they are deleted before the device wherever that is possible.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use base::hash::fnv1a;
use dataplane::port::tap::device as tap;
use model::objects::Service;
use netdev::netlink::{Events, Netlink};

use super::cards::open_cards;
use crate::Readiness;
use crate::drift::Expected;
use crate::part::View;

/// How often the kernel's tables are read without an event, such as after `ip route replace`.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// A table, and a VIP.
type Route = (u8, IpAddr);
type Error = Box<dyn std::error::Error>;

#[derive(Debug, Default)]
pub(crate) struct VipRoutes {
    queue: Option<OwnedFd>,
    index: Option<u32>,
    routes: BTreeSet<Route>,
    next_read: Option<Instant>,
    pub(super) error: Option<String>,
    /// Whether the process is about to exit.
    pub(crate) is_withdrawn: bool,
}

impl VipRoutes {
    pub(crate) fn has_route(&self, table: u8, vip: IpAddr) -> bool {
        self.routes.contains(&(table, vip))
    }

    /// Adds and deletes routes until they are the [desired](Self::desired) ones.
    pub(crate) fn apply(&mut self, desired: Option<BTreeSet<Route>>, instance: &str, now: Instant) {
        let error =
            self.update(&device_name(instance), desired, now).err().map(|it| it.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.error) {
            tracing::warn!(error, "cannot set the routes of virtual IP addresses");
        }
        self.error = error;
    }

    /// A route begins once all backends of its VIP have a result, and lasts while any serves. `None`
    /// if no service has a table.
    pub(crate) fn desired(
        &self,
        readiness: impl Fn(&Service) -> Readiness,
        View { model, plane, ports, .. }: View<'_>,
    ) -> Option<BTreeSet<Route>> {
        if self.is_withdrawn {
            return None;
        }
        let networks = model.networks.values().filter(|network| network.spec.overlay.is_none());
        let mut states = None::<BTreeMap<Route, (bool, bool)>>;
        for network in networks {
            for service in model.services_of(network.id) {
                let Some(table) = service.spec.route_table else { continue };
                let states = states.get_or_insert_default();
                let readiness = readiness(service);
                let has_link = !open_cards(network, &plane.tables(), ports).is_empty();
                let is_in_service = has_link && !model.is_drained();
                for vip in model.held_vips(service).filter(|_| is_in_service) {
                    let (has_results, serves) = states.entry((table, vip)).or_insert((true, false));
                    *has_results &= readiness.has_results;
                    *serves |=
                        readiness.serving > 0 && model.serves_ip_version(service, vip.is_ipv4());
                }
            }
        }
        let is_desired = |(route @ (table, vip), (has_results, serves)): (Route, _)| {
            (serves && (has_results || self.has_route(table, vip))).then_some(route)
        };
        Some(states?.into_iter().filter_map(is_desired).collect())
    }

    /// Keeps the device and the routes of the old process in a hot restart.
    pub(super) fn inherit(instance: &str) -> Self {
        let name = device_name(instance);
        let open = || {
            let mut netlink = Netlink::open().ok()?;
            let index = netlink.index_of(&name)?;
            let queue = tap::open_as_hypervisor(&name, true).ok();
            let routes = read_routes(&mut netlink, index, None).unwrap_or_default();
            Some(Self { queue, routes, ..Self::default() })
        };
        open().unwrap_or_default()
    }

    /// Makes the next update read the routes if their device has had an event.
    pub(super) fn note_events(&mut self, events: &Events) {
        if self.index.is_some_and(|index| events.concern(index)) {
            self.next_read = None;
        }
    }

    fn update(
        &mut self,
        name: &str,
        desired: Option<BTreeSet<Route>>,
        now: Instant,
    ) -> Result<(), Error> {
        if let Some(desired) = desired {
            return self.set(name, &desired, now);
        }
        let result =
            if self.routes.is_empty() { Ok(()) } else { self.set(name, &BTreeSet::new(), now) };
        *self = Self { is_withdrawn: self.is_withdrawn, ..Self::default() };
        result
    }

    fn set(&mut self, name: &str, desired: &BTreeSet<Route>, now: Instant) -> Result<(), Error> {
        let is_read_due = self.next_read.is_none_or(|due| due <= now);
        if !is_read_due && *desired == self.routes && self.error.is_none() {
            return Ok(());
        }
        if self.queue.as_ref().is_none_or(|queue| tap::is_deleted(queue.as_fd())) {
            (self.queue, self.next_read) = (None, None);
            self.routes.clear();
            self.queue = Some(tap::open_as_hypervisor(name, true)?);
        }
        let mut netlink = Netlink::open()?;
        let current_name = self.queue.as_ref().and_then(|queue| tap::name(queue.as_fd()));
        let link = netlink.link(current_name.as_deref().unwrap_or(name))?;
        let link = link.ok_or_else(|| format!("{name} was moved to another namespace"))?;
        self.index = Some(link.index);
        let expected = Expected { name: name.to_owned(), ..Expected::default() };
        if let Some(failure) = expected.restore(&mut netlink, &link)?.failure {
            return Err(format!("{name} {failure}").into());
        }
        if is_read_due {
            let tables = BTreeSet::from_iter(desired.union(&self.routes).map(|(table, _)| *table));
            let mut routes = BTreeSet::new();
            for table in tables {
                routes.append(&mut read_routes(&mut netlink, link.index, Some(table))?);
            }
            self.routes = routes;
            self.next_read = Some(now + READ_INTERVAL);
        }
        for route @ (table, vip) in
            Vec::from_iter(desired.symmetric_difference(&self.routes).copied())
        {
            let entry = (table, (vip, if vip.is_ipv4() { 32 } else { 128 }));
            if desired.contains(&route) {
                netlink.set_device_route(link.index, entry)?;
                self.routes.insert(route);
                tracing::info!(table, %vip, "the virtual IP address has its route");
            } else {
                netlink.remove_device_route(link.index, entry)?;
                self.routes.remove(&route);
                tracing::warn!(table, %vip, "the route of the virtual IP address is withdrawn");
            }
        }
        Ok(())
    }
}

fn read_routes(
    netlink: &mut Netlink,
    index: u32,
    table: Option<u8>,
) -> Result<BTreeSet<Route>, Error> {
    let routes = netlink.static_device_routes(index, table)?;
    Ok(routes.into_iter().map(|(table, (vip, _))| (table, vip)).collect())
}

/// Each instance on a host has its own device. The package keeps network managers off this prefix.
fn device_name(instance: &str) -> String {
    format!("heddle-r{:07x}", fnv1a(instance.bytes()) >> 36)
}
