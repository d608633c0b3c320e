//! Measures restart, upgrade and recovery times on one host with two containers.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{self, IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use super::probe::Probe;
use super::rig::{Rig, STOP_METHODS, Shutdown, TIMEOUT, in_netns, max_time, percentile};
use crate::lab::Result;
use crate::lab::host::Container;
use crate::lab::network::{self, DEVICE, Kind, Network};
use crate::lab::peers::{LinuxBridge, NETWORK, Subject, Testbed};
use crate::lab::switch::Switch;
use crate::lab::traffic::Pair;
use crate::lab::traffic::ping::ping;

/// The kind of device by which both containers are attached.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    /// A device that heddle creates.
    Created(Kind),
    /// An existing veth, with this I/O mode (the port's `io` key).
    Existing(&'static str),
}

/// The time from process start to the first packet: the best of five starts, after a crash or a
/// stop.
pub(super) fn restart_time(rig: &Rig<'_>, port: Port) -> Result<Duration> {
    let mut host = Host::start(rig, port, "")?;
    let probes = host.start_probes(NETWORK.member_ips(1))?;
    max_time(STOP_METHODS, |shutdown| {
        percentile(0, 5, &mut |_| {
            host.stop_heddle(shutdown)?;
            // Wait for the worst case: the container's kernel flushes its neighbour table once it
            // detects the loss of carrier.
            rig.wait("the loss of the carrier", &mut || {
                let link = host.testbed.containers[0].netlink(|netlink| netlink.link(DEVICE))?;
                Ok(port != Port::Created(Kind::Tap) || link.is_some_and(|link| !link.running))
            })?;
            let started = Instant::now();
            host.start_heddle()?;
            max_time(&probes, |probe| probe.time_to_arrival(rig, started))
        })
    })
}

/// The longest forwarding pause in three hot restarts.
pub(super) fn upgrade_pause(rig: &Rig<'_>, port: Port) -> Result<Duration> {
    let mut host = Host::start(rig, port, "")?;
    let _traffic = host.start_probes(NETWORK.member_ips(1))?;
    max_time(&mut host.switch, |switch| max_time(0..3, |_| rig.upgrade(&host.api, switch)))
}

/// Measures the time from heddle's readiness after a crash until a multicast stream is forwarded
/// again.
pub(super) fn multicast_resume_time(rig: &Rig<'_>) -> Result<Duration> {
    Ok(crash_during_multicast(rig)?.2)
}

/// The longest gap in a multicast stream after a crash, until heddle has relearned the group's
/// members.
pub(super) fn multicast_gap(rig: &Rig<'_>) -> Result<Duration> {
    let (host, probes, _) = crash_during_multicast(rig)?;
    let resumed_at = Instant::now();
    rig.wait("the groups' members", &mut || {
        Ok(!rig.show(&host.api, "groups")?.to_string().contains("not_yet_known"))
    })?;
    max_time(&probes, |probe| probe.longest_gap(rig, resumed_at))
}

fn crash_during_multicast<'a>(rig: &'a Rig<'a>) -> Result<(Host<'a>, [Probe; 2], Duration)> {
    let mut host = Host::start(rig, Port::Created(Kind::VethByPacketSockets), "")?;
    let probes =
        host.start_probes([[239, 67, 67, 67].into(), [0xff05, 0, 0, 0, 0, 0, 0, 0x67].into()])?;
    host.stop_heddle(Switch::kill)?;
    host.start_heddle()?;
    let ready_at = Instant::now();
    let recovery_time = max_time(&probes, |probe| probe.time_to_arrival(rig, ready_at))?;
    Ok((host, probes, recovery_time))
}

