//! Deadline measurements on one host with two containers.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use super::probe::Probe;
use super::rig::{Rig, SHUTDOWNS, Shutdown, TIMEOUT, longest, percentile, with_sockets};
use crate::lab::Error;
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

/// The time from process start to the first packet: the best of five starts, after a crash or a stop.
pub(super) fn restart_time(rig: &Rig<'_>, port: Port) -> Result<Duration, Error> {
    let mut host = Host::start(rig, port, "")?;
    let probes = host.start_probes(NETWORK.member_ips(1))?;
    longest(SHUTDOWNS, |shutdown| {
        percentile(0, 5, &mut |_| {
            host.shut_down(shutdown)?;
            // Wait for the worst case: the container's kernel flushes its neighbour table once it detects the loss of carrier.
            rig.wait("the loss of the carrier", &mut || {
                let link = host.testbed.containers[0].netlink(|netlink| netlink.link(DEVICE))?;
                Ok(port != Port::Created(Kind::Tap) || link.is_some_and(|link| !link.running))
            })?;
            let started = Instant::now();
            host.launch()?;
            longest(&probes, |probe| probe.first_after(rig, started))
        })
    })
}

/// The longest forwarding pause in three hot restarts.
pub(super) fn upgrade_pause(rig: &Rig<'_>, port: Port) -> Result<Duration, Error> {
    let mut host = Host::start(rig, port, "")?;
    let _traffic = host.start_probes(NETWORK.member_ips(1))?;
    longest(&mut host.switch, |switch| longest(0..3, |_| rig.upgrade(&host.api, switch)))
}

/// The time from readiness after a crash to the first packet of a multicast stream.
pub(super) fn multicast_resume_time(rig: &Rig<'_>) -> Result<Duration, Error> {
    Ok(crash_during_multicast(rig)?.2)
}

/// The longest gap in a multicast stream after a crash, until heddle has relearned the group's members.
pub(super) fn multicast_gap(rig: &Rig<'_>) -> Result<Duration, Error> {
    let (host, probes, _) = crash_during_multicast(rig)?;
    let resumed_at = Instant::now();
    rig.wait("the groups' members", &mut || {
        Ok(!rig.show(&host.api, "groups")?.to_string().contains("not_yet_known"))
    })?;
    longest(&probes, |probe| probe.longest_gap(rig, resumed_at))
}

fn crash_during_multicast<'a>(rig: &'a Rig<'a>) -> Result<(Host<'a>, [Probe; 2], Duration), Error> {
    let mut host = Host::start(rig, Port::Created(Kind::VethByPacketSockets), "")?;
    let probes =
        host.start_probes([[239, 67, 67, 67].into(), [0xff05, 0, 0, 0, 0, 0, 0, 0x67].into()])?;
    host.shut_down(Switch::kill)?;
    host.launch()?;
    let ready_at = Instant::now();
    let time = longest(&probes, |probe| probe.first_after(rig, ready_at))?;
    Ok((host, probes, time))
}

/// The longest gap in the host's own traffic on a NIC that it shares with heddle, while heddle starts, reloads, crashes and stops.
pub(super) fn host_traffic_gap(rig: &Rig<'_>, io: &str) -> Result<Duration, Error> {
    let mut host = Host::new(rig)?;
    host.add_veth(1)?;
    let [host_address, _] = NETWORK.addresses(9);
    host.host.run("ip", &format!("address add {host_address} dev near1"))?;
    let [container, lan] = &host.testbed.containers;
    let port = network::port(&NETWORK, Kind::VethByPacketSockets, 0, container);
    host.config += &format!("{}parent = \"near1\"\nio = \"{io}\"\n{port}", NETWORK.tables(&[]));
    let inbound =
        Pair { client: lan.netns(), server: host.host.netns(), address: host_address.addr() };
    let outbound = Pair { client: host.host.netns(), ..host.testbed.pair(false) };
    let probes = [Probe::start(rig, &inbound)?, Probe::start(rig, &outbound)?];
    let started = Instant::now();
    for shutdown in SHUTDOWNS {
        host.launch()?;
        rig.reach(&host.testbed.pair(false))?;
        rig.run(&host.api, "endpoint create extra --network site --kind memory")?;
        rig.run(&host.api, "endpoint rm extra")?;
        host.shut_down(shutdown)?;
    }
    longest(&probes, |probe| probe.longest_gap(rig, started))
}

/// The extra one-way latency over a Linux bridge, for a packet after 50 ms without traffic.
pub(super) fn wake_up_latency(rig: &Rig<'_>) -> Result<Duration, Error> {
    let host = Host::start(rig, Port::Created(Kind::Tap), "")?;
    let baseline = Testbed::new(&rig.lab, rig.heddle, "bridge", rig.cores[1])?;
    let _bridge = LinuxBridge.connect(&baseline)?;
    let round_trip = |pair: Pair<'_>| {
        percentile(50, 31, &mut |_| {
            thread::sleep(Duration::from_millis(50));
            let stats = ping(pair.client, pair.address, 1, 56, rig.lab.cancel())?;
            let time = Duration::from_secs_f64(stats.p50_us / 1e6);
            Ok(if stats.lost() == 0 { time } else { TIMEOUT })
        })
    };
    Ok(round_trip(host.testbed.pair(false))?.saturating_sub(round_trip(baseline.pair(false))?) / 2)
}

