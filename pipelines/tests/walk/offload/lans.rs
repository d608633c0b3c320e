//! Offload between three LAN ports, with machines that move, and a balancer for them.

use std::collections::{BTreeMap, HashSet};
use std::net::Ipv6Addr;

use pipelines::tables::Features;
use pipelines::tables::services::{ExternalBackend, Lan, Listener, Options, Traffic};
use proptest::prelude::*;
use proptest::sample::select;
use rustix::time::{ClockId, clock_gettime};

use super::SWEEP_INTERVAL;
use super::harness::{Offloaded, shareable_table};
use crate::prelude::*;

const STEPS: usize = 8_000;
const LAN_PORTS: u16 = 3;
/// The last byte of each machine's addresses. The router has clients behind it.
const BACKENDS: [u8; 2] = [111, 112];
const NEIGHBORS: [u8; 2] = [121, 122];
const ROUTER: u8 = 123;
const MACHINES: [u8; 5] = [111, 112, 121, 122, ROUTER];
const BACKEND_PORT: u16 = 8080;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Dnat,
    Masquerade,
    Direct,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    /// The machine that it is, or the router.
    machine: u8,
    socket: (IpAddr, u16),
    is_tcp: bool,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Request(Client, u8),
    Reply(Client, u8),
    /// A packet between two machines, with its IP version, destination port and TCP flags.
    Bridged([u8; 2], bool, u16, Option<u8>),
    /// A machine sends from another port from now on.
    Move(u8, u16),
    Change(Change),
    Pause(Duration),
    /// Revokes the flows of single connections.
    Evict,
}

#[derive(Debug, Clone, Copy)]
enum Change {
    Reset,
    Weights([u16; 2]),
    UdpTimeout,
    OverLimit,
    Block(u16),
    Mtu(u16),
}

/// The tables' contents, and each backend's counters.
struct Balancer {
    mode: Mode,
    traffic: [Arc<Traffic>; 2],
}

/// A switch with offload, and one without.
struct Switches {
    offloaded: Offloaded,
    reference: Bench,
    balancers: [Balancer; 2],
    ports: BTreeMap<u8, u16>,
    /// Each client's last packet that has left for a backend.
    requests: BTreeMap<Client, Vec<u8>>,
    /// The offloaded packets that each port has sent.
    sent: [u64; LAN_PORTS as usize],
}

#[test]
fn lan_ports_and_their_balancer_forward_as_the_pipeline_does_while_machines_move() {
    netdev::require_root!();
    for mode in [Mode::Dnat, Mode::Masquerade, Mode::Direct] {
        let mut switches = Switches::new(mode);
        let mut hits = BTreeMap::<&str, usize>::new();
        for (number, step) in samples(any_step()).take(STEPS).enumerate() {
            let is_new = matches!(step, Step::Request(client, _) if !switches.requests.contains_key(&client));
            let result = switches.apply(step);
            let is_hit =
                result.unwrap_or_else(|error| panic!("{mode:?} {number} {step:?}: {error}"));
            let kind = match step {
                Step::Request(Client { is_tcp: true, .. }, _) if is_new => "new TCP",
                Step::Request(..) if is_new => "new UDP",
                Step::Reply(..) => "reply",
                Step::Bridged(..) => "bridged",
                _ => continue,
            };
            *hits.entry(kind).or_default() += usize::from(is_hit);
        }
        let is_expected = |kind| mode != Mode::Direct || kind != "reply";
        assert!(
            hits.iter().all(|(kind, hits)| (*hits > 20) == is_expected(*kind)),
            "{mode:?} {hits:?}"
        );
    }
}

