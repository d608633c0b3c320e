//! Seeded layouts of guests and LANs, and sequences of events. Linux bridges and the kernel's VXLAN
//! give the expected value: which station receives which frame, and how often. `HEDDLE_SEED`
//! selects other layouts.

mod layout;
mod worlds;

use self::layout::{Kind, Layout, Station};
use self::worlds::{HeddleWorld, KernelWorld, World};
use super::*;

const EVENTS: usize = 12;
const FRAMES_PER_EVENT: usize = 40;
const MARK: &[u8; 4] = b"case";
const EVERYONE: raw::MacAndIp = (MacAddr(BROADCAST), IpAddr::V4(Ipv4Addr::BROADCAST));

/// The receiving station, the VLAN and the frame of each delivery.
type Deliveries = Vec<(u8, u16, Vec<u8>)>;

struct Run<'a> {
    layout: Layout,
    random: Random,
    /// The kernel's, and heddle's.
    worlds: [Box<dyn World + 'a>; 2],
    /// The host of each running station, by its number.
    running: BTreeMap<u8, usize>,
    /// The first frame after each station's last start. An earlier one may still have been on its
    /// way to that host.
    first_frames: BTreeMap<u8, usize>,
    /// The station that has each VLAN's virtual MAC address.
    masters: BTreeMap<u16, u8>,
    /// For each frame that has been sent, what each world has delivered.
    deliveries: Vec<[Deliveries; 2]>,
    /// The frames that are compared, and whether each is forged.
    checked: Vec<(usize, bool)>,
}

fn addresses(number: u8) -> raw::MacAndIp {
    (mac(number), address(number))
}

fn virtual_addresses(vlan: u16) -> raw::MacAndIp {
    (MacAddr([0, 0, 0x5e, 0, 1, vlan.try_into().unwrap()]), address(200))
}

/// A UDP datagram that may be fragmented, so that its IP identification has to arrive unchanged
/// too.
fn numbered_frame(from: raw::MacAndIp, to: raw::MacAndIp, number: usize) -> Vec<u8> {
    let mut frame =
        udp_frame(from, to, [ECHO_PORT; 2], &[&[0; 20][..], MARK, &number.to_be_bytes()].concat());
    let (mut header, _) = etherparse::Ipv4Header::from_slice(&frame[14..]).unwrap();
    header.dont_fragment = false;
    header.identification = number.try_into().unwrap();
    header.write(&mut &mut frame[14..]).unwrap();
    frame
}