/// The longest gap in the host's own traffic on a NIC that it shares with heddle, while heddle
/// starts, reloads, crashes and stops.
pub(super) fn host_traffic_gap(rig: &Rig<'_>, io: &str) -> Result<Duration> {
    let mut host = Host::new(rig)?;
    host.add_veth(1)?;
    let [host_address, _] = NETWORK.addresses(9);
    host.host.run("ip", &format!("address add {host_address} dev near1"))?;
    let [container, lan] = &host.testbed.containers;
    let port = network::port(&NETWORK, Kind::VethByPacketSockets, 0, container);
    host.config += &format!("{}parent = \"near1\"\nio = \"{io}\"\n{port}", NETWORK.to_toml(&[]));
    let inbound =
        Pair { client: lan.netns(), server: host.host.netns(), address: host_address.addr() };
    let outbound = Pair { client: host.host.netns(), ..host.testbed.pair(false) };
    let probes = [Probe::start(rig, &inbound)?, Probe::start(rig, &outbound)?];
    let started = Instant::now();
    for shutdown in STOP_METHODS {
        host.start_heddle()?;
        rig.time_to_reach(&host.testbed.pair(false))?;
        rig.run_cli(&host.api, "endpoint create extra --network site --kind memory")?;
        rig.run_cli(&host.api, "endpoint rm extra")?;
        host.stop_heddle(shutdown)?;
    }
    max_time(&probes, |probe| probe.longest_gap(rig, started))
}

/// The extra one-way latency over a Linux bridge, for a packet after 50 ms without traffic.
pub(super) fn wake_up_latency(rig: &Rig<'_>) -> Result<Duration> {
    let host = Host::start(rig, Port::Created(Kind::Tap), "")?;
    let baseline = Testbed::new(&rig.lab, rig.heddle, "bridge", rig.cores[1])?;
    let _bridge = LinuxBridge.connect(&baseline)?;
    let median_rtt = |pair: Pair<'_>| {
        percentile(50, 31, &mut |_| {
            thread::sleep(Duration::from_millis(50));
            let ping_stats = ping(pair.client, pair.address, 1, 56, rig.lab.cancel())?;
            let rtt = Duration::from_secs_f64(ping_stats.p50_us / 1e6);
            Ok(if ping_stats.lost() == 0 { rtt } else { TIMEOUT })
        })
    };
    Ok(median_rtt(host.testbed.pair(false))?.saturating_sub(median_rtt(baseline.pair(false))?) / 2)
}

/// Measures how long a gateway takes to reset a TCP connection to a closed port, right after a UDP
/// flood at another network's gateway.
pub(super) fn gateway_reset_time(rig: &Rig<'_>, settings: &str) -> Result<Duration> {
    let other_network = Network { name: "other", subnet_id: 8, ..NETWORK };
    let flooder = [rig.lab.container("flooder")?];
    let host =
        Host::start(rig, Port::Created(Kind::Tap), &(other_network.to_toml(&flooder) + settings))?;
    let (pair, target) =
        (host.testbed.pair(false), SocketAddr::new(other_network.gateways()[0], 67));
    rig.time_to_reach(&Pair { client: flooder[0].netns(), address: target.ip(), ..pair })?;
    max_time(NETWORK.gateways(), |address| {
        rig.time_to_reach(&Pair { address, ..pair })?;
        in_netns(flooder[0].netns(), target, &|| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            (0..5000).try_for_each(|_| socket.send_to(&[0], target).map(drop))
        })?;
        let (closed_port, started) = (SocketAddr::new(address, 80), Instant::now());
        let expect_reset = || match TcpStream::connect_timeout(&closed_port, TIMEOUT) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
            result => result.and(Err(io::Error::other("the port is open"))),
        };
        in_netns(pair.client, closed_port, &expect_reset)?;
        Ok(started.elapsed())
    })
}

/// Measures the time from the reappearance of a port's missing device until a ping through it is
/// answered.
pub(super) fn device_recovery_time(rig: &Rig<'_>, io: &'static str) -> Result<Duration> {
    Host::start(rig, Port::Existing(io), "")?.hide_and_restore_device()
}

/// The time until heddle has answered and closed a DNS connection whose client has shut down its
/// side: the longer of the gateway's and that of the listener in the container.
pub(super) fn dns_close_time(rig: &Rig<'_>) -> Result<Duration> {
    /// A query for the address of `site.`, after its length (RFC 1035, 4.1 and 4.2.2).
    const QUERY: &[u8] = b"\0\x16\0\x43\0\0\0\x01\0\0\0\0\0\0\x04site\0\0\x01\0\x01";
    let host = Host::start(rig, Port::Created(Kind::Tap), "")?;
    max_time([NETWORK.gateways()[0], [127, 0, 0, 11].into()], |address| {
        let server = SocketAddr::new(address, 53);
        in_netns(host.testbed.containers[0].netns(), server, &|| {
            let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(QUERY)?;
            stream.shutdown(net::Shutdown::Write)?;
            let started = Instant::now();
            stream.read_to_end(&mut Vec::new())?;
            Ok(started.elapsed())
        })
    })
}

