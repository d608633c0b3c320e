//! A layout built twice: from the kernel's devices, and with heddle.

use tests::raw::{C_TAG, tagged};

use super::layout::NATIVE;
use super::*;

/// The frames of this interface are untagged.
pub(super) trait World {
    fn attach(&mut self, station: &Station, host: usize);
    fn detach(&mut self, station: u8);
    fn send(&self, station: u8, vlan: u16, frame: &[u8]);
    fn take_deliveries(&mut self) -> Deliveries;
}

/// Each host and the LAN have one bridge for each VLAN, and a trunk is one TAP on each of those.
/// That needs no 802.1Q in the kernel.
pub(super) struct KernelWorld {
    hosts: Vec<Container>,
    lan: Container,
    taps: BTreeMap<(u8, u16), Tap>,
}

impl KernelWorld {
    pub(super) fn build(testbed: &Testbed<()>, layout: &Layout) -> Self {
        let lan = testbed.add_namespace("linux-lan");
        let hosts = Vec::from_iter(
            (0..layout.host_count).map(|host| testbed.add_namespace(&format!("linux-{host}"))),
        );
        for vlan in &layout.vlans {
            lan.exec(&format!("ip link add br{vlan} up type bridge"));
            for (index, host) in hosts.iter().enumerate() {
                let cable = format!("type veth peer name eth{vlan} netns {}", host.netns_name());
                lan.exec(&format!("ip link add port{index}.{vlan} up master br{vlan} {cable}"));
                host.sh(&format!("ip link add br{vlan} up type bridge; ip link set eth{vlan} up"));
                if layout.fabric == Fabric::Lan {
                    host.exec(&format!("ip link set eth{vlan} master br{vlan}"));
                    continue;
                }
                add_addresses(host, &format!("eth{vlan}"), &[Site::address(index)]);
                host.exec(&format!(
                    "ip link add vx up master br{vlan} type vxlan id 5000 dstport 4789"
                ));
                for peer in (0..hosts.len()).filter(|peer| *peer != index).map(Site::address) {
                    host.exec(&format!("bridge fdb append 00:00:00:00:00:00 dev vx dst {peer}"));
                }
            }
        }
        Self { hosts, lan, taps: BTreeMap::new() }
    }
}

impl World for KernelWorld {
    fn attach(&mut self, station: &Station, host: usize) {
        let namespace = if station.kind == Kind::OnLan { &self.lan } else { &self.hosts[host] };
        for vlan in &station.vlans {
            let tap = bridged_tap(
                namespace,
                &format!("tap{}.{vlan}", station.number),
                &format!("br{vlan}"),
            );
            self.taps.insert((station.number, *vlan), tap);
        }
    }

    fn detach(&mut self, station: u8) {
        self.taps.retain(|(number, _), _| *number != station);
    }

    fn send(&self, station: u8, vlan: u16, frame: &[u8]) {
        self.taps[&(station, vlan)].send(frame).unwrap();
    }

    fn take_deliveries(&mut self) -> Deliveries {
        let mut deliveries = Vec::new();
        for ((station, vlan), tap) in &self.taps {
            deliveries.extend(tap.take_frames().into_iter().map(|frame| (*station, *vlan, frame)));
        }
        deliveries
    }
}

pub(super) struct HeddleWorld<'a> {
    hosts: Hosts<'a>,
    /// Each running station's TAP, and the VLAN that is untagged on it.
    taps: BTreeMap<u8, (Tap, u16)>,
    is_cluster: bool,
    /// The guest that has started last in a cluster, and the host that it does not run on.
    last_move: Option<(u8, usize)>,
    move_count: usize,
}

impl<'a> HeddleWorld<'a> {
    pub(super) fn build(testbed: &'a Testbed<()>, layout: &Layout) -> Self {
        let flags = format!("{SUBNET} --anti-spoof={}", layout.anti_spoof);
        let is_static = layout.fabric == Fabric::StaticOverlay;
        let learning = if is_static && !layout.anti_spoof { "--learning" } else { "" };
        let hosts = Hosts::with_network(
            testbed,
            layout.fabric,
            layout.host_count,
            &format!("{flags} {learning}"),
        );
        for client in (0..layout.host_count).map(|host| hosts.on(host)) {
            if let [native, first, .., last] = layout.vlans[..] {
                let create = "network create --driver vlan --parent eth0";
                client.run(&format!("{create} trunk --native {native} --trunk {first}-{last}"));
                for vlan in first..=last {
                    client.run(&format!("{create} vlan{vlan} --vlan {vlan} {flags}"));
                }
            }
        }
        for station in &layout.stations {
            create_ports(&hosts, layout, station);
            let ports =
                if station.kind == Kind::Guest { &station.hosts[..] } else { &station.hosts[..1] };
            for host in (0..layout.host_count)
                .filter(|host| is_static && layout.anti_spoof && !ports.contains(host))
            {
                hosts.add_remote(host, station.number, station.hosts[0]);
            }
        }
        let is_cluster = layout.fabric == Fabric::Cluster;
        Self { hosts, taps: BTreeMap::new(), is_cluster, last_move: None, move_count: 0 }
    }

