//! Generates the configuration file of a workload: a realistic network with both IP versions, idle
//! services whose backends are the workload's own endpoints, a published port, and an ACL on
//! another endpoint.

use std::net::Ipv4Addr;

use dataplane::ids::PortId;

use super::clients::{BACKEND_PORT, IDLE_SERVICE_PORTS, VIP};
use super::overlay::{self, LOCAL_VTEP, TUNNEL, VNI};
use super::workload::{Frames, GATEWAY, Network, TRUNK_VIDS, Variant, Workload, ipv4, ipv6, mac};

/// The index of the first endpoint that only fills the configuration and has no traffic. Its
/// address is still inside the network's subnets.
const FIRST_IDLE_HOST: u32 = 1 << 23;

/// Generates the text of a workload's configuration file.
pub(super) fn config_toml(workload: &Workload) -> String {
    let Workload { network, frames, .. } = *workload;
    // A trunk has no gateway, and so no services.
    let has_idle_services =
        workload.variant() != Variant::NoServices && !matches!(network, Network::Trunks(_));
    [
        network_toml(network),
        endpoints_toml(network),
        peers_and_remotes(network),
        trunk_or_service(network),
        idle_acl_endpoint(frames),
        if has_idle_services { idle_services_toml(network) } else { String::new() },
    ]
    .concat()
}

/// The index of the endpoint at one of a workload's ports; `None` for a trunk, the underlay or a
/// peer.
pub(super) fn endpoint_at(network: Network, port: PortId) -> Option<u32> {
    match network {
        Network::Learned(_) => Some(FIRST_IDLE_HOST + u32::from(port.0)),
        Network::Trunks(_) => None,
        _ => (network.remote().is_none() || port == PortId(0)).then_some(port.0.into()),
    }
}

fn network_toml(network: Network) -> String {
    let driver_toml = match network {
        Network::Learned(count) => format!("\"bridge\"\nanti_spoof = false\nmac_limit = {count}"),
        Network::Trunks(_) => format!("\"vlan\"\nparent = \"eth0\"\nvlan = {}", TRUNK_VIDS[0]),
        _ if network.remote().is_some() => {
            format!("\"overlay\"\nvni = {VNI}\nmtu = 1500\nencrypted = {}", network.is_sealed())
        }
        _ => "\"bridge\"".to_owned(),
    };
    format!(
        "[[network]]\nname = \"site\"\ndriver = {driver_toml}\nsubnets = [\"10.0.0.0/8\", \"fd00:9::/64\"]\n\
         gateway = \"{GATEWAY}\"\ngateway6 = \"fd00:9::ffff:fffe\"\n"
    )
}

fn endpoints_toml(network: Network) -> String {
    let acl = match network {
        Network::Ruled(count) => format!("acl = {:?}\n", acl_rules(count)),
        _ => String::new(),
    };
    let toml_for =
        |port| Some(port_toml(&format!("p{port}"), endpoint_at(network, PortId(port))?) + &acl);
    (0..network.ports()).filter_map(toml_for).collect()
}

/// The TOML table of the second trunk of [`Network::Trunks`], or of the service that receives the
/// traffic of [`Network::Clients`].
fn trunk_or_service(network: Network) -> String {
    let ((vip, port), backend, vid) = (VIP, ipv4(1), TRUNK_VIDS[0]);
    match network {
        Network::Trunks(_) => format!(
            "[[network]]\nname = \"trunk\"\ndriver = \"vlan\"\nparent = \"eth0\"\ntrunk = [{vid}]\n\
             [[port]]\nnetwork = \"trunk\"\nname = \"trunk\"\nkind = \"memory\"\n"
        ),
        Network::Clients(_) => format!(
            "[[service]]\nname = \"busy\"\nnetwork = \"site\"\nvip = \"{vip}\"\nports = [{port}]\n\
             backends = [{{ address = \"{backend}:{BACKEND_PORT}\" }}]\n"
        ),
        _ => String::new(),
    }
}

/// The TOML for an idle endpoint with an ACL. Broadcast workloads omit it and the host port,
/// because both would receive flooded copies.
fn idle_acl_endpoint(frames: Frames) -> String {
    if frames == Frames::Broadcast {
        return "[outside]\nmasquerade = false\n".to_owned();
    }
    port_toml("other", FIRST_IDLE_HOST + 2) + "acl = [\"deny tcp to any port 25\", \"allow any\"]\n"
}

fn port_toml(name: &str, endpoint: u32) -> String {
    format!("[[port]]\nnetwork = \"site\"\nname = \"{name}\"\nkind = \"memory\"\n")
        + &addresses_toml(endpoint)
}

fn addresses_toml(endpoint: u32) -> String {
    let (mac, ipv4_address, ipv6_address) = (mac(endpoint), ipv4(endpoint), ipv6(endpoint));
    format!("mac = \"{mac}\"\naddress = [\"{ipv4_address}\", \"{ipv6_address}\"]\n")
}

/// An ACL of `count` rules: denials of unused addresses, followed by one that allows everything.
fn acl_rules(count: u32) -> Vec<String> {
    let deny_rule = |number| format!("deny any to {}", Ipv4Addr::from((192 << 24) + 2 * number));
    (1..count).map(deny_rule).chain(["allow any".to_owned()]).collect()
}

fn peers_and_remotes(network: Network) -> String {
    let Some(remotes) = network.remote() else { return String::new() };
    let mut toml = format!("[underlay]\ndevice = \"eth0\"\naddress = \"{LOCAL_VTEP}\"\n");
    let peers = TUNNEL.0..network.ports();
    for peer in peers.clone() {
        let address = overlay::peer_ip(peer);
        toml += &format!(
            "[[peer]]\nname = \"h{peer}\"\naddress = \"{address}\"\nfingerprint = \"sha256:{peer:064x}\"\n"
        );
    }
    for (endpoint, peer) in (1..=remotes).zip(peers.cycle()) {
        toml += &format!("[[remote]]\nnetwork = \"site\"\npeer = \"h{peer}\"\n");
        toml += &addresses_toml(endpoint);
    }
    toml
}

/// One service for each of [`IDLE_SERVICE_PORTS`], with TCP and UDP. The first is published.
fn idle_services_toml(network: Network) -> String {
    let endpoints = if let Network::Learned(_) = network {
        [FIRST_IDLE_HOST, FIRST_IDLE_HOST + 1]
    } else {
        [0, 1]
    };
    let addresses =
        endpoints.iter().flat_map(|&host| [ipv4(host).to_string(), ipv6(host).to_string()]);
    let backends: Vec<_> = addresses.map(|host| format!("{{ address = \"{host}\" }}")).collect();
    let service_toml = |(number, port): (u32, u16)| {
        let (vip4, vip6) = (ipv4(FIRST_IDLE_HOST + 3 + number), ipv6(FIRST_IDLE_HOST + 3 + number));
        let publish_prefix = if number == 0 { "8000:" } else { "" };
        format!(
            "[[service]]\nname = \"idle-{port}\"\nnetwork = \"site\"\nvip = [\"{vip4}\", \"{vip6}\"]\n\
             ports = [\"{publish_prefix}{port}/tcp\", \"{port}/udp\"]\nbackends = [{}]\n",
            backends.join(", ")
        )
    };
    (0..).zip(IDLE_SERVICE_PORTS).map(service_toml).collect()
}
