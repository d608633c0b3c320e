//! What a runtime may ask for.

use dataplane::device::netlink::{self, Link, Netlink};
use dataplane::device::netns::{self, Netns};
use ipnet::IpNet;
use serde_json::{Value, json};

use super::attachments::{self, Attachments, Endpoint};
use super::call::{Bandwidth, Call, OWN, VALID, endpoint, variable};
use super::ipam::{self, Given};
use super::refusal::Refusal;
use super::result::Made;
use crate::objects::protections;

/// Puts a container on a network.
pub(super) fn add(call: &Call) -> Result<Value, Refusal> {
    call.refuse_unknown()?;
    let place = Place::read()?;
    if place.addresses()?.is_some() {
        let why = format!("CNI_IFNAME is `{}`, which the container has already", place.device);
        return Err(Refusal::new(Refusal::ENVIRONMENT, why));
    }
    let heddle = Attachments::at(&call.api)?;
    let given = ipam::add(call)?;
    attach(call, &heddle, &place, &given).inspect_err(|_| _ = ipam::ask(call, "DEL"))
}

/// Takes it off again, whatever is left of it.
pub(super) fn delete(call: &Call) -> Result<(), Refusal> {
    Attachments::at(&call.api)?.detach(&endpoint()?)?;
    ipam::ask(call, "DEL").map(drop)
}

/// Refuses a container that does not have what [`add`] gave it.
pub(super) fn check(call: &Call) -> Result<(), Refusal> {
    let place = Place::read()?;
    let result = call.config.prev_result.clone().map(Value::Object);
    let result = result.ok_or_else(|| Refusal::new(Refusal::CONFIG, "there is no prevResult"))?;
    Attachments::at(&call.api)?.check(&endpoint()?)?;
    let device = &place.device;
    let gone = || Refusal::new(Refusal::HEDDLE, format!("the container has no device `{device}`"));
    let addresses = place.addresses()?.ok_or_else(gone)?;
    if let Some(lost) = place.expected(&result).find(|address| !addresses.contains(address)) {
        return Err(Refusal::new(Refusal::HEDDLE, format!("`{device}` has lost {lost}")));
    }
    // Other plug-ins may have had them lead elsewhere.
    let routes = place.at(|netlink, _| netlink.destinations())?.unwrap_or_default();
    let is_there = |dst: &IpNet| routes.contains(&(dst.network(), dst.prefix_len()));
    if let Some(lost) = destinations(&result).find(|dst| !is_there(dst)) {
        let why = format!("the container has lost its route to {lost}");
        return Err(Refusal::new(Refusal::HEDDLE, why));
    }
    ipam::ask(call, "CHECK").map(drop)
}

/// Removes the endpoints of containers that a runtime no longer knows, as many as it can.
pub(super) fn collect(call: &Call) -> Result<(), Refusal> {
    let heddle = Attachments::at(&call.api)?;
    let mut lost = heddle.names(&call.config.name)?;
    lost.retain(|name| name.starts_with(&format!("{OWN}-")));
    match call.known()? {
        Some(known) => lost.retain(|name| !known.contains(name)),
        // `cnitool gc` says nothing of them, after it has removed all that it knows.
        None if lost.is_empty() => {}
        None => {
            let why = format!("{VALID} is not there, and {} has containers", call.config.name);
            return Err(Refusal::new(Refusal::CONFIG, why));
        }
    }
    let lost = lost.into_iter();
    let done = lost.map(|name| heddle.detach(&name)).chain([ipam::ask(call, "GC").map(drop)]);
    let refusals: Vec<_> = done.filter_map(Result::err).collect();
    if refusals.is_empty() {
        return Ok(());
    }
    let all: Vec<_> = refusals.iter().map(Refusal::message).collect();
    Err(Refusal::new(Refusal::HEDDLE, all.join("; ")))
}

/// Refuses when no container could be put on a network now.
pub(super) fn status(call: &Call) -> Result<(), Refusal> {
    Attachments::at(&call.api).map_err(|refusal| refusal.with(Refusal::NOT_AVAILABLE))?;
    ipam::ask(call, "STATUS").map(drop)
}

/// Where a container's device is.
#[derive(Debug)]
struct Place {
    netns: String,
    device: String,
}

impl Place {
    fn read() -> Result<Self, Refusal> {
        Ok(Self { netns: variable("CNI_NETNS")?, device: variable("CNI_IFNAME")? })
    }

