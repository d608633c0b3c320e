//! Measures restart, upgrade and reconfiguration times on an overlay network between statically
//! configured hosts.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use super::probe::Probe;
use super::rig::{Rig, STOP_METHODS, Shutdown, TIMEOUT, in_netns, max_time};
use crate::lab::overlay::{Encryption, Family, HostKind, Plan, Topology};
use crate::lab::switch::Switch;
use crate::lab::traffic::Pair;
use crate::lab::underlay::{DEVICE, Underlay};
use crate::lab::{Error, Result};

/// Measures the time from heddle's readiness until the overlay forwards again. Returns the worst of
/// three restarts: after a crash, after a clean stop, and after a crash with a changed underlay MAC
/// address.
pub(super) fn restart_time(rig: &Rig<'_>, io: &str) -> Result<Duration> {
    let mut hosts = start(rig, two_host_plan(io))?;
    let probes = start_probes(rig, &hosts)?;
    let shutdowns: [(Shutdown, bool); 3] =
        [(Switch::kill, false), (Switch::stop, false), (Switch::kill, true)];
    max_time(shutdowns, |(shutdown, has_new_mac)| {
        hosts.take(1).map_or(Ok(()), shutdown)?;
        if has_new_mac {
            hosts.host(1).run("ip", &format!("link set {DEVICE} address 02:00:00:00:02:67"))?;
        }
        hosts.launch(&rig.lab, rig.heddle, 1)?;
        let ready_at = Instant::now();
        max_time(&probes, |probe| probe.time_to_arrival(rig, ready_at))
    })
}

/// Measures the time from process start until encrypted traffic flows again: the worse of a restart
/// after SIGKILL and after SIGTERM.
pub(super) fn esp_restart_time(rig: &Rig<'_>) -> Result<Duration> {
    let mut hosts =
        start(rig, Plan { encryption: Some(Encryption::Agreed), ..two_host_plan("udp") })?;
    max_time(STOP_METHODS.into_iter().enumerate(), |(host, shutdown)| {
        hosts.take(host).map_or(Ok(()), shutdown)?;
        let started = Instant::now();
        hosts.launch(&rig.lab, rig.heddle, host)?;
        rig.time_to_reach(&hosts.pair(0, 1, Family::V4)).map(|_| started.elapsed())
    })
}

/// The longest gap in the host's own traffic on an AF_XDP underlay, while heddle crashes, stops and
/// starts.
pub(super) fn host_traffic_gap(rig: &Rig<'_>) -> Result<Duration> {
    let mut hosts = start(rig, two_host_plan("af_xdp"))?;
    let (probe, started) = (Probe::start(rig, &host_pair(&hosts))?, Instant::now());
    for shutdown in STOP_METHODS {
        hosts.take(1).map_or(Ok(()), shutdown)?;
        hosts.launch(&rig.lab, rig.heddle, 1)?;
        time_to_reach(rig, &hosts, 0, 1)?;
    }
    probe.longest_gap(rig, started)
}

/// The longest pause in upgrades of both hosts, with encryption and 100,000 conntrack entries.
pub(super) fn upgrade_pause(rig: &Rig<'_>, io: &str) -> Result<Duration> {
    let mut plan = Plan { encryption: Some(Encryption::Agreed), ..two_host_plan(io) };
    let ports = "{ target = 80, protocol = \"udp\" }, { target = 81, protocol = \"udp\" }";
    plan.settings.more = service_toml(&plan, ports) + "idle = { udp = \"5m\" }\n";
    let mut hosts = start(rig, plan)?;
    let vip_socket = |port| SocketAddr::from((VIP, port));
    rig.wait("100,000 connections", &mut || {
        in_netns(hosts.container(0).netns(), vip_socket(80), &|| {
            for socket in (1024..=u16::MAX).flat_map(|port| UdpSocket::bind(("0.0.0.0", port))) {
                socket.send_to(&[0], vip_socket(80))?;
                socket.send_to(&[0], vip_socket(81))?;
            }
            Ok(())
        })?;
        Ok(rig.show(hosts.api(0), "connections")?["omitted"].as_u64() >= Some(100_000))
    })?;
    let _traffic = start_probes(rig, &hosts)?;
    let api_sockets = [0, 1].map(|host| hosts.api(host).to_owned());
    max_time(api_sockets.iter().zip(hosts.switches()), |(api, switch)| rig.upgrade(api, switch))
}

