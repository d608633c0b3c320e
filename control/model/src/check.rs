//! `heddle check`: validates a configuration file and prints a summary of what it would create.

mod flaws;
mod host;
mod lans;
mod links;
mod routed_links;
mod warnings;

use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use base::state_files::GUEST_MACS;
use config::service::{Listener, Mode};
use config::{
    Configuration, Firewall, HostConfig, Io, Kind, Lan, NetworkConfig, OUTSIDE, Outside, Parent,
    ParentKind, Report, Sa, Transport, Trunk, UnknownNeighbor, Workers,
};
use dataplane::ids::{Mtu, SegmentId};
use dataplane::wire::vlan::Vid;
use ipnet::IpNet;
use pipelines::tables::trunk::Tagging;

use crate::objects::{Endpoint, Model};
use crate::{Desired, Inventory, Link, PlanError, Uplink};
pub use flaws::{InvalidObject, PolicyOwner, invalid_objects};
pub use lans::file_warnings;
pub use links::link_warnings;
pub use warnings::{
    Warning, bridge_acl_warnings, policy_warnings, unmatched_subjects, unresolved_references,
};

/// The result of planning a configuration on an empty host. `Display` prints the summary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedFile {
    /// The file's name as it was given.
    pub file: String,
    /// The parsed configuration, with defaults.
    pub config: Configuration,
    /// The networks and endpoints with the addresses that they would get.
    pub model: Model,
}

/// Plans a file that has been read from `path` for an empty host. The underlay's device is assumed
/// to have an MTU of 1500.
///
/// # Errors
///
/// All planning errors, such as an exhausted subnet.
pub fn check_file(file: &Configuration, path: &Path) -> Result<CheckedFile, Report> {
    let file_name = path.display().to_string();
    let (mut desired, mut skipped) = Desired::of(file, &[]);
    desired.add_host_links(&file.outside, &mut skipped);
    // A running guest may have another address than a new one would get.
    desired.keep_guest_macs(GUEST_MACS.load(&file.host.state).ok().flatten().unwrap_or_default());
    let link = Link { mtu: Some(Mtu::ETHERNET), ..Link::unseen() };
    let plan = Inventory::default().plan_all_with_link(&desired, &link, Duration::ZERO);
    let plan = plan.map_err(|errors| {
        let lines: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let (expected, advice) = match errors.first() {
            Some(PlanError::GatewayMac { .. } | PlanError::TakenMac { .. }) => {
                ("a MAC address that is unique in its network", "change or remove the port's `mac`")
            }
            Some(PlanError::Address { .. } | PlanError::Vip { .. }) => (
                "networks with enough addresses for their ports and services",
                "give the network a larger subnet or ip_range, or use other addresses",
            ),
            Some(PlanError::Mtu { .. }) => {
                ("packets that fit the underlay", "give the network a smaller mtu")
            }
            _ => ("objects that can exist together", ""),
        };
        Report::whole(&file_name, Kind::Conflict, lines.join("; "), expected, advice)
    })?;
    Ok(CheckedFile { file: file_name, config: file.clone(), model: plan.next.objects().clone() })
}

impl fmt::Display for CheckedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, config, model } = self;
        let networks = config.networks.len();
        let ports = config.ports.len();
        let networks = pluralise(networks, "network");
        let ports = pluralise(ports, "port");
        writeln!(f, "{file} is valid: {networks}, {ports}")?;
        write_host(f, &config.host)?;
        write_underlay(f, model, &config.sas)?;
        if model.endpoints.contains_key(OUTSIDE) {
            write_egress(f, &config.outside, model.has_egress())?;
        }
        let networks = model.networks.values().map(|network| (network.id, &*network.spec.name));
        let networks = networks.collect();
        model.uplinks.values().try_for_each(|uplink| write_parent(f, uplink, &networks))?;
        let mut endpoints: HashMap<&str, Vec<&Endpoint>> = HashMap::new();
        for endpoint in config.ports.iter().filter_map(|port| model.endpoints.get(&port.name)) {
            endpoints.entry(&endpoint.spec.network).or_default().push(endpoint);
        }
        for network in config.networks.iter().filter_map(|n| model.networks.get(&n.name)) {
            writeln!(f)?;
            write_network(f, model, network)?;
            let network = &network.spec;
            let endpoints = endpoints.get(&*network.name).into_iter().flatten();
            endpoints.into_iter().try_for_each(|endpoint| write_endpoint(f, model, endpoint))?;
            let services = config.services.iter().filter(|service| service.network == network.name);
            let mut services = services.filter_map(|service| model.services.get(&service.name));
            services.try_for_each(|service| write_service(f, service))?;
        }
        let mut warnings = unresolved_references(model);
        warnings.extend(bridge_acl_warnings(model).map(|(_, warning)| warning));
        warnings.iter().try_for_each(|warning| writeln!(f, "\nwarning: {warning}"))
    }
}