    /// Does something with a device of this name, if the container has one.
    fn at<R: Send>(
        &self,
        work: impl FnOnce(&mut Netlink, &Link) -> Result<R, netlink::Error> + Send,
    ) -> Result<Option<R>, Refusal> {
        let absent = |error: netns::Error| {
            Refusal::new(Refusal::ENVIRONMENT, format!("CNI_NETNS is `{}`: {error}", self.netns))
        };
        let netns = Netns::open(&self.netns).map_err(absent)?;
        let done = netns.run(|| {
            let mut netlink = Netlink::open()?;
            let link = netlink.link(&self.device)?;
            link.map(|link| work(&mut netlink, &link)).transpose()
        });
        let failed = |error: netlink::Error| Refusal::new(Refusal::IO, error.to_string());
        done.map_err(absent)?.map_err(failed)
    }

    fn addresses(&self) -> Result<Option<Vec<IpNet>>, Refusal> {
        let found = self.at(|netlink, link| netlink.addresses(link.index))?;
        let net = |(address, length)| IpNet::new(address, length).ok();
        Ok(found.map(|addresses| addresses.into_iter().filter_map(net).collect()))
    }

    /// The addresses that a result has for the device.
    fn expected<'r>(&'r self, result: &'r Value) -> impl Iterator<Item = IpNet> + 'r {
        let is_here = |ip: &&Value| {
            let index = ip["interface"].as_u64().and_then(|index| usize::try_from(index).ok());
            let interface = index.map(|index| &result["interfaces"][index]);
            interface
                .is_some_and(|one| one["name"] == *self.device && one["sandbox"] == *self.netns)
        };
        let ips = result["ips"].as_array().into_iter().flatten().filter(is_here);
        ips.filter_map(|ip| ip["address"].as_str()?.parse().ok())
    }
}

fn attach(
    call: &Call,
    heddle: &Attachments,
    place: &Place,
    given: &Given,
) -> Result<Value, Refusal> {
    let network = heddle.network(&network(call, given), &protections(call.network()))?;
    let wishes = &call.config.runtime_config;
    let mappings = wishes.port_mappings.iter().flatten();
    let ports = mappings.map(|port| {
        let (host, container) = (port.host_port, port.container_port);
        attachments::published(host, container, &port.protocol, &port.host_ip)
    });
    let ports = ports.collect::<Result<Vec<_>, _>>()?;
    let addresses: Vec<String> = match call.ipam() {
        Some(_) => given.ips.iter().map(|ip| ip.address.to_string()).collect(),
        None => wishes.ips.clone().unwrap_or_default(),
    };
    let wanted = Endpoint {
        name: endpoint()?,
        network: &call.config.name,
        netns: &place.netns,
        device: &place.device,
        address: addresses,
        mac: wishes.mac.as_deref(),
        aliases: wishes.aliases.iter().flatten().map(String::as_str).collect(),
        limits: wishes.bandwidth.as_ref().and_then(Bandwidth::limits),
    };
    let endpoint = heddle.attach(&wanted, &ports)?;
    let made = Made::new(&endpoint, &network, given);
    // heddle sets default routes and no others.
    let others = made.routes.iter().filter(|route| route.dst.prefix_len() > 0);
    let routed = place.at(|netlink, link| {
        let mut others = others.map(|route| ((route.dst.addr(), route.dst.prefix_len()), route.gw));
        others
            .try_for_each(|(destination, via)| netlink.add_route(destination, via, link.index))?;
        Ok(link.mtu)
    });
    let mtu = routed.inspect_err(|_| _ = heddle.detach(&wanted.name))?;
    Ok(made.result(call, json!({ "name": place.device, "sandbox": place.netns, "mtu": mtu })))
}

/// Where the routes lead that a result has.
fn destinations(result: &Value) -> impl Iterator<Item = IpNet> + '_ {
    let routes = result["routes"].as_array().into_iter().flatten();
    routes.filter_map(|route| route["dst"].as_str()?.parse().ok())
}

/// What a network is to be if it is not there: with the subnets and gateways of the addresses that were given, unless it says which.
pub(super) fn network(call: &Call, given: &Given) -> Value {
    let mut network = call.network();
    attachments::set_subnets(&mut network, &given.ips);
    network.into()
}