#[test]
fn the_first_frame_of_a_moved_address_revokes_its_flows_and_no_others() {
    netdev::require_root!();
    let mut switches = Switches::new(Mode::Dnat);
    let [moving, staying] = NEIGHBORS;
    let paths = [[moving, ROUTER], [ROUTER, moving], [staying, ROUTER]];
    let are_offloaded = |switches: &mut Switches| {
        paths.map(|path| switches.apply(Step::Bridged(path, false, 80, None)).unwrap())
    };
    switches.ports.extend([(moving, 0), (staying, 0), (ROUTER, 1)]);
    switches.announce_all();
    assert_eq!([(); 2].map(|()| are_offloaded(&mut switches)), [[false; 3], [true; 3]]);
    switches.ports.insert(moving, 2);
    assert_eq!(are_offloaded(&mut switches), [false, false, true]);
    assert_eq!(are_offloaded(&mut switches), [true; 3]);
    switches.apply(Step::Pause(SWEEP_INTERVAL)).unwrap();
}

#[test]
fn flows_of_lan_ports_end_with_the_daemon_and_leave_no_neighbour_entries() {
    netdev::require_root!();
    let mut switches = Switches::new(Mode::Dnat);
    let frame = bridged([NEIGHBORS[0], ROUTER], false, 80, None);
    let port = switches.ports[&NEIGHBORS[0]];
    assert!(!switches.offloaded.send(port, &frame) && switches.offloaded.send(port, &frame));
    // The lease lasts for 30 s after a sweep.
    let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap();
    switches.offloaded.programs.table().lease((now + Duration::from_secs(27)).into());
    assert_eq!(switches.offloaded.run_tc(port, &frame), None);
    let sender = (mac(NEIGHBORS[0]), v4(NEIGHBORS[0]));
    let request = arp(ArpOperation::REQUEST, sender.0, sender, v4(ROUTER));
    assert_eq!(switches.offloaded.run_tc(port, &request), None);
}

#[test]
fn the_kernel_balances_any_number_of_clients_without_further_flows() {
    netdev::require_root!();
    for (mode, is_tcp) in
        [(Mode::Masquerade, true), (Mode::Masquerade, false), (Mode::Direct, true)]
    {
        let mut switches = Switches::new(mode);
        let client = |number: u16| {
            let address = Ipv4Addr::from(0xc612_0000 + u32::from(number));
            Client { machine: ROUTER, socket: (address.into(), 40_000 + number), is_tcp }
        };
        let mut open = |number, pause| {
            let client = client(number);
            let steps = [Step::Request(client, SYN), Step::Reply(client, SYN | ACK)];
            let hits = steps.map(|step| switches.apply(step).unwrap());
            for step in [Step::Request(client, ACK), Step::Request(client, ACK)] {
                switches.apply(step).unwrap();
            }
            if pause {
                switches.apply(Step::Pause(SWEEP_INTERVAL)).unwrap();
            }
            hits == [true, mode != Mode::Direct]
        };
        (0..17).for_each(|number| _ = open(number, true));
        let hits = (17..1_017).filter(|number| open(*number, *number == 1_016)).count();
        // A worker adds an entry whose two buckets or index lines are the same.
        assert!(hits > 980, "{mode:?}: {hits} hits");
        assert!(switches.offloaded.flows() < 100, "{mode:?}: {} flows", switches.offloaded.flows());
    }
}

#[test]
fn datagrams_from_forged_addresses_on_the_link_get_few_flows() {
    netdev::require_root!();
    let mut switches = Switches::new(Mode::Masquerade);
    let offloaded = &mut switches.offloaded;
    for number in 0..2_000_u16 {
        let address = Ipv6Addr::new(0xfd00, 9, 0, 0, 0, 0, 67, number).into();
        let client = Client { machine: ROUTER, socket: (address, 40_000), is_tcp: false };
        offloaded.send(switches.ports[&ROUTER], &client.request(0));
        offloaded.bench.advance_clock(Duration::from_micros(100));
    }
    offloaded.sweep_after(Duration::ZERO);
    assert!((50..=101).contains(&offloaded.flows()), "{} flows", offloaded.flows());
    assert!(!offloaded.flow_entries().any(|entry| entry.is_service_flow()));
}

