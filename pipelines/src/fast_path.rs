//! The fast path: bridges runs of ordinary unicast IP frames, one step at a time for the whole run.
//!
//! It takes the packets of endpoints and peers that no [stateful](crate::stateful) stage reads. Each step returns how many
//! packets, from the first on, it has accepted. No step drops, learns or answers, and only the last one
//! changes a packet, so the first packet that is not accepted takes the [`walk`](crate::walk) as if there
//! were no fast path. A step repeats its lookups only when a frame's addresses differ from the previous one's.

use std::net::IpAddr;

use dataplane::ids::{GROUP_BIT, SegmentId};
use dataplane::memory::{Layers, Packet};
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Egress, Verdict};
use dataplane::wire::{ethernet, ipv4, ipv6, protocol, tcp, udp};

use crate::bridge::Location;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::nat::published::RELAY_MAC;
use crate::overlay::decap;
use crate::packet::address::Address;
use crate::packet::outer::{self, Decap};
use crate::packet::parse::{MacAddresses, plain_ipv4, plain_ipv6, split};
use crate::stateful::{self, Ports, Selection};
use crate::tables::fdb::{Entry, Key};
use crate::tables::{Role, Tables};

/// What the later steps need of a frame.
#[derive(Clone, Copy)]
pub(crate) struct Frame {
    destination: Key,
    sender: Sender,
    /// Bytes, without outer headers.
    len: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Sender {
    station: Key,
    address: Address,
}

impl Frame {
    /// Fills an array.
    pub(crate) const NONE: Self = Self { destination: Key::NOBODY, sender: Sender::NONE, len: 0 };
}

impl Sender {
    const NONE: Self = Self { station: Key::NOBODY, address: Address::UNSPECIFIED };
}

/// How many packets, from the first on, have passed the first step and all steps.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) parsed: usize,
    pub(crate) decided: usize,
}

