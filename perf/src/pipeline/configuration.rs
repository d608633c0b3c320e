//! The configuration file of a workload: its network as people run it, with both IP versions, idle services
//! whose backends are the workload's own endpoints, a published port, and an ACL on another endpoint.

use std::net::Ipv4Addr;

use dataplane::ids::PortId;

use super::clients::{IDLE_PORTS, TARGET, VIP};
use super::overlay::{self, HERE, TUNNEL, VNI};
use super::workload::{Frames, GATEWAY, Network, VIDS, Variant, Workload, ipv4, ipv6, mac};

/// The first station number that no frame has. The addresses of these are in the subnets too.
const SILENT: u32 = 1 << 23;

/// The text of the file.
pub(super) fn text(workload: &Workload) -> String {
    let Workload { network, frames, .. } = *workload;
    let mut text = network_table(network);
    for port in (0..network.ports()).map(PortId) {
        let Some(station) = station_at(network, port) else { continue };
        text += &port_table(&format!("p{}", port.0), station);
        if let Network::Ruled(count) = network {
            text += &format!("acl = {:?}\n", rules(count));
        }
    }
    text += &peers_and_remotes(network);
    if let Network::Trunks(_) = network {
        text += &format!(
            "[[network]]\nname = \"trunk\"\ndriver = \"vlan\"\nparent = \"eth0\"\ntrunk = [{}]\n\
             [[port]]\nnetwork = \"trunk\"\nname = \"trunk\"\nkind = \"memory\"\n",
            VIDS[0]
        );
    }
    if let Network::Clients(_) = network {
        let (vip, port, backend) = (VIP.0, VIP.1, ipv4(1));
        text += &format!(
            "[[service]]\nname = \"busy\"\nnetwork = \"site\"\nvip = \"{vip}\"\nports = [{port}]\n\
             backends = [{{ address = \"{backend}:{TARGET}\" }}]\n"
        );
    }
    if frames == Frames::Broadcast {
        // The host and a further endpoint would get copies.
        text += "[outside]\nmasquerade = false\n";
    } else {
        text += &port_table("other", SILENT + 2);
        text += "acl = [\"deny tcp to any port 25\", \"allow any\"]\n";
    }
    // A network with a parent cannot have services.
    if workload.variant() != Variant::NoServices && !matches!(network, Network::Trunks(_)) {
        text += &idle_services(network);
    }
    text
}

/// The station of the endpoint at one of a workload's ports, if that is an endpoint of its network.
pub(super) fn station_at(network: Network, port: PortId) -> Option<u32> {
    match network {
        Network::Learned(_) => Some(SILENT + u32::from(port.0)),
        Network::Trunks(_) => None,
        _ => (network.remote().is_none() || port == PortId(0)).then_some(port.0.into()),
    }
}

fn network_table(network: Network) -> String {
    let driver = match network {
        Network::Learned(count) => format!("\"bridge\"\nanti_spoof = false\nmac_limit = {count}"),
        Network::Trunks(_) => format!("\"vlan\"\nparent = \"eth0\"\nvlan = {}", VIDS[0]),
        _ if network.remote().is_some() => {
            format!("\"overlay\"\nvni = {VNI}\nmtu = 1500\nencrypted = {}", network.is_sealed())
        }
        _ => "\"bridge\"".to_owned(),
    };
    format!(
        "[[network]]\nname = \"site\"\ndriver = {driver}\nsubnets = [\"10.0.0.0/8\", \"fd00:9::/64\"]\n\
         gateway = \"{GATEWAY}\"\ngateway6 = \"fd00:9::ffff:fffe\"\n"
    )
}

fn port_table(name: &str, station: u32) -> String {
    format!("[[port]]\nnetwork = \"site\"\nname = \"{name}\"\nkind = \"memory\"\n")
        + &addresses(station)
}

fn addresses(station: u32) -> String {
    let (mac, four, six) = (mac(station), ipv4(station), ipv6(station));
    format!("mac = \"{mac}\"\naddress = [\"{four}\", \"{six}\"]\n")
}

/// Hosts that nobody talks with, and then everybody.
fn rules(count: u32) -> Vec<String> {
    let deny = |number| format!("deny any to {}", Ipv4Addr::from((192 << 24) + 2 * number));
    (1..count).map(deny).chain(["allow any".to_owned()]).collect()
}

fn peers_and_remotes(network: Network) -> String {
    let Some(remotes) = network.remote() else { return String::new() };
    let mut text = format!("[underlay]\ndevice = \"eth0\"\naddress = \"{HERE}\"\n");
    let peers = TUNNEL.0..network.ports();
    for peer in peers.clone() {
        let address = overlay::address(peer);
        text += &format!(
            "[[peer]]\nname = \"h{peer}\"\naddress = \"{address}\"\nfingerprint = \"sha256:{peer:064x}\"\n"
        );
    }
    for (station, peer) in (1..=remotes).zip(peers.cycle()) {
        text += &format!("[[remote]]\nnetwork = \"site\"\npeer = \"h{peer}\"\n");
        text += &addresses(station);
    }
    text
}

/// One for each of [`IDLE_PORTS`], with TCP and UDP. The first is published.
fn idle_services(network: Network) -> String {
    let stations = if let Network::Learned(_) = network { [SILENT, SILENT + 1] } else { [0, 1] };
    let addresses = stations.iter().flat_map(|&own| [ipv4(own).to_string(), ipv6(own).to_string()]);
    let backends: Vec<_> = addresses.map(|own| format!("{{ address = \"{own}\" }}")).collect();
    let service = |(number, port): (u32, u16)| {
        let (four, six) = (ipv4(SILENT + 3 + number), ipv6(SILENT + 3 + number));
        let published = if number == 0 { "8000:" } else { "" };
        format!(
            "[[service]]\nname = \"idle-{port}\"\nnetwork = \"site\"\nvip = [\"{four}\", \"{six}\"]\n\
             ports = [\"{published}{port}/tcp\", \"{port}/udp\"]\nbackends = [{}]\n",
            backends.join(", ")
        )
    };
    (0..).zip(IDLE_PORTS).map(service).collect()
}