impl Switches {
    fn new(mode: Mode) -> Self {
        let balancers = [(); 2].map(|()| Balancer { mode, traffic: Default::default() });
        let [bench, mut reference] =
            balancers.each_ref().map(|it| Bench::with(|tables| it.apply(Change::Reset, tables)));
        reference.switch().set_conntrack([67, 257].map(|seed| shareable_table(1 << 14, seed)));
        let offloaded = Offloaded::with_lan_ports(bench, 1 << 14);
        let ports = MACHINES.into_iter().zip([0, 1, 0, 2, 1]).collect();
        let (requests, sent) = Default::default();
        let mut switches = Self { offloaded, reference, balancers, ports, requests, sent };
        switches.announce_all();
        switches
    }

    fn announce_all(&mut self) {
        for machine in MACHINES {
            let sender = (mac(machine), v4(machine));
            self.send(machine, &arp(ArpOperation::REQUEST, sender.0, sender, sender.1)).unwrap();
        }
    }

    /// Returns whether the kernel has forwarded the step's packet.
    fn apply(&mut self, step: Step) -> Result<bool, String> {
        match step {
            Step::Request(client, flags) => {
                let (mut outcome, is_hit) = self.send(client.machine, &client.request(flags))?;
                self.requests.extend(outcome.sent.pop().map(|(_, frame, _)| (client, frame)));
                return Ok(is_hit);
            }
            Step::Reply(client, flags) => {
                let reply = self.requests.get(&client).and_then(|it| client.reply(it, flags));
                let Some((backend, frame)) = reply else { return Ok(false) };
                return Ok(self.send(backend, &frame)?.1);
            }
            Step::Bridged(machines, is_v6, port, flags) => {
                return Ok(self.send(machines[0], &bridged(machines, is_v6, port, flags))?.1);
            }
            Step::Move(machine, port) => {
                self.ports.insert(machine, port);
                return Ok(false);
            }
            Step::Change(change) => {
                self.offloaded.sweep_after(Duration::ZERO);
                self.offloaded.change(|tables| self.balancers[0].apply(change, tables));
                self.reference.change(|tables| self.balancers[1].apply(change, tables));
                let tables = self.reference.tables();
                self.reference.abort_nat(|entry| tables.serves(entry));
            }
            Step::Pause(time) => {
                self.offloaded.sweep_after(Duration::ZERO);
                self.offloaded.sweep_after(time);
                self.reference.advance_clock(time);
            }
            Step::Evict => {
                self.offloaded.sweep_after(Duration::ZERO);
                let entries = self.offloaded.flow_entries();
                entries.filter(|it| it.decision().matched.has_ports()).for_each(|it| it.retire());
            }
        }
        self.compare_state().map(|()| false)
    }

    fn send(&mut self, machine: u8, frame: &[u8]) -> Result<(Outcome, bool), String> {
        let port = self.ports[&machine];
        let expected = self.reference.send(port, frame);
        let kernel_frame = self.offloaded.run_tc(port, frame);
        let is_equal = match (&kernel_frame, &expected.sent[..]) {
            (Some(sent), [(to, only, _)]) => {
                self.sent[usize::from(*to)] += 1;
                only == sent
            }
            (Some(_), _) => false,
            (None, _) => self.offloaded.bench.send(port, frame) == expected,
        };
        if !is_equal {
            return Err(format!("{kernel_frame:02x?}, expected {expected:02x?}"));
        }
        Ok((expected, kernel_frame.is_some()))
    }

    /// Only the ports' counters show where the kernel has sent its packets.
    fn compare_state(&mut self) -> Result<(), String> {
        let sent = Vec::from_iter(self.offloaded.offload_counters().iter().map(|port| port[2]));
        let traffic = self.balancers.each_ref().map(|balancer| {
            balancer.traffic.each_ref().map(|backend| (backend.connections(), backend.bytes()))
        });
        // The entries that are left at later times show their timeouts.
        let entries_of = |bench: &mut Bench| {
            let (now, table) = (bench.now().tick(), &bench.switch().state().connections);
            let after = |seconds| table.iter(now.after(seconds)).map(move |it| (seconds, it));
            let entries = [0, 50, 100].into_iter().flat_map(after);
            HashSet::<_>::from_iter(entries.map(|(seconds, (entry, phase))| {
                let Connection { protocol, client, source, service, backend, mac, .. } = entry;
                (seconds, protocol, [client, service, backend], source, mac, phase as u8)
            }))
        };
        let [offloaded, plain] = [&mut self.offloaded.bench, &mut self.reference].map(entries_of);
        let differences = Vec::from_iter(offloaded.symmetric_difference(&plain));
        if sent == self.sent && traffic[0] == traffic[1] && differences.is_empty() {
            return Ok(());
        }
        Err(format!("sent {sent:?}, expected {:?}; {traffic:?}; {differences:?}", self.sent))
    }
}

