//! Compares who receives each unicast frame. Roaming MAC addresses appear behind the machines that
//! may have several, send to one machine, and move on. So most ports have never heard from them. Each
//! frame is a datagram that is sent twice, so that an address has offloaded flows when it moves.

use tests::raw::test_frame;

use super::layout::{Node, Role, SEGMENTS};
use super::*;

const ROAMING_ADDRESSES: u8 = 3;
/// The places of each roaming address. Further moves would count as flapping.
const PLACES: usize = 2;

#[derive(Debug, Clone, Copy)]
enum Address {
    /// That of the node with this index.
    Own(usize),
    Roaming(MacAddr),
}

#[derive(Debug, Clone, Copy)]
struct Unicast {
    /// The index of a node.
    sender: usize,
    source: Address,
    destination: Address,
}

/// A packet socket and the MAC address of each node in one world.
struct Sockets<'a> {
    layout: &'a Layout,
    pairs: &'a Pairs,
    sockets: Vec<Raw>,
    macs: Vec<MacAddr>,
    frames_sent: usize,
}

/// `pairs` are those that pass traffic, which has taught both worlds the nodes' own addresses.
pub(super) fn compare(
    worlds: [&dyn World; 2],
    layout: &Layout,
    pairs: &Pairs,
    round: u8,
    random: &mut Random,
) {
    let [mut kernel, mut heddle] = worlds.map(|world| Sockets::open(world, layout, pairs));
    let frames = generate(layout, round, random);
    for (index, frame) in frames.iter().enumerate() {
        let expected = kernel.receivers(*frame);
        let description = format!("the receivers of the last of {:?}", &frames[..=index]);
        if layout.host_on_card().is_some() {
            // A parent's filters and the workers tell each other of addresses once a second.
            // Repeating a frame teaches neither world anything new.
            wait_for_eq(&description, &expected, || heddle.receivers(*frame));
        }
        for _ in 0..2 {
            assert_eq!(heddle.receivers(*frame), expected, "{description}");
        }
    }
}

/// At each place, an address sends to one node, and then each node of that segment sends to it.
fn generate(layout: &Layout, round: u8, random: &mut Random) -> Vec<Unicast> {
    let host = layout.nodes.iter().position(|node| node.role == Role::HostOnCard);
    let mut frames = Vec::new();
    for number in 0..ROAMING_ADDRESSES {
        let roaming = Address::Roaming(MacAddr([2, 0x67, 0, 0, round, number]));
        for _ in 0..PLACES {
            // The first two addresses stay near the host, and the first talks only to it.
            let near = host.filter(|_| number < 2 && layout.is_host_member);
            let segment = near.map_or(random.choose(&SEGMENTS), |host| layout.nodes[host].segment);
            let members = indexes(layout, |node| {
                node.segment == segment && (layout.is_host_member || node.role != Role::HostOnCard)
            });
            let places = indexes(layout, |node| {
                node.segment == segment
                    && matches!(node.role, Role::Lan | Role::Firewall | Role::Router)
            });
            let sender = random.choose(&places);
            let partner = near.filter(|_| number == 0).unwrap_or_else(|| random.choose(&members));
            let to_roaming = members.iter().map(|sender| Unicast {
                sender: *sender,
                source: Address::Own(*sender),
                destination: roaming,
            });
            // Before its first frame, the address is unknown or at its previous place.
            frames.extend(to_roaming.clone().take(1));
            frames.push(Unicast { sender, source: roaming, destination: Address::Own(partner) });
            frames.extend(to_roaming);
        }
    }
    frames
}

fn indexes(layout: &Layout, filter: impl Fn(&Node) -> bool) -> Vec<usize> {
    (0..layout.nodes.len()).filter(|index| filter(&layout.nodes[*index])).collect()
}

impl<'a> Sockets<'a> {
    fn open(world: &dyn World, layout: &'a Layout, pairs: &'a Pairs) -> Self {
        let devices = (0..layout.nodes.len()).map(|index| world.device(index));
        let open = |(machine, device): (&Container, &str)| {
            (Raw::open(machine, device), machine.link(device).unwrap().mac)
        };
        let (sockets, macs) = devices.map(open).unzip();
        Self { layout, pairs, sockets, macs, frames_sent: 0 }
    }

    /// Sends a frame, and returns the index of its receiver for each copy.
    fn receivers(&mut self, unicast: Unicast) -> Vec<usize> {
        let Unicast { sender, source, destination } = unicast;
        // No machine has the last two addresses.
        let is_own = matches!(source, Address::Own(_));
        let [from, to] =
            [if is_own { self.layout.nodes[sender].number } else { 250 }, 251].map(address);
        let [source, destination] = [source, destination].map(|address| match address {
            Address::Own(index) => self.macs[index],
            Address::Roaming(mac) => mac,
        });
        self.frames_sent += 1;
        let frame =
            udp_frame((source, from), (destination, to), [9, 9], &self.frames_sent.to_be_bytes());
        // A broadcast follows the frame on each path, and so shows when no more copies can come.
        let marker = test_frame([BROADCAST, self.macs[sender].0], !self.frames_sent, &[]);
        self.sockets[sender].send(&frame, Offload::PLAIN);
        self.sockets[sender].send(&marker, Offload::PLAIN);
        let mut receivers = Vec::new();
        for (index, node) in self.layout.nodes.iter().enumerate() {
            let is_reached = self.pairs.contains(&[self.layout.nodes[sender].number, node.number]);
            // The host's copy of a broadcast has another destination.
            let is_marker = |(other, _): &raw::Frame| other.ends_with(&marker[6..]);
            let socket = &mut self.sockets[index];
            let mut received =
                socket.receive_until(&[], |received| !is_reached || received.iter().any(is_marker));
            received.extend(socket.take_queued(&source.0));
            // A parent also carries the frames of heddle's ports.
            if node.role != Role::HostOnCard || destination == self.macs[index] {
                receivers
                    .extend(received.iter().filter(|(other, _)| *other == frame).map(|_| index));
            }
        }
        receivers
    }
}
