//! The checks of ports that `heddle status` and `heddle doctor` share: ports that wait, lack a link
//! or drop nearly everything, tunnels that fail, and offload that could not start.

use config::ParentKind;
use config::PortDevice::Existing;
use doctor::{Check, SpoofingEndpoint};
use model::Origin;
use model::objects::Endpoint;
use pipelines::drops::hints::remedy;
use pipelines::drops::{
    MTU_EXCEEDED, SPOOFED_ARP, SPOOFED_IP, SPOOFED_MAC, SPOOFED_ND, UNLISTED_DESTINATION,
    UNLISTED_SOURCE,
};
use switch::Switch;
use switch::dropping::Finding;
use switch::plane::{Device, Port, PortOwner, Unoffloaded};

use crate::show;

pub(crate) fn all(switch: &Switch) -> impl Iterator<Item = Check> {
    endpoints(switch).chain(drops(switch)).chain(offload(switch)).chain(site_tunnels(switch))
}

/// The tunnels to other sites whose keepalives get no reply.
pub(crate) fn site_tunnels(switch: &Switch) -> impl Iterator<Item = Check> {
    switch.inventory.objects().peers.values().filter_map(|peer| {
        let fault = switch.peer_paths().liveness(peer.id).site_fault()?;
        let fix = "check that heddle runs there, and allow ESP (UDP port 4500) in both directions";
        Some(Check::new("tunnel", &peer.spec.name).fail(fault.to_string(), fix))
    })
}

/// The endpoints whose devices do not work. Those in the host's namespace that heddle has not
/// created are left to [`doctor::check_devices`].
pub(crate) fn endpoints(switch: &Switch) -> impl Iterator<Item = Check> {
    let model = switch.inventory.objects();
    switch.ports.iter().filter_map(move |(_, port)| {
        let PortOwner::Endpoint(endpoint) = port.owner() else { return None };
        let is_host_device = matches!(endpoint.spec.device, Existing { netns: None, .. })
            && model.guest(port.name()).is_none();
        let label = port.label(model);
        // heddle's port in a Linux bridge has the bridge's name, and counts as a parent.
        if is_host_device || label != port.name() {
            return None;
        }
        let check = Check::new("endpoint", label);
        if let Some(parent) = parent_with_mac(switch, endpoint) {
            return Some(check.fail(
                format!("it has the MAC address of {parent}, whose frames stay with the host"),
                "remove its `mac`; for the host, keep the address on the card with `host_member`",
            ));
        }
        check_endpoint(check, endpoint, port)
    })
}

/// The name of an endpoint's parent, if both have the same MAC address.
fn parent_with_mac<'s>(switch: &'s Switch, endpoint: &Endpoint) -> Option<&'s str> {
    let model = switch.inventory.objects();
    let parent = model.networks.get(&endpoint.spec.network)?.spec.parent.as_ref()?;
    let uplink = model.uplinks.get(&parent.device)?;
    let Device::Socket { link, .. } = &switch.ports.port(uplink.id)?.device else { return None };
    (link.mac == endpoint.mac && parent.kind == ParentKind::Macvlan).then_some(&uplink.device)
}

/// The ports whose senders have a larger MTU than their receivers. In an overlay and towards the
/// host's routes, path MTU discovery is the normal case.
pub(crate) fn oversized(switch: &Switch) -> impl Iterator<Item = Check> {
    let model = switch.inventory.objects();
    switch.lans.recent_drops(MTU_EXCEEDED).filter_map(move |(id, frames)| {
        let port = switch.ports.port(id)?;
        let limit = match port.owner() {
            PortOwner::Endpoint(endpoint) => {
                let network = &model.networks.get(&endpoint.spec.network)?.spec;
                let is_reported =
                    network.overlay.is_none() && !show::is_internal(&port.label(model));
                is_reported.then(|| format!("; the MTU of its network is {}", network.mtu))?
            }
            PortOwner::Uplink(_) => String::new(),
            _ => return None,
        };
        Some(Check::new("mtu", port.label(model)).warn(
            format!("{frames} packets were too large for their receiver's port{limit}"),
            "raise the network's `mtu` and that of its cards, or lower the sender's",
        ))
    })
}