impl Run<'_> {
    fn start_station(&mut self, station: &Station, host: usize) {
        self.worlds.iter_mut().for_each(|world| world.attach(station, host));
        self.running.insert(station.number, host);
        self.first_frames.insert(station.number, self.deliveries.len());
        for vlan in &station.vlans {
            self.announce(station.number, *vlan, addresses(station.number));
        }
    }

    fn stop_station(&mut self, number: u8) {
        self.worlds.iter_mut().for_each(|world| world.detach(number));
        self.running.remove(&number);
        self.masters.retain(|_, master| *master != number);
    }

    fn next_event(&mut self) {
        let guests = Vec::from_iter(
            self.layout.stations.iter().filter(|station| station.kind == Kind::Guest),
        );
        let guest = self.random.choose(&guests).clone();
        let (number, vlan) = (guest.number, self.random.choose(&guest.vlans));
        match (self.running.get(&number).copied(), self.random.below(4)) {
            (None, _) => {
                let host = self.random.choose(&guest.hosts);
                println!("{number} starts on host {host}");
                self.start_station(&guest, host);
            }
            (Some(_), 0) => {
                println!("{number} stops");
                self.stop_station(number);
            }
            (Some(_), 1) if !self.layout.checks_sources_of(number) => {
                println!("{number} takes the virtual MAC address of VLAN {vlan}");
                self.masters.insert(vlan, number);
                self.announce(number, vlan, virtual_addresses(vlan));
            }
            (Some(old_host), _) => {
                let host = guest.other_host(old_host);
                println!("{number} migrates to host {host}");
                self.stop_station(number);
                self.start_station(&guest, host);
            }
        }
    }

    /// Repeats a station's broadcast until it reaches all others in its VLAN, and their replies
    /// reach only that station.
    fn announce(&mut self, number: u8, vlan: u16, source: raw::MacAndIp) {
        let others = self.neighbors(number, vlan);
        let mut rounds = Vec::new();
        wait_within("the new location is known", CONVERGENCE_TIMEOUT, || {
            let broadcast = self.send(number, vlan, source, EVERYONE);
            let replies =
                others.iter().map(|other| self.send(*other, vlan, addresses(*other), source));
            rounds.push((broadcast, Vec::from_iter(replies)));
            self.collect();
            rounds.iter().any(|(broadcast, replies)| {
                self.has_reached(*broadcast, &others)
                    && replies.iter().all(|reply| self.has_reached(*reply, &[number]))
            })
        });
    }

    fn has_reached(&self, frame: usize, stations: &[u8]) -> bool {
        self.deliveries[frame]
            .iter()
            .all(|deliveries| deliveries.iter().map(|delivery| &delivery.0).eq(stations))
    }

    fn send_random_frame(&mut self) {
        let sender = self.random.choose(&Vec::from_iter(self.running.keys().copied()));
        let vlan = self.random.choose(&self.layout.station(sender).vlans);
        let others = self.neighbors(sender, vlan);
        if others.is_empty() {
            return;
        }
        let other = self.random.choose(&others);
        let master = self.masters.get(&vlan).copied();
        let is_checked = self.layout.checks_sources_of(sender);
        let source = match self.random.below(8) {
            0 => (mac(sender), address(199)),
            1 if is_checked || master == Some(sender) => {
                if is_checked {
                    (mac(199), address(sender))
                } else {
                    virtual_addresses(vlan)
                }
            }
            _ => addresses(sender),
        };
        let destination = match self.random.below(8) {
            0 => EVERYONE,
            1 => (MacAddr([1, 0, 0x5e, 0, 0, 18]), ip("224.0.0.18")),
            2 | 3 if master.is_some_and(|master| master != sender) => virtual_addresses(vlan),
            _ => addresses(other),
        };
        let frame = self.send(sender, vlan, source, destination);
        self.checked.push((frame, is_checked && source != addresses(sender)));
    }

    /// Sends a new frame in both worlds, and returns its number.
    fn send(&mut self, sender: u8, vlan: u16, from: raw::MacAndIp, to: raw::MacAndIp) -> usize {
        let number = self.deliveries.len();
        let frame = numbered_frame(from, to, number);
        self.deliveries.push(Default::default());
        self.worlds.iter().for_each(|world| world.send(sender, vlan, &frame));
        number
    }

    fn collect(&mut self) {
        for (index, world) in self.worlds.iter_mut().enumerate() {
            for delivery in world.take_deliveries() {
                let (rest, number) = delivery.2.split_last_chunk().unwrap();
                let number = usize::from_be_bytes(*number);
                if rest.ends_with(MARK) && number >= self.first_frames[&delivery.0] {
                    let deliveries = &mut self.deliveries[number][index];
                    deliveries.push(delivery);
                    deliveries.sort();
                }
            }
        }
    }

    /// Describes the first frame that the kernel has not delivered yet, or that heddle has
    /// delivered differently.
    fn first_difference(&mut self) -> Option<String> {
        self.collect();
        self.checked.iter().find_map(|(frame, is_forged)| {
            let [kernel, heddle] = &self.deliveries[*frame];
            let is_expected = if *is_forged { heddle.is_empty() } else { heddle == kernel };
            (kernel.is_empty() || !is_expected).then(|| {
                let receivers = [kernel, heddle].map(|deliveries| {
                    Vec::from_iter(deliveries.iter().map(|(station, vlan, _)| (station, vlan)))
                });
                let frames = [kernel, heddle].map(|deliveries| deliveries.first());
                format!("frame {frame}, forged: {is_forged}, kernel and heddle: {receivers:?}, {frames:02x?}")
            })
        })
    }

    /// The other running stations in a VLAN.
    fn neighbors(&self, number: u8, vlan: u16) -> Vec<u8> {
        let others = self.running.keys().copied().filter(|other| *other != number);
        others.filter(|other| self.layout.station(*other).vlans.contains(&vlan)).collect()
    }
}

fn compare(fabric: Fabric, anti_spoof: bool) {
    let first_seed = env_number("HEDDLE_SEED", 67);
    for seed in first_seed..first_seed + short_or_full(2, 20) {
        let mut random = Random::new(2 * seed + u64::from(anti_spoof));
        let layout = Layout::generate(&mut random, fabric, anti_spoof);
        println!("HEDDLE_SEED={seed}: {layout:?}");
        let testbed = Testbed::empty();
        let mut run = Run {
            worlds: [
                Box::new(KernelWorld::build(&testbed, &layout)),
                Box::new(HeddleWorld::build(&testbed, &layout)),
            ],
            layout,
            random,
            running: BTreeMap::new(),
            first_frames: BTreeMap::new(),
            masters: BTreeMap::new(),
            deliveries: Vec::new(),
            checked: Vec::new(),
        };
        for station in run.layout.stations.clone() {
            run.start_station(&station, station.hosts[0]);
        }
        for _ in 0..EVENTS {
            run.next_event();
            println!("frames from {}", run.deliveries.len());
            (0..FRAMES_PER_EVENT).for_each(|_| run.send_random_frame());
            wait_for_eq("the same frames reach the same stations", &None, || {
                run.first_difference()
            });
        }
        assert!(run.checked.len() > FRAMES_PER_EVENT);
    }
}

#[test]
fn lan_delivers_what_linux_bridges_deliver() {
    compare(Fabric::Lan, false);
}

#[test]
fn static_overlay_delivers_what_kernel_vxlan_delivers() {
    compare(Fabric::StaticOverlay, false);
}

#[test]
fn cluster_delivers_what_kernel_vxlan_delivers() {
    compare(Fabric::Cluster, false);
}

#[test]
fn anti_spoofing_on_a_lan_drops_only_forged_frames() {
    compare(Fabric::Lan, true);
}

#[test]
fn anti_spoofing_on_a_static_overlay_drops_only_forged_frames() {
    compare(Fabric::StaticOverlay, true);
}

#[test]
fn anti_spoofing_in_a_cluster_drops_only_forged_frames() {
    compare(Fabric::Cluster, true);
}