fn pluralise(count: usize, noun: &str) -> String {
    let suffix = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

fn write_host(f: &mut fmt::Formatter<'_>, host: &HostConfig) -> fmt::Result {
    let name = host.name.as_deref().unwrap_or("(the kernel's host name)");
    let workers = match &host.workers {
        Workers::Auto => "auto (chosen from the available cores)".to_owned(),
        Workers::Cores(cores) => format!("on cores {}", comma_separated(cores)),
    };
    writeln!(f, "host {name}")?;
    writeln!(f, "  workers  {workers}")?;
    writeln!(f, "  memory   {}", host.memory)?;
    writeln!(f, "  state    {}", host.state.display())?;
    writeln!(f, "  api      {}", host.api.display())?;
    let metrics =
        host.metrics.map_or("off".to_owned(), |address| format!("http://{address}/metrics"));
    writeln!(f, "  metrics  {metrics}")?;
    for (key, socket) in [("docker", &host.docker), ("swarm", &host.swarm)] {
        if let Some(socket) = socket {
            writeln!(f, "  {key:<8} {}", socket.display())?;
        }
    }
    Ok(())
}

fn write_egress(f: &mut fmt::Formatter<'_>, outside: &Outside, has_egress: bool) -> fmt::Result {
    let Outside { device, subnets, .. } = outside;
    let purpose = if has_egress { "egress NAT" } else { "link to the host" };
    writeln!(f, "\n{purpose} through device {device} ({})", comma_separated(subnets))?;
    let table = format!("nftables table inet {device}");
    match outside.firewall {
        Firewall::Off => writeln!(f, "  no nftables rules; IP forwarding stays as it is"),
        _ if has_egress => {
            writeln!(f, "  masquerading with {table}; IP forwarding will be enabled")
        }
        _ => writeln!(f, "  {table}"),
    }
}

fn write_underlay(f: &mut fmt::Formatter<'_>, model: &Model, sas: &[Sa]) -> fmt::Result {
    let Some(underlay) = &model.underlay else { return Ok(()) };
    let spec = &underlay.spec;
    let automatic = "on the device of the swarm's data path or the default route";
    write!(f, "\nunderlay {}, ", spec.named_device().unwrap_or(automatic))?;
    match underlay.address {
        address if address.is_unspecified() => write!(f, "with the device's address, ")?,
        address => write!(f, "address {address}, ")?,
    }
    match spec.mtu {
        Some(mtu) => write!(f, "mtu {mtu}")?,
        None => write!(f, "with the device's mtu ({} is assumed here)", underlay.mtu)?,
    }
    let checksum_note = match (underlay.udp_checksum, spec.io) {
        // With UDP sockets, the kernel always computes checksums, because UDP GSO requires them.
        (true, _) | (_, Transport::Udp) => "",
        (false, Transport::AfXdp) => " without checksums",
        (false, Transport::Auto) => ", without checksums when using af_xdp",
    };
    writeln!(f, ", io {}, VXLAN on port {}{checksum_note}", spec.io, spec.vxlan_port)?;
    let mut remote_counts: HashMap<_, usize> = HashMap::new();
    for remote in model.remotes.values() {
        *remote_counts.entry(remote.peer).or_default() += 1;
    }
    for peer in model.peers.values() {
        let count = remote_counts.get(&peer.id).copied().unwrap_or_default();
        let config::PeerConfig { name, address, .. } = &peer.spec;
        writeln!(f, "  peer     {name} at {address}, {}", pluralise(count, "remote"))?;
    }
    for Sa { peer, direction, spi, cipher, key_file, .. } in sas {
        let key = key_file.display();
        writeln!(f, "  sa       {direction:<3} {peer}, {spi}, {cipher} with the key in {key}")?;
    }
    Ok(())
}

fn write_parent(
    f: &mut fmt::Formatter<'_>,
    uplink: &Uplink,
    networks: &HashMap<SegmentId, &str>,
) -> fmt::Result {
    if uplink.device == config::LOCAL_VLANS {
        writeln!(f, "\nVLANs without a parent")?;
    } else {
        writeln!(f, "\nparent {}, mtu {}, io {}", uplink.device, uplink.mtu, uplink.io)?;
    }
    let mut vlan_labels = Vec::new();
    for (segment, tagging) in uplink.trunk.segments() {
        let name = networks.get(&segment).copied().unwrap_or("trunk only");
        match tagging {
            Tagging::Native(None) => writeln!(f, "  untagged {name}")?,
            Tagging::Native(Some(vid)) => writeln!(f, "  untagged vlan {vid}, {name}")?,
            Tagging::Tagged(vid) => vlan_labels.push((vid, name)),
        }
    }
    vlan_labels.sort_unstable();
    for run in vlan_labels.chunk_by(|a, b| a.1 == b.1 && a.0.number() + 1 == b.0.number()) {
        let vids: Vec<_> = run.iter().map(|(vid, _)| *vid).collect();
        writeln!(f, "  tagged   vlan {}, {}", vlan_ranges(&vids), run[0].1)?;
    }
    Ok(())
}

/// Formats ascending VLAN IDs, with ranges for consecutive ones.
fn vlan_ranges(vids: &[Vid]) -> String {
    let ranges = vids.chunk_by(|a, b| a.number() + 1 == b.number()).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        single => comma_separated(single),
    });
    ranges.collect::<Vec<_>>().join(", ")
}

