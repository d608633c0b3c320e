//! A balancer for the machines of a LAN: the takeover of its VIP, and the memory of its
//! connections.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::Results;
use super::footprint::process_memory;
use super::rig::{Rig, in_netns};
use crate::lab::balanced_lan::{self, BalancedLan, FIRST_MACHINE, Site, VIP};
use crate::lab::daemon::Daemon;
use crate::lab::host::Container;
use crate::lab::switch::Switch;
use crate::lab::traffic::http::Server;
use crate::lab::{Error, Result, process, query, write_file};

const PARENT: &str = "parent = \"eth0\"";
const DIRECT_PORT_80: &str = "ports = [80]\nforwarding = \"direct\"";
/// The time of each attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(20);

const CONNECTIONS: u64 = 1_000_000;
const MEMORY_TARGET_MIB: f64 = 256.0;
/// The connections are from these client addresses, each with this many sockets, to these ports.
const CLIENTS: std::ops::Range<u8> = 200..216;
const SOCKETS_PER_CLIENT: usize = 32;
const PORTS: std::ops::Range<u16> = 1000..3000;

/// Two balancers on a LAN with one server.
struct Balancers {
    lan: BalancedLan,
    hosts: [Container; 2],
    _switches: [Switch; 2],
    _server: Server,
}

/// The time from the loss of keepalived's master until a client connects again.
pub(super) fn keepalived_takeover_time(rig: &Rig<'_>) -> Result<Duration> {
    process::require_program("keepalived")?;
    let balancers = Balancers::start(rig, "keepalived = \"web\"")?;
    let [first, second] = &balancers.hosts;
    let _master = start_keepalived(rig, first, 150)?;
    balancers.time_to_connect(rig)?;
    let _backup = start_keepalived(rig, second, 100)?;
    let api = balanced_lan::api_socket(&rig.lab, second);
    rig.wait_long("the backup runs", &mut || {
        Ok(!status(&api)?.to_string().contains("keepalived is not running"))
    })?;
    balancers.takeover_time(rig)
}

/// The same for the preferred member of a cluster.
pub(super) fn cluster_takeover_time(rig: &Rig<'_>) -> Result<Duration> {
    let balancers = Balancers::start(rig, "failover_hosts = [\"lb-a\", \"lb-b\"]")?;
    let [first, second] =
        balancers.hosts.each_ref().map(|host| balanced_lan::api_socket(&rig.lab, host));
    rig.run_cli(&first, "cluster init")?;
    let token = rig.run_cli(&first, "cluster token")?;
    rig.run_cli(&second, &format!("cluster join {token} {}", Site::Lan.addresses(21)[0]))?;
    rig.wait("the first host is alive", &mut || {
        Ok(rig.show(&second, "cluster")?["members"][0]["state"] == "alive")
    })?;
    balancers.time_to_connect(rig)?;
    balancers.takeover_time(rig)
}

impl Balancers {
    fn start(rig: &Rig<'_>, failover: &str) -> Result<Self> {
        let lan = BalancedLan::build(&rig.lab)?;
        balanced_lan::hold_vips(&lan.machines[0])?;
        let server = Server::start(lan.machines[0].netns(), 80, "backend")?;
        let hosts =
            [lan.add_host(&rig.lab, "lb-a", Some(21))?, lan.add_host(&rig.lab, "lb-b", Some(22))?];
        let service = balanced_lan::service_toml(
            Site::Lan.addresses(FIRST_MACHINE),
            &format!("{DIRECT_PORT_80}\n{failover}"),
        );
        let start = |host, gateway| {
            let network = balanced_lan::network_toml(gateway, PARENT);
            let toml = format!("[underlay]\ndevice = \"eth0\"\n{network}{service}");
            balanced_lan::start_heddle(&rig.lab, host, rig.heddle, &toml)
        };
        let switches = [start(&hosts[0], 2)?, start(&hosts[1], 3)?];
        Ok(Self { lan, hosts, _switches: switches, _server: server })
    }

    /// Disconnects the first host, which must hold the VIP.
    fn takeover_time(&self, rig: &Rig<'_>) -> Result<Duration> {
        let api = balanced_lan::api_socket(&rig.lab, &self.hosts[1]);
        rig.wait_long("the second host is the standby", &mut || {
            let service = &status(&api)?["services"][0];
            Ok(service["holds_vips"] == false && service["ready"] != 0)
        })?;
        self.lan.router.run("ip", "link set dev lb-a nomaster")?;
        self.time_to_connect(rig)
    }