/// The peers of routed links that use addresses which this host's `subnets` lack.
pub(crate) fn unlisted(switch: &Switch) -> impl Iterator<Item = Check> {
    let model = switch.inventory.objects();
    let causes = [
        (UNLISTED_SOURCE, "came from addresses outside its `subnets`"),
        (UNLISTED_DESTINATION, "were for addresses that this host does not offer on the link"),
    ];
    causes.into_iter().flat_map(move |(reason, cause)| {
        switch.lans.recent_drops(reason).filter_map(move |(id, packets)| {
            let peer = model.peers.values().find(|peer| peer.id == id)?;
            let advice = remedy(reason).trim_end_matches('.');
            let fix = format!("{advice}; `heddle capture {}` shows the addresses", peer.spec.name);
            let check = Check::new("peer", &peer.spec.name);
            Some(check.warn(format!("{packets} of its packets {cause}"), fix))
        })
    })
}

/// The ports and tunnels that drop nearly all that they receive.
fn drops(switch: &Switch) -> impl Iterator<Item = Check> {
    switch.lans.dropping_ports().filter_map(move |finding| check_drops(switch, finding))
}

/// A warning for each part of flow offload that could not start.
fn offload(switch: &Switch) -> impl Iterator<Item = Check> {
    let failures = switch.plane.offload_failures(&switch.ports).into_iter();
    failures.map(move |(flows, error)| {
        let subject = match flows {
            Unoffloaded::Host => "of the host's flows".to_owned(),
            Unoffloaded::Peers => "of tunnels".to_owned(),
            Unoffloaded::NewConnections => "of new connections".to_owned(),
            Unoffloaded::Port(port) => port.label(switch.inventory.objects()),
            _ => "of all flows".to_owned(),
        };
        Check::new("offload", subject).warn(
            format!("could not start, so workers forward these packets, more slowly: {error}"),
            "remove that cause and restart heddle, or set `offload = \"off\"` in [host]",
        )
    })
}

fn check_endpoint(check: Check, endpoint: &Endpoint, port: &Port) -> Option<Check> {
    let removal = match endpoint.origin {
        Origin::File => "remove the port from the configuration file",
        Origin::Api | Origin::Cluster => "run `heddle endpoint rm`",
    };
    if let Some(problem) = port.vhost_user_status().and_then(|status| status.problem) {
        let fix = "correct that in the guest or its hypervisor, and restart it";
        return Some(check.fail(format!("its vhost-user port is stopped: {problem}"), fix));
    }
    if port.is_unread() {
        let fix = "check whether the guest is paused or hangs, or its network card is down";
        return Some(check.warn("its guest reads no frames, so its TAP drops them", fix));
    }
    let is_in_other_netns = matches!(endpoint.spec.device, Existing { netns: Some(_), .. });
    match &port.device {
        Device::Waiting { reason, netns: None, .. } => {
            Some(check.warn(reason, format!("start its container, or {removal}")))
        }
        Device::Waiting { reason, .. } => {
            Some(check.fail(reason, format!("correct its device or its settings, or {removal}")))
        }
        Device::Socket { link, .. } if is_in_other_netns && !link.up => {
            Some(check.fail(format!("`{}` is down", link.name), "set it up in its namespace"))
        }
        Device::Socket { link, .. } if is_in_other_netns && !link.carrier => Some(
            check.fail(format!("`{}` has no carrier", link.name), "check the link's other end"),
        ),
        _ => Some(
            check.fail(port.mtu_mismatch.as_ref()?, "raise its MTU, or lower the network's `mtu`"),
        ),
    }
}

/// It is a failure only for an endpoint of the configuration file. Elsewhere a container or another
/// machine can cause it on a healthy host.
fn check_drops(switch: &Switch, Finding { port, frames, cause, .. }: Finding) -> Option<Check> {
    let model = switch.inventory.objects();
    let device = switch.ports.port(port);
    let subject = match device {
        Some(device) => Some(device.label(model)).filter(|label| !show::is_internal(label))?,
        None => {
            let peer = model.peers.values().find(|peer| peer.id == port)?;
            format!("tunnel from {}", peer.spec.name)
        }
    };
    let detail = format!(
        "drops nearly all that it receives ({frames} frames), mostly as `{}`: {}",
        cause.symbol,
        cause.sentence.trim_end_matches('.')
    );
    let is_spoofed = matches!(cause.reason, SPOOFED_MAC | SPOOFED_IP | SPOOFED_ARP | SPOOFED_ND);
    let spoofing =
        switch.spoofing.findings().find(|found| is_spoofed && found.endpoint().id == port);
    let fix = match spoofing {
        Some(found) => SpoofingEndpoint::from(found).fix(),
        None => remedy(cause.reason).trim_end_matches('.').to_owned(),
    };
    let is_from_file = device.is_some_and(|device| {
        matches!(device.owner(), PortOwner::Endpoint(endpoint) if endpoint.origin == Origin::File)
    });
    let check = Check::new("drops", subject);
    Some(if is_from_file { check.fail(detail, fix) } else { check.warn(detail, fix) })
}