fn write_network(
    f: &mut fmt::Formatter<'_>,
    model: &Model,
    network: &crate::objects::Network,
) -> fmt::Result {
    let vni = network.vni;
    let network = &network.spec;
    let overlay = network.overlay.zip(vni);
    write!(f, "network {} ({}), ", network.name, describe_attachment(network))?;
    if let Some((overlay, vni)) = overlay {
        write!(f, "vni {vni}{}; ", if overlay.vni.is_none() { " (allocated)" } else { "" })?;
    }
    write!(f, "mtu {}", network.mtu)?;
    let drops_unknown = overlay.is_some_and(|(o, _)| o.unknown_neighbor == UnknownNeighbor::Drop);
    let flags = [
        (network.internal, "internal: no external access"),
        (network.isolated, "isolated: endpoints do not reach each other"),
        (!network.anti_spoof, "endpoints may send from any address"),
        (network.host_member, "this host is a member"),
        (overlay.is_some_and(|(overlay, _)| overlay.encrypted), "encrypted between hosts"),
        (drops_unknown, "ARP/ND requests for unknown neighbours are dropped"),
    ];
    flags.iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, text)| write!(f, "; {text}"))?;
    writeln!(f)?;
    if network.subnets.is_empty() {
        writeln!(f, "  no subnets: a segment without addresses")?;
    }
    for subnet in &network.subnets {
        let gateway = subnet.gateway.map_or("no gateway".to_owned(), |a| format!("gateway {a}"));
        write!(f, "  subnet   {}, {gateway}", subnet.prefix)?;
        if subnet.range != subnet.prefix {
            write!(f, ", automatic addresses from {}", subnet.range)?;
        }
        writeln!(f)?;
    }
    for reserved in &network.reserved {
        let is_router = network.next_hops().any(|next_hop| next_hop == reserved.address);
        let note = if is_router { " (default route)" } else { "" };
        writeln!(f, "  reserved {} for {}{note}", reserved.address, reserved.name)?;
    }
    let ageing = network.ageing;
    let limit = network.mac_limit;
    let ports = if model.has_lan_port(&network.name) { "port without a LAN" } else { "port" };
    writeln!(f, "  learns   up to {limit} MAC addresses per {ports}, ageing time {ageing}")
}