    fn time_to_connect(&self, rig: &Rig<'_>) -> Result<Duration> {
        let vip = SocketAddr::new(Site::Lan.addresses(VIP)[0], 80);
        let connect = || std::net::TcpStream::connect_timeout(&vip, CONNECT_TIMEOUT).is_ok();
        rig.wait("a connection to the VIP", &mut || Ok(self.lan.far.netns().run(connect)?))
    }
}

fn status(api: &Path) -> Result<Value> {
    let (_, body) = query::request(api, "GET", "/v1/status", "")?;
    serde_json::from_str(&body).map_err(|_| Error::Shown(body))
}

/// Starts keepalived with the timers of `examples/keepalived.conf`.
fn start_keepalived(rig: &Rig<'_>, host: &Container, priority: u8) -> Result<Daemon> {
    let fifo = balanced_lan::keepalived_fifo(&rig.lab, host);
    let file = |extension: &str| rig.lab.directory().join(host.name()).with_extension(extension);
    let config = format!(
        "global_defs {{\nvrrp_notify_fifo {}\n}}\nvrrp_instance web {{\ninterface eth0\n\
         virtual_router_id 80\nversion 3\nadvert_int 0.5\npriority {priority}\n\
         virtual_ipaddress {{\n169.254.80.1/32 dev lo scope host\n}}\n}}\n",
        fifo.display()
    );
    write_file(&file("conf"), &config)?;
    let mut command = Command::new("keepalived");
    command.args(["--dont-fork", "--log-console", "--vrrp"]).arg("--use-file").arg(file("conf"));
    command.arg("--pid").arg(file("pid")).arg("--vrrp_pid").arg(file("vrrp-pid"));
    Daemon::spawn(&rig.lab, host.netns(), command)
}

/// The resident memory that a million connections add, with and without SNAT, which takes a second
/// conntrack entry for each.
pub(super) fn measure_memory(rig: &Rig<'_>, results: &mut Results<'_, '_>) -> Result<()> {
    let lan = BalancedLan::build(&rig.lab)?;
    lan.machines[0].load_nft_rules(
        "table inet sink { chain input { type filter hook input priority 0; meta l4proto udp drop; }; }",
    )?;
    for number in CLIENTS {
        lan.far.run("ip", &format!("address add {} dev eth0", client_address(number)))?;
    }
    for (name, gateway, memory, keys) in
        [("dnat", 2, "1280MiB", ""), ("snat", 3, "2304MiB", "masquerade = true")]
    {
        let host = lan.add_host(&rig.lab, name, None)?;
        let ports = format!("{}-{}/udp", PORTS.start, PORTS.end - 1);
        let keys = format!("ports = [\"{ports}\"]\nidle = {{ udp = \"1h\" }}\n{keys}");
        let service = balanced_lan::service_toml([Site::Lan.addresses(FIRST_MACHINE)[0]], &keys);
        let network = balanced_lan::network_toml(gateway, PARENT);
        let toml = format!("memory = \"{memory}\"\n{network}{service}");
        let switch = balanced_lan::start_heddle(&rig.lab, &host, rig.heddle, &toml)?;
        let api = balanced_lan::api_socket(&rig.lab, &host);
        rig.wait_until_shown(&api, "services", "\"active\"")?;
        let before = process_memory(switch.pid())?.resident_mib;
        open_connections(rig, &lan.far, &|| {
            let report = rig.show(&api, "services")?;
            Ok(report["services"][0]["backends"][0]["connections"].as_u64().unwrap_or_default())
        })?;
        let added = process_memory(switch.pid())?.resident_mib - before;
        let workload = format!("a million connections, {}", name.to_uppercase());
        results.add(&workload, ("added memory", "MiB"), added, Some(MEMORY_TARGET_MIB));
    }
    Ok(())
}

/// Sends a datagram of each flow until `count` reaches [`CONNECTIONS`].
fn open_connections(
    rig: &Rig<'_>,
    client: &Container,
    count: &dyn Fn() -> Result<u64>,
) -> Result<()> {
    let vip = Site::Lan.addresses(VIP)[0];
    let sources = CLIENTS.flat_map(|number| [client_address(number); SOCKETS_PER_CLIENT]);
    let bind = |ip| in_netns(client.netns(), (ip, 0).into(), &|| UdpSocket::bind((ip, 0)));
    let sockets = sources.map(bind).collect::<Result<Vec<_>>>()?;
    let mut send_round = || {
        for socket in &sockets {
            // A datagram that is lost is sent again in the next round.
            PORTS.for_each(|port| _ = socket.send_to(&[], (vip, port)));
        }
        Ok(count()? >= CONNECTIONS)
    };
    rig.wait_long("a million connections", &mut send_round).map(drop)
}

fn client_address(number: u8) -> IpAddr {
    Site::FarClient.addresses(number)[0]
}