/// The time from the reload that moves a container to another host until containers on all hosts
/// reach it.
pub(super) fn container_move_time(rig: &Rig<'_>) -> Result<Duration> {
    let mut hosts = start(rig, two_host_plan("udp").host(HostKind::Heddle, 2))?;
    max_time([1, 0], |host| {
        hosts.relocate(&rig.lab, 3, host)?;
        (0..3).map(|client| time_to_reach(rig, &hosts, client, 3)).sum()
    })
}

/// The time from the reload that changes a host's address until the containers reach each other
/// again.
pub(super) fn address_change_time(rig: &Rig<'_>, io: &str) -> Result<Duration> {
    let mut plan = two_host_plan(io);
    let mut hosts = start(rig, plan.clone())?;
    let address = plan.underlay.address(6);
    hosts.host(1).run("ip", &format!("address add {address}/24 dev {DEVICE}"))?;
    rig.time_to_reach(&Pair { address, ..host_pair(&hosts) })?;
    plan.renumbered.insert(1, address);
    hosts.replan(plan)?;
    let reload_time = rig.wait_until_shown(hosts.api(0), "peers", &address.to_string())?;
    Ok(reload_time + time_to_reach(rig, &hosts, 0, 1)?)
}

/// The time from restoring the underlay's IP address to the first packet, whether or not heddle had
/// noticed its removal.
pub(super) fn address_recovery_time(rig: &Rig<'_>, io: &str) -> Result<Duration> {
    let mut plan = two_host_plan(io);
    plan.settings.finds_address = true;
    let (address, hosts) = (plan.host_address(0), start(rig, plan)?);
    let probe = Probe::start(rig, &hosts.pair(0, 1, Family::V4))?;
    max_time([false, true], |is_noticed| {
        hosts.host(0).run("ip", &format!("address flush dev {DEVICE}"))?;
        if is_noticed {
            rig.wait_until_shown(hosts.api(0), "ports", "no address")?;
        }
        hosts.host(0).run("ip", &format!("address add {address}/24 dev {DEVICE}"))?;
        probe.time_to_arrival(rig, Instant::now())
    })
}

/// Measures the longest traffic gap while the underlay changes to AF_XDP (when the first port is
/// published) and back (when it is removed).
pub(super) fn port_publishing_gap(
    rig: &Rig<'_>,
    encryption: Option<Encryption>,
) -> Result<Duration> {
    let mut plan = Plan { encryption, ..two_host_plan("auto") };
    plan.settings.underlay += "direct_return = true\n";
    let mut hosts = start(rig, plan.clone())?;
    let (probes, started) = (start_probes(rig, &hosts)?, Instant::now());
    let published_toml = service_toml(&plan, "{ target = 80, published = 8080 }");
    for (tables, io) in [(published_toml, "\"af_xdp"), (String::new(), "\"udp (")] {
        plan.settings.more = tables;
        hosts.replan(plan.clone())?;
        for host in [0, 1] {
            rig.wait_until_shown(hosts.api(host), "ports", io)?;
        }
    }
    max_time(&probes, |probe| probe.longest_gap(rig, started))
}