fn describe_attachment(network: &NetworkConfig) -> String {
    let Some(Parent { device, io, lan, kind, .. }) = &network.parent else {
        return network.driver.to_string();
    };
    let mode_note = match kind {
        ParentKind::Bridge => return format!("bridge, with the Linux bridge {device}"),
        ParentKind::Ipvlan => " as ipvlan".to_owned(),
        ParentKind::Macvlan if *io == Io::Auto => String::new(),
        ParentKind::Macvlan => format!(" using {io}"),
    };
    let device = if device == config::LOCAL_VLANS { "this host" } else { device };
    match lan {
        Lan::Untagged => format!("{}, untagged on {device}{mode_note}", network.driver),
        Lan::Vlan(vid) => format!("vlan {vid} of {device}{mode_note}"),
        Lan::Trunk(Trunk { tagged, native }) => {
            let native = native.map_or(String::new(), |vid| format!(", native {vid}"));
            format!("trunk of {device}{mode_note}: vlans {}{native}", vlan_ranges(tagged))
        }
    }
}

fn write_endpoint(f: &mut fmt::Formatter<'_>, model: &Model, endpoint: &Endpoint) -> fmt::Result {
    let spec = &endpoint.spec;
    write!(f, "  port     {}, {}", spec.name, spec.kind())?;
    spec.device.name().map_or(Ok(()), |name| write!(f, " {name}"))?;
    spec.device.netns().map_or(Ok(()), |netns| write!(f, " in {netns}"))?;
    let io = spec.device.io().filter(|io| *io != Io::Auto);
    io.map_or(Ok(()), |io| write!(f, " using {io}"))?;
    if spec.lan {
        write!(f, ", to a LAN")?;
    }
    if spec.anti_spoof == Some(false) {
        write!(f, ", without anti-spoofing")?;
    }
    match model.guest(&spec.name).filter(|guest| guest.is_standby) {
        Some(guest) => write!(f, ", standby for mac {}", guest.mac)?,
        None if spec.lan && spec.mac.is_none() => {}
        None => write!(f, ", mac {}", endpoint.mac)?,
    }
    for net in &endpoint.addresses {
        let is_automatic = !spec.addresses.iter().any(|explicit| explicit.ip == IpNet::addr(net));
        write!(f, ", {net}{}", if is_automatic { " (automatic)" } else { "" })?;
    }
    if !spec.aliases.is_empty() {
        write!(f, ", aliases {}", comma_separated(&spec.aliases))?;
    }
    if let Some(acl) = &spec.policy.rules {
        write!(f, ", {}", pluralise(acl.len(), "access rule"))?;
    }
    spec.mirror.as_ref().map_or(Ok(()), |mirror| write!(f, ", mirrored to {}", mirror.port))?;
    spec.dscp.map_or(Ok(()), |dscp| write!(f, ", dscp {dscp}"))?;
    writeln!(f, "{}", spec.limits)
}

fn write_service(f: &mut fmt::Formatter<'_>, service: &crate::objects::Service) -> fmt::Result {
    let spec = &service.spec;
    let format_port = |port: &Listener| match spec.floating.as_written(*port).host_ports() {
        Some(published) => format!("{port} published as {published}"),
        None => port.to_string(),
    };
    let ports: Vec<_> = spec.ports.iter().map(format_port).collect();
    let ports = if ports.is_empty() { "no ports".to_owned() } else { comma_separated(&ports) };
    let backends = pluralise(spec.backends.len(), "backend");
    let vips = comma_separated(&service.vips);
    let automatic = if spec.is_allocated() { " (automatic)" } else { "" };
    let addresses = match spec.mode {
        Mode::Vip => format!("at {vips}{automatic}"),
        Mode::Dnsrr => "with DNS round robin".to_owned(),
    };
    writeln!(f, "  service  {} {addresses}, {ports}, {backends}", spec.name)
}

fn comma_separated<T: fmt::Display>(items: &[T]) -> String {
    items.iter().map(T::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