impl Client {
    fn request(self, flags: u8) -> Vec<u8> {
        let vip = (ip(VIPS[usize::from(self.socket.0.is_ipv6())]), 80);
        segment([mac(self.machine), GATEWAY], [self.socket, vip], self.is_tcp.then_some(flags), 7)
    }

    /// The backend of a forwarded request and its reply, if that is sent to a LAN port. A backend
    /// reaches a neighbour directly.
    fn reply(self, request: &[u8], flags: u8) -> Option<(u8, Vec<u8>)> {
        let packet = SlicedPacket::from_ethernet(request).ok()?;
        let [client, server]: [IpAddr; 2] = match packet.net? {
            NetSlice::Ipv4(ip) => {
                [ip.header().source(), ip.header().destination()].map(IpAddr::from)
            }
            NetSlice::Ipv6(ip) => {
                [ip.header().source(), ip.header().destination()].map(IpAddr::from)
            }
            NetSlice::Arp(_) => return None,
        };
        let backend = BACKENDS.into_iter().find(|it| ip_of(*it, server.is_ipv6()) == server)?;
        let is_neighbor = client == ip_of(self.machine, client.is_ipv6());
        let macs = [mac(backend), if is_neighbor { mac(self.machine) } else { GATEWAY }];
        let ends = [(server, BACKEND_PORT), (client, source_port(request))];
        Some((backend, segment(macs, ends, self.is_tcp.then_some(flags), 7)))
    }
}

impl Balancer {
    fn apply(&self, change: Change, tables: &mut Tables) {
        match change {
            Change::Reset => {
                add_routing(tables);
                for port in 0..LAN_PORTS {
                    let row = tables.port_mut(port);
                    (row.identity, row.learns, row.mac_limit) = (None, true, u32::MAX);
                    (row.features, row.mtu) = (Features::CARD, Mtu::ETHERNET);
                }
                tables.segment_mut(SECURED).ageing = 300;
                tables.clients_over_limit = Arc::default();
                self.set_services(tables, [1, 1], IdleTimeout::UDP);
            }
            Change::Weights(weights) => self.set_services(tables, weights, IdleTimeout::UDP),
            Change::UdpTimeout => self.set_services(tables, [1, 1], IdleTimeout::at_least(600)),
            Change::OverLimit => {
                let clients = [ip_of(NEIGHBORS[0], false), ip("198.51.100.7")];
                tables.clients_over_limit = Arc::new(clients.map(neighbor).into());
            }
            Change::Block(port) => {
                tables.port_mut(port).features = Features::CARD.or(Features::BLOCKED)
            }
            Change::Mtu(port) => tables.set_mtu(port, 1300),
        }
    }

