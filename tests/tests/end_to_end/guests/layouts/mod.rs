//! Seeded layouts of a whole host: parents, LAN ports, VLANs, trunks, the host's own ports,
//! containers, and guests with DHCP, static addresses or a second MAC address. The file is edited
//! while every machine sends to every other. Linux bridges give the expected value: who reaches whom,
//! and who receives each unicast frame. `HEDDLE_SEED` selects other layouts.

mod file;
mod layout;
mod unicast;
mod worlds;

use std::sync::atomic::AtomicU8;

use self::layout::Layout;
use self::worlds::{Bridges, Heddle, World};
use super::*;

const EDITS: u8 = 4;
const PROBE_PORT: u16 = 7067;
/// Each expected pair has to pass this many datagrams, during which an unexpected one can show.
const MIN_ARRIVALS: usize = 3;

/// The numbers of senders and their receivers.
type Pairs = BTreeSet<[u8; 2]>;

/// A world's DHCP servers, and the datagrams between all of its machines.
struct Traffic<'a> {
    world: &'a dyn World,
    /// Each datagram has the number of the edits that were complete when it was sent.
    round: Arc<AtomicU8>,
    receivers: Vec<UdpSocket>,
    _sender: Repeater<()>,
    _servers: Vec<Program>,
}

impl<'a> Traffic<'a> {
    fn start(world: &'a dyn World, layout: &Layout) -> Self {
        let nodes =
            || (0..).map(|index| world.device(index)).zip(&layout.nodes).take(layout.nodes.len());
        let bind = |machine: &Container, port| {
            let socket = machine.bind_udp((Ipv4Addr::UNSPECIFIED, port));
            socket.set_nonblocking(true).unwrap();
            socket
        };
        // Datagrams for an unresolved address fill their socket's buffer, so each pair has one.
        let mut paths = Vec::new();
        for ((machine, _), from) in nodes() {
            let others = layout.nodes.iter().filter(|to| to.number != from.number);
            paths.extend(others.map(|to| (bind(machine, 0), from.number, address(to.number))));
        }
        let round = Arc::<AtomicU8>::default();
        let current_round = Arc::clone(&round);
        let sender = Repeater::start(move || {
            for (socket, from, to) in &paths {
                let datagram = [current_round.load(Ordering::SeqCst), *from];
                _ = socket.send_to(&datagram, (*to, PROBE_PORT));
            }
            thread::sleep(Duration::from_millis(40));
        });
        // Each client asks for the address with its number.
        let range = format!("--dhcp-range={},{}", address(11), address(40));
        let servers = nodes().filter(|(_, node)| node.serves_dhcp);
        let servers = servers.map(|((machine, _), _)| start_dnsmasq_with(machine, 100, &range));
        let receivers = nodes().map(|((machine, _), _)| bind(machine, PROBE_PORT)).collect();
        Self { world, round, receivers, _sender: sender, _servers: servers.collect() }
    }

    /// Gets or renews the lease of each machine that uses DHCP.
    fn lease(&self, layout: &Layout) {
        for (index, node) in layout.nodes.iter().enumerate().filter(|(_, node)| node.uses_dhcp) {
            let ((machine, device), ip) = (self.world.device(index), address(node.number));
            let request = format!(
                "busybox udhcpc -fnq -i {device} -r {ip} -t 1 -T 1 -s /bin/true 2>&1 || true"
            );
            wait_until(&format!("{} has a lease", node.name()), || {
                machine.sh(&request).contains(&format!("lease of {ip} obtained"))
            });
            machine.exec(&format!("ip address replace {ip}/24 dev {device}"));
        }
    }

    /// Begins a round, and waits for the `expected` pairs. Returns all that have passed datagrams.
    fn observe(&self, layout: &Layout, expected: &Pairs) -> Pairs {
        let round = self.round.fetch_add(1, Ordering::SeqCst) + 1;
        let mut arrivals = BTreeMap::<[u8; 2], usize>::new();
        wait_for_eq("no pair is missing", &Vec::new(), || {
            for (socket, node) in self.receivers.iter().zip(&layout.nodes) {
                let mut datagram = [0; 2];
                while socket.recv(&mut datagram).is_ok() {
                    if datagram[0] == round {
                        *arrivals.entry([datagram[1], node.number]).or_default() += 1;
                    }
                }
            }
            let is_missing =
                |pair: &&_| arrivals.get(*pair).is_none_or(|count| *count < MIN_ARRIVALS);
            Vec::from_iter(expected.iter().filter(is_missing))
        });
        arrivals.into_keys().collect()
    }
}

fn compare(seed: u64) {
    let random = &mut Random::new(seed);
    // Only every fourth layout has the host on a parent by chance.
    let is_wanted = |layout: &Layout| seed.is_multiple_of(2) || layout.host_on_card().is_some();
    let mut layout = std::iter::repeat_with(|| Layout::generate(random)).find(is_wanted).unwrap();
    eprintln!("HEDDLE_SEED={seed}: {layout:?}");
    let testbed = Testbed::empty();
    let (bridges, heddle) = (Bridges::build(&testbed, &layout), Heddle::build(&testbed, &layout));
    let worlds = [&bridges as &dyn World, &heddle].map(|world| Traffic::start(world, &layout));
    for edit in 0..=EDITS {
        if edit > 0 {
            eprintln!("{}", layout.edit(random));
            worlds.iter().for_each(|traffic| traffic.world.apply(&layout));
        }
        worlds.iter().for_each(|traffic| traffic.lease(&layout));
        let [kernel, heddle] = &worlds;
        let mut expected = kernel.observe(&layout, &layout.connected_pairs());
        expected.retain(|pair| !layout.keeps_apart(*pair));
        assert_eq!(heddle.observe(&layout, &expected), expected);
        unicast::compare([kernel.world, heddle.world], &layout, &expected, edit, random);
    }
    assert!(heddle.has_offloaded());
}

#[test]
fn machines_reach_each_other_as_on_linux_bridges_while_the_file_changes() {
    let first = env_number("HEDDLE_SEED", 67);
    (first..first + env_number("HEDDLE_LAYOUTS", short_or_full(2, 40))).for_each(compare);
}