pub(super) struct Host<'a> {
    rig: &'a Rig<'a>,
    switch: Option<Switch>,
    config: String,
    pub(super) testbed: Testbed<'a>,
    pub(super) host: Container,
    pub(super) api: PathBuf,
}

impl<'a> Host<'a> {
    /// Starts heddle with `extra_config` at the end of its configuration, and waits until it
    /// forwards.
    pub(super) fn start(rig: &'a Rig<'a>, port: Port, extra_config: &str) -> Result<Self> {
        let mut host = Self::new(rig)?;
        let ports = [host.prepare_port(port, 0)?, host.prepare_port(port, 1)?].concat();
        host.config += &(NETWORK.to_toml(&[]) + &ports + extra_config);
        host.start_heddle()?;
        rig.time_to_reach(&host.testbed.pair(false))?;
        Ok(host)
    }

    /// Renames the second port's device until heddle misses it. Returns the time from its return
    /// until it forwards.
    pub(super) fn hide_and_restore_device(&self) -> Result<Duration> {
        self.host.run("ip", "link set near1 name renamed")?;
        self.rig.wait_until_shown(&self.api, "ports", "there is no device")?;
        self.host.run("ip", "link set renamed name near1")?;
        self.rig.time_to_reach(&self.testbed.pair(false))
    }

    /// heddle's CPU time so far; `None` if it does not run.
    pub(super) fn cpu_time(&self) -> Option<Duration> {
        dataplane::procfs::cpu_time(self.switch.as_ref()?.pid())
    }

    fn new(rig: &'a Rig<'a>) -> Result<Self> {
        let testbed = Testbed::new(&rig.lab, rig.heddle, "site", rig.cores[1])?;
        let host = rig.lab.container("host")?;
        let config = network::host_toml(&rig.lab, &host, &[]) + "memory = \"128MiB\"\n";
        Ok(Self { rig, switch: None, config, testbed, api: network::api(&rig.lab, &host), host })
    }

    /// Prepares a container's device, and returns its `[[port]]` table for the configuration file.
    fn prepare_port(&self, port: Port, member: u8) -> Result<String> {
        let container = &self.testbed.containers[usize::from(member)];
        let io_mode = match port {
            Port::Created(kind) => return Ok(network::port(&NETWORK, kind, member, container)),
            Port::Existing(io) => io,
        };
        let (mac, [ipv4, ipv6]) = (self.add_veth(member)?, NETWORK.addresses(member));
        Ok(format!(
            "[[port]]\nnetwork = \"site\"\nname = \"p{member}\"\nkind = \"device\"\nio = \"{io_mode}\"\n\
             device = \"near{member}\"\nmac = \"{mac}\"\naddress = [\"{ipv4}\", \"{ipv6}\"]\n"
        ))
    }

    /// Connects a container to the host's device `nearN`, and returns the container's MAC address.
    fn add_veth(&self, member: u8) -> Result<String> {
        let container = &self.testbed.containers[usize::from(member)];
        let (mac, netns) = (format!("02:67:00:00:00:{member:02x}"), container.netns_name());
        let peer_args = format!("peer name {DEVICE} address {mac} netns {netns}");
        self.host.run("ip", &format!("link add near{member} up type veth {peer_args}"))?;
        let [ipv4, ipv6] =
            NETWORK.addresses(member).map(|net| format!("address add {net} dev {DEVICE}"));
        container.run("ip", &format!("link set {DEVICE} up; {ipv4}; {ipv6} nodad"))?;
        Ok(mac)
    }

    fn start_heddle(&mut self) -> Result<()> {
        self.switch =
            Some(Switch::start(&self.rig.lab, &self.host, self.rig.heddle, &self.config)?);
        Ok(())
    }

    fn stop_heddle(&mut self, shutdown: Shutdown) -> Result<()> {
        self.switch.take().map_or(Ok(()), shutdown)
    }

    fn start_probes(&self, [ipv4, ipv6]: [IpAddr; 2]) -> Result<[Probe; 2]> {
        let start = |address| Probe::start(self.rig, &Pair { address, ..self.testbed.pair(false) });
        Ok([start(ipv4)?, start(ipv6)?])
    }
}