    fn set_services(&self, tables: &mut Tables, weights: [u16; 2], udp_timeout: IdleTimeout) {
        let service = |(is_v6, protocol)| {
            let sockets = BACKENDS.map(|machine| socket((ip_of(machine, is_v6), BACKEND_PORT)));
            let backends = [0, 1].map(|index| Backend {
                socket: sockets[index],
                mac: mac(BACKENDS[index]),
                weight: weights[index],
            });
            let mut settings = Settings::of(protocol);
            settings.masquerade = self.mode == Mode::Masquerade;
            settings.idle = if protocol == UDP { udp_timeout } else { settings.idle };
            let options = Options {
                routes_directly: self.mode == Mode::Direct,
                affinity_port: None,
                traffic: sockets.into_iter().zip(self.traffic.clone()).collect(),
            };
            let listener =
                Listener { protocol, socket: socket((ip(VIPS[usize::from(is_v6)]), 80)) };
            (listener, Arc::new(Service::new(backends.into(), settings).with_options(options)))
        };
        let services = [(false, TCP), (false, UDP), (true, TCP), (true, UDP)].map(service);
        let routes = tables.segment(SECURED).unwrap().routes.clone().unwrap();
        let machines = BACKENDS.into_iter().flat_map(|machine| {
            [false, true].map(|is_v6| {
                let address = ip_of(machine, is_v6);
                ExternalBackend::new(
                    address.into(),
                    mac(machine),
                    routes.subnets[usize::from(is_v6)],
                )
            })
        });
        let lan = Lan::new(machines.collect(), Vec::new(), Vec::new(), None);
        let services = Services::new(services, []).with_lan(Some(lan), &Services::default());
        tables.segment_mut(SECURED).services = Some(Arc::new(services));
    }
}

fn bridged(machines: [u8; 2], is_v6: bool, port: u16, flags: Option<u8>) -> Vec<u8> {
    let [source, destination] = machines.map(|machine| ip_of(machine, is_v6));
    segment(machines.map(mac), [(source, 40_000), (destination, port)], flags, 7)
}

fn any_client() -> impl Strategy<Value = Client> {
    // The router's clients: four outside, one with an endpoint's address, and one without any.
    let outside = ["198.51.100.7", "203.0.113.67", "2001:db8::7", "2001:db8:1::7"];
    let outside =
        prop_oneof![8 => select(outside.to_vec()), 1 => select(&["10.0.10.12", "0.0.0.0"][..])];
    let neighbor = (select(&NEIGHBORS[..]), any::<bool>());
    let address = prop_oneof![
        outside.prop_map(|address| (ROUTER, ip(address))),
        neighbor.prop_map(|(machine, is_v6)| (machine, ip_of(machine, is_v6))),
    ];
    // Clients share the first ports, and so clash after SNAT. The last two cannot be kept.
    let port = prop_oneof![6 => 50_000..50_002_u16, 3 => 40_000..41_000_u16, 1 => select(&[999, 62_000][..])];
    (address, port, any::<bool>()).prop_map(|((machine, address), port, is_tcp)| Client {
        machine,
        socket: (address, port),
        is_tcp,
    })
}

fn any_step() -> impl Strategy<Value = Step> {
    let flags =
        |syn| prop_oneof![8 => Just(ACK), 5 => Just(syn), 1 => Just(FIN | ACK), 1 => Just(RST)];
    let machine = || select(&MACHINES[..]);
    let port = || 0..LAN_PORTS;
    let bridged = (
        [machine(), machine()],
        any::<bool>(),
        select(&[68, 80, 40_000][..]),
        prop::option::of(flags(SYN)),
    );
    let change = prop_oneof![
        8 => Just(Change::Reset),
        2 => [0..3_u16, 1..3].prop_map(Change::Weights),
        2 => select(&[Change::UdpTimeout, Change::OverLimit][..]),
        1 => port().prop_map(Change::Block),
        1 => port().prop_map(Change::Mtu),
    ];
    prop_oneof![
        400 => (any_client(), flags(SYN)).prop_map(|(client, flags)| Step::Request(client, flags)),
        300 => (any_client(), flags(SYN | ACK)).prop_map(|(client, flags)| Step::Reply(client, flags)),
        150 => bridged.prop_map(|(machines, is_v6, port, flags)| Step::Bridged(machines, is_v6, port, flags)),
        20 => (1..1_000_u64).prop_map(|time| Step::Pause(Duration::from_millis(time))),
        10 => Just(Step::Evict),
        2 => (machine(), port()).prop_map(|(machine, port)| Step::Move(machine, port)),
        1 => change.prop_map(Step::Change),
    ]
}