/// The mean time between new outbound SAs, with a rotation time of one second.
pub(super) fn mean_rekey_interval(rig: &Rig<'_>) -> Result<Duration> {
    const REKEY_COUNT: u32 = 5;
    let mut plan = Plan { encryption: Some(Encryption::Agreed), ..two_host_plan("udp") };
    plan.settings.more = "[encryption]\nrotate = { time = \"1s\" }\n".to_owned();
    let hosts = start(rig, plan)?;
    let _traffic = start_probes(rig, &hosts)?;
    let outbound_spi = || -> Result<_, Error> {
        let report = rig.show(hosts.api(0), "sas")?;
        let mut sas = report["sas"].as_array().into_iter().flatten();
        Ok(sas.find(|sa| sa["direction"] == "out").map(|sa| sa["spi"].clone()))
    };
    let wait_for_rekey = || {
        let old_spi = outbound_spi()?;
        rig.wait("a new SA", &mut || Ok(outbound_spi()? != old_spi))
    };
    wait_for_rekey()?;
    let started = Instant::now();
    (0..REKEY_COUNT).try_for_each(|_| wait_for_rekey().map(drop))?;
    Ok(started.elapsed() / REKEY_COUNT)
}

/// The longest time until the key exchange has closed a connection from an address of no peer.
pub(super) fn key_refusal_time(rig: &Rig<'_>) -> Result<Duration> {
    const KEY_EXCHANGE_PORT: u16 = 7947;
    let plan = Plan { encryption: Some(Encryption::Agreed), ..two_host_plan("udp") };
    let hosts = start(rig, plan)?;
    let server = SocketAddr::new(hosts.plan().host_address(0), KEY_EXCHANGE_PORT);
    max_time(0..257, |_| {
        in_netns(hosts.host(0).netns(), server, &|| {
            let started = Instant::now();
            let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.read_to_end(&mut Vec::new())?;
            Ok(started.elapsed())
        })
    })
}

/// A topology of two heddle hosts whose containers use TAP devices, so that no flow is offloaded to
/// the kernel.
pub(super) fn two_host_plan(io: &str) -> Plan {
    let mut plan = Plan::pair("", Underlay::default(), [HostKind::Heddle; 2]);
    plan.settings.underlay = format!("io = \"{io}\"\n");
    plan
}

/// Starts the hosts, and waits until the first two containers reach each other.
pub(super) fn start(rig: &Rig<'_>, plan: Plan) -> Result<Topology> {
    let hosts = Topology::start(&rig.lab, rig.heddle, plan)?;
    if hosts.plan().encryption.is_some() {
        for host in [0, 1] {
            rig.wait_until_shown(hosts.api(host), "sas", "\"out\"")?;
        }
    }
    time_to_reach(rig, &hosts, 0, 1)?;
    Ok(hosts)
}

/// The time until one container reaches another over IPv4 and IPv6.
fn time_to_reach(rig: &Rig<'_>, hosts: &Topology, from: usize, to: usize) -> Result<Duration> {
    Family::BOTH.into_iter().map(|family| rig.time_to_reach(&hosts.pair(from, to, family))).sum()
}

/// Starts UDP flows to the second container over IPv4 and IPv6, and one flow in the reverse
/// direction.
fn start_probes(rig: &Rig<'_>, hosts: &Topology) -> Result<[Probe; 3]> {
    let start = |from: usize, family| Probe::start(rig, &hosts.pair(from, 1 - from, family));
    Ok([start(0, Family::V4)?, start(0, Family::V6)?, start(1, Family::V4)?])
}

fn host_pair(hosts: &Topology) -> Pair<'_> {
    let [client, server] = [0, 1].map(|host| hosts.host(host).netns());
    Pair { client, server, address: hosts.plan().host_address(1) }
}

/// The `[[service]]` table of a service whose backend is the second container.
fn service_toml(plan: &Plan, ports: &str) -> String {
    let [backend, _] = plan.addresses(1);
    format!(
        "[[service]]\nname = \"front\"\nnetwork = \"web\"\nvip = \"{VIP}\"\nports = [{ports}]\n\
         backends = [{{ address = \"{backend}\" }}]\n"
    )
}

const VIP: Ipv4Addr = Ipv4Addr::new(10, 200, 1, 200);