    /// Waits until all hosts know that the last guest has left its other host. If it returned
    /// sooner, a host could forward to it by the old record, and then apply the withdrawal.
    fn finish_last_move(&mut self) {
        let Some((number, old_host)) = self.last_move.take() else { return };
        let old_host = self.hosts.on(old_host);
        wait_until("the old host has released the guest", || {
            let reason = old_host.port(&format!("vm{number}")).reason;
            reason.is_some_and(|reason| reason.starts_with("standby"))
        });
        // A host's records in a network are applied in order, so this one follows the withdrawal.
        self.move_count += 1;
        let table = format!("/v1/networks/vms/records/move-{}", self.move_count);
        old_host.request("PUT", &format!("{table}/done"), r#"{ "value": "" }"#).unwrap();
        for host in (0..self.hosts.hosts.len()).map(|host| self.hosts.on(host)) {
            wait_until("every host has the withdrawal", || {
                host.request("GET", &table, "").unwrap()["records"] != json!([])
            });
        }
    }
}

fn create_ports(hosts: &Hosts<'_>, layout: &Layout, station: &Station) {
    let (number, [host, second_host]) = (station.number, station.hosts);
    let mut flags = match station.vlans[..] {
        [NATIVE] => "--network vms".to_owned(),
        [vlan] => format!("--network vlan{vlan}"),
        _ => "--network trunk".to_owned(),
    };
    let has_address = !station.is_trunk() && (station.kind == Kind::Guest || layout.anti_spoof);
    flags += &if has_address {
        format!(" --address {}", address(number))
    } else {
        " --allocate=false".to_owned()
    };
    match station.kind {
        Kind::Guest => {
            hosts.create_port(host, number, &flags);
            hosts.prepare_move(&format!("vm{number}"), host, second_host).unwrap();
        }
        Kind::BehindCard => {
            let cable =
                format!("type veth peer name eth{number} netns {}", hosts.hosts[host].netns_name());
            hosts.lan.exec(&format!("ip link add br{number} up type bridge"));
            hosts.lan.exec(&format!("ip link add port{number} up master br{number} {cable}"));
            hosts.hosts[host].exec(&format!("ip link set eth{number} up"));
            if has_address {
                flags += &format!(" --mac {}", mac(number));
            }
            hosts.on(host).run(&format!(
                "endpoint create vm{number} --kind device --device eth{number} {flags}"
            ));
        }
        Kind::OnLan => {}
    }
}

impl World for HeddleWorld<'_> {
    fn attach(&mut self, station: &Station, host: usize) {
        self.finish_last_move();
        if self.is_cluster && station.kind == Kind::Guest {
            self.last_move = Some((station.number, station.other_host(host)));
        }
        let name = format!("hdv-vm{}", station.number);
        let tap = match station.kind {
            Kind::Guest => Tap::open(&self.hosts.hosts[host], &name).unwrap(),
            Kind::BehindCard => {
                bridged_tap(&self.hosts.lan, &name, &format!("br{}", station.number))
            }
            Kind::OnLan => bridged_tap(&self.hosts.lan, &name, "br0"),
        };
        self.taps.insert(station.number, (tap, station.vlans[0]));
    }

    fn detach(&mut self, station: u8) {
        self.taps.remove(&station);
    }

    fn send(&self, station: u8, vlan: u16, frame: &[u8]) {
        let (tap, untagged) = &self.taps[&station];
        let tag = (vlan != *untagged).then_some((C_TAG, vlan));
        tap.send(&tagged(&frame[..12], tag.as_slice(), &frame[12..])).unwrap();
    }

    fn take_deliveries(&mut self) -> Deliveries {
        let mut deliveries = Vec::new();
        for (station, (tap, untagged)) in &self.taps {
            for mut frame in tap.take_frames() {
                let mut vlan = *untagged;
                if frame[12..14] == C_TAG.to_be_bytes() {
                    vlan = u16::from_be_bytes([frame[14], frame[15]]);
                    assert_ne!(vlan, *untagged, "station {station} gets this VLAN untagged");
                    frame.drain(12..16);
                }
                deliveries.push((*station, vlan, frame));
            }
        }
        deliveries
    }
}

fn bridged_tap(namespace: &Container, name: &str, bridge: &str) -> Tap {
    let tap = Tap::open(namespace, name).unwrap();
    namespace.exec(&format!("ip link set {name} up master {bridge}"));
    tap
}