/// Appends the verdicts of the first packets that come from `from`. `frames` is scratch space. `confirm` is
/// the caller's own step, which gets the packets unchanged, with their verdicts.
#[inline(always)]
pub(crate) fn decide(
    state: &WorkerState,
    (tables, from): (&Tables, &Origin<'_>),
    (packets, frames): (&mut [Packet], &mut [Frame]),
    verdicts: &mut Vec<Verdict>,
    confirm: impl FnOnce(&[Packet], &[Verdict]) -> usize,
) -> Progress {
    let parsed = parse_run(state, (tables, from), packets, frames);
    if parsed == 0 {
        return Progress::default();
    }
    prefetch(state, tables, from, &frames[..parsed]);
    let (admitted, start) = (admit(state, tables, from, &frames[..parsed]), verdicts.len());
    let forwarded = forward(state, tables, from, &frames[..admitted], verdicts);
    let decided = confirm(&packets[..forwarded], &verdicts[start..]);
    verdicts.truncate(start + decided);
    if from.outer > 0 {
        decapsulate(from, &mut packets[..decided]);
    }
    Progress { parsed, decided }
}

/// Chooses the loop that parses the packets of an origin.
#[inline(always)]
fn parse_run(
    state: &WorkerState,
    (tables, from): (&Tables, &Origin<'_>),
    packets: &mut [Packet],
    frames: &mut [Frame],
) -> usize {
    let selected = match stateful::selection(state, from) {
        _ if from.segment == SegmentId::NONE => return 0,
        Selection::All => return 0,
        Selection::Some(ports) => Some(ports),
        Selection::None => None,
    };
    let context = (state, from, selected);
    match (&from.port.role, decap::underlay_of(tables, from.entry()), from.outer_mark()) {
        (Role::Endpoint(_), ..) => parse(context, packets, frames, |packet| Some(packet.data())),
        (Role::Tunnel(_), Some((underlay, was_sealed)), Some(mark))
            if was_sealed || !from.sealed =>
        {
            // One loop per IP version, in which the offsets are constants.
            let port = underlay.port;
            match underlay.address {
                IpAddr::V4(own) => parse(context, packets, frames, move |packet| {
                    inner_frame((own.into(), port), mark, packet)
                }),
                IpAddr::V6(own) => parse(context, packets, frames, move |packet| {
                    inner_frame((own.into(), port), mark, packet)
                }),
            }
        }
        _ => 0,
    }
}

/// Accepts untagged frames for other stations with plain IP headers that no stateful stage reads, except TCP SYNs, whose MSS
/// may have to be clamped.
#[inline(never)]
fn parse(
    (state, from, selected): (&WorkerState, &Origin<'_>, Option<Ports<'_>>),
    packets: &mut [Packet],
    frames: &mut [Frame],
    bytes_of: impl Fn(&Packet) -> Option<&[u8]>,
) -> usize {
    let (entry, segment, gateway) = (from.entry(), from.segment, from.gateway_mac);
    let accept = |packet: &mut Packet, frame: &mut Frame| {
        if packet.in_port != entry {
            return None;
        }
        let bytes = bytes_of(packet)?;
        let (header, _) = split::<ethernet::Header>(bytes)?;
        let MacAddresses { destination, source } = MacAddresses::of(header);
        if (destination | source) & GROUP_BIT != 0 || source == 0 || destination == gateway {
            return None;
        }
        let (layers, address, transport) = ip_header(bytes, header.ethertype.get())?;
        let sender = Sender { station: Key::of_unicast(segment, source), address };
        *frame =
            Frame { destination: Key::of_unicast(segment, destination), sender, len: bytes.len() };
        let is_read = || stateful::reads_packet(state, from, bytes, layers);
        let may_be_read = |ports| selected.is_some_and(|own| own.select(ports));
        let is_refused = match layers.protocol {
            protocol::TCP => {
                let (tcp, _) = split::<tcp::Header>(transport)?;
                tcp.has(tcp::SYN)
                    || may_be_read([tcp.source_port, tcp.destination_port]) && is_read()
            }
            protocol::UDP => {
                let (udp, _) = split::<udp::Header>(transport)?;
                may_be_read([udp.source_port, udp.destination_port]) && is_read()
            }
            _ => selected.is_some() && is_read(),
        };
        packet.layers = layers;
        (!is_refused).then_some(())
    };
    packets.iter_mut().zip(frames).map_while(|(packet, frame)| accept(packet, frame)).count()
}

/// The layers, the source address and the payload of a packet that is no fragment.
#[inline(always)]
fn ip_header(frame: &[u8], ethertype: u16) -> Option<(Layers, Address, &[u8])> {
    let packet = frame.get(ethernet::HEADER_LEN..)?;
    if ethertype == ethernet::IPV4 {
        let (ip, transport) = split::<ipv4::Header>(packet).filter(|(ip, _)| !ip.is_fragment())?;
        Some((plain_ipv4(frame, ethertype)?, Address::v4(ip.source_address), transport))
    } else {
        let (ip, transport) = split::<ipv6::Header>(packet)?;
        // An IPv4-mapped source would pass for the IPv4 address.
        let address = Some(Address::v6(ip.source_address)).filter(|address| !address.is_v4())?;
        Some((plain_ipv6(frame, ethertype)?, address, transport))
    }
}

/// The frame in a VXLAN packet with this mark, if nothing but its outer headers has to be removed.
#[inline(always)]
fn inner_frame(
    (address, port): (IpAddr, u16),
    mark: outer::Mark,
    packet: &Packet,
) -> Option<&[u8]> {
    if packet.offload.checksum == Checksum::Partial {
        return None;
    }
    let outer = Decap::of(packet.data(), packet.offload, address, port).ok()?;
    if (outer.source, Some(outer.vni)) != (mark.source, mark.vni)
        || decap::signals_congestion(outer.class)
    {
        return None;
    }
    packet.data().get(outer.len.into()..).filter(|inner| inner.len() == usize::from(outer.inner))
}

/// Starts the cache misses of large tables, so that they overlap.
fn prefetch(state: &WorkerState, tables: &Tables, from: &Origin<'_>, frames: &[Frame]) {
    if from.port.learns {
        let fdb = state.fdb.view();
        for frame in frames {
            fdb.prefetch(frame.sender.station);
            fdb.prefetch(frame.destination);
        }
    }
    if tables.stations.len() > CACHED_STATIONS {
        frames.iter().for_each(|frame| tables.stations.prefetch(frame.destination));
    }
}

/// Accepts frames whose sender passes anti-spoofing, and has nothing new to be learned.
fn admit(state: &WorkerState, tables: &Tables, from: &Origin<'_>, mut frames: &[Frame]) -> usize {
    if let Some(own) = from.port.identity.as_deref() {
        let mac = own.mac.to_u64();
        frames = by_sender(frames, |sender| {
            sender.station.mac_word() == mac && own.owns(sender.address.into())
        });
    }
    if from.outer > 0 {
        frames = by_sender(frames, |sender| {
            // NAT takes this address for a peer's own, even if a remote has it.
            sender.station.mac_word() != RELAY_MAC.to_u64()
                && decap::has_station(tables, from, sender.station, Some(sender.address))
        });
    }
    if from.port.learns {
        let (fdb, now) = (state.fdb.view(), state.tick);
        let here = Entry { port: from.id, generation: from.port.generation };
        frames = by_sender(frames, move |sender| fdb.knows(sender.station, here, now));
    }
    frames.len()
}

/// The first frames whose senders are accepted.
#[inline(never)]
fn by_sender(frames: &[Frame], accepts: impl Fn(&Sender) -> bool) -> &[Frame] {
    let mut last = &Sender::NONE;
    let refused = frames.iter().position(|Frame { sender, .. }| {
        std::mem::replace(&mut last, sender) != sender && !accepts(sender)
    });
    &frames[..refused.unwrap_or(frames.len())]
}

/// Accepts frames that fit the port of their destination, and appends their verdicts.
#[inline(never)]
fn forward(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    frames: &[Frame],
    verdicts: &mut Vec<Verdict>,
) -> usize {
    let fdb = (state.fdb.view(), state.tick, from.ageing);
    let (mut destination, mut location) = (Key::NOBODY, Location::NONE);
    let (mut way, mut longest) = (Egress { port: from.id, segment: from.segment }, 0);
    let mut decide = |frame: &Frame| {
        if frame.destination != destination {
            destination = frame.destination;
            let found = Location::of(tables, fdb, destination)?;
            if found != location {
                let (port, to) = found.port(tables, from.segment)?;
                if port == from.id || from.port.bars.between(to.bars).is_some() {
                    return None;
                }
                (location, way.port) = (found, port);
                longest = usize::from(to.mtu.bytes()) + ethernet::HEADER_LEN;
            }
        }
        (frame.len <= longest).then_some(way)
    };
    // Writing into place is cheaper than pushing.
    let start = verdicts.len();
    verdicts.resize(start + frames.len(), Verdict::Drop(drops::NO_NETWORK));
    let places = verdicts[start..].iter_mut().zip(frames);
    let accepted = places
        .map_while(|(place, frame)| decide(frame).map(|way| *place = Verdict::Forward(way)))
        .count();
    verdicts.truncate(start + accepted);
    accepted
}

fn decapsulate(from: &Origin<'_>, packets: &mut [Packet]) {
    for packet in packets {
        let pulled = packet.pull_front(from.outer.into());
        debug_assert!(pulled.is_some(), "the inner frame was parsed");
        (packet.in_port, packet.offload) = (from.id, Offload::PLAIN);
    }
}

/// A static FDB up to this size stays in the second-level cache.
const CACHED_STATIONS: usize = 4096;