/// The time until a gateway resets a connection, right after another network has flooded its own gateway.
pub(super) fn gateway_reset_time(rig: &Rig<'_>, settings: &str) -> Result<Duration, Error> {
    let neighbour = Network { name: "other", number: 8, ..NETWORK };
    let flooder = [rig.lab.container("flooder")?];
    let host =
        Host::start(rig, Port::Created(Kind::Tap), &(neighbour.tables(&flooder) + settings))?;
    let (pair, target) = (host.testbed.pair(false), SocketAddr::new(neighbour.gateways()[0], 67));
    rig.reach(&Pair { client: flooder[0].netns(), address: target.ip(), ..pair })?;
    longest(NETWORK.gateways(), |address| {
        rig.reach(&Pair { address, ..pair })?;
        with_sockets(flooder[0].netns(), target, &|| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            (0..5000).try_for_each(|_| socket.send_to(&[0], target).map(drop))
        })?;
        let (closed_port, started) = (SocketAddr::new(address, 80), Instant::now());
        let expect_reset = || match TcpStream::connect_timeout(&closed_port, TIMEOUT) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
            result => result.and(Err(io::Error::other("the port is open"))),
        };
        with_sockets(pair.client, closed_port, &expect_reset)?;
        Ok(started.elapsed())
    })
}

/// The time from a missing device's return to the first echo reply through it.
pub(super) fn device_recovery_time(rig: &Rig<'_>, io: &'static str) -> Result<Duration, Error> {
    let host = Host::start(rig, Port::Existing(io), "")?;
    host.host.run("ip", "link set near1 name renamed")?;
    rig.wait_until_shown(&host.api, "ports", "there is no device")?;
    host.host.run("ip", "link set renamed name near1")?;
    rig.reach(&host.testbed.pair(false))
}

/// A host with two containers on a bridge network.
pub(super) struct Host<'a> {
    rig: &'a Rig<'a>,
    switch: Option<Switch>,
    config: String,
    pub(super) testbed: Testbed<'a>,
    pub(super) host: Container,
    pub(super) api: PathBuf,
}

impl<'a> Host<'a> {
    /// Starts heddle with `extra_config` at the end of its configuration, and waits until it forwards.
    pub(super) fn start(rig: &'a Rig<'a>, port: Port, extra_config: &str) -> Result<Self, Error> {
        let mut host = Self::new(rig)?;
        let ports = [host.prepare_port(port, 0)?, host.prepare_port(port, 1)?].concat();
        host.config += &(NETWORK.tables(&[]) + &ports + extra_config);
        host.launch()?;
        rig.reach(&host.testbed.pair(false))?;
        Ok(host)
    }

    fn new(rig: &'a Rig<'a>) -> Result<Self, Error> {
        let testbed = Testbed::new(&rig.lab, rig.heddle, "site", rig.cores[1])?;
        let host = rig.lab.container("host")?;
        let config = network::host_toml(&rig.lab, &host, &[]) + "memory = \"128MiB\"\n";
        Ok(Self { rig, switch: None, config, testbed, api: network::api(&rig.lab, &host), host })
    }

    /// Prepares a container's device, and returns its `[[port]]` table for the configuration file.
    fn prepare_port(&self, port: Port, member: u8) -> Result<String, Error> {
        let container = &self.testbed.containers[usize::from(member)];
        let io = match port {
            Port::Created(kind) => return Ok(network::port(&NETWORK, kind, member, container)),
            Port::Existing(io) => io,
        };
        let (mac, [ipv4, ipv6]) = (self.add_veth(member)?, NETWORK.addresses(member));
        Ok(format!(
            "[[port]]\nnetwork = \"site\"\nname = \"p{member}\"\nkind = \"device\"\nio = \"{io}\"\n\
             device = \"near{member}\"\nmac = \"{mac}\"\naddress = [\"{ipv4}\", \"{ipv6}\"]\n"
        ))
    }

    /// Connects a container to the host's device `nearN`, and returns the container's MAC address.
    fn add_veth(&self, member: u8) -> Result<String, Error> {
        let container = &self.testbed.containers[usize::from(member)];
        let (mac, netns) = (format!("02:67:00:00:00:{member:02x}"), container.netns_name());
        let peer = format!("peer name {DEVICE} address {mac} netns {netns}");
        self.host.run("ip", &format!("link add near{member} up type veth {peer}"))?;
        let [ipv4, ipv6] =
            NETWORK.addresses(member).map(|net| format!("address add {net} dev {DEVICE}"));
        container.run("ip", &format!("link set {DEVICE} up; {ipv4}; {ipv6} nodad"))?;
        Ok(mac)
    }

    fn launch(&mut self) -> Result<(), Error> {
        self.switch =
            Some(Switch::start(&self.rig.lab, &self.host, self.rig.heddle, &self.config)?);
        Ok(())
    }

    fn shut_down(&mut self, shutdown: Shutdown) -> Result<(), Error> {
        self.switch.take().map_or(Ok(()), shutdown)
    }

    fn start_probes(&self, [ipv4, ipv6]: [IpAddr; 2]) -> Result<[Probe; 2], Error> {
        let start = |address| Probe::start(self.rig, &Pair { address, ..self.testbed.pair(false) });
        Ok([start(ipv4)?, start(ipv6)?])
    }
}
