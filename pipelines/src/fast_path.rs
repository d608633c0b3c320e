//! The fast path: bridges runs of ordinary unicast IP frames, one step at a time for the whole run.
//!
//! It serves endpoints and peers without ACLs, in networks without services. Each step returns how many
//! packets, from the first on, it has accepted. No step drops, learns or answers, and only the last one
//! changes a packet, so the first packet that is not accepted takes the [`walk`](crate::walk) as if there
//! were no fast path. A step repeats its lookups only when a frame's addresses differ from the previous one's.

use std::net::IpAddr;

use dataplane::ids::{GROUP_BIT, SegmentId};
use dataplane::memory::{Layers, Packet};
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Egress, Verdict};
use dataplane::wire::{ethernet, ipv4, ipv6, protocol, tcp};

use crate::bridge::Location;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::overlay::decap;
use crate::packet::address::Address;
use crate::packet::outer::{self, Decap};
use crate::packet::parse::{MacAddresses, plain_ipv4, plain_ipv6, split};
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

/// Appends the verdicts of the first packets that come from `from`, and returns their number. `frames`
/// is scratch space.
pub(crate) fn decide(
    state: &WorkerState,
    (tables, from): (&Tables, &Origin<'_>),
    (packets, frames): (&mut [Packet], &mut [Frame]),
    verdicts: &mut Vec<Verdict>,
) -> usize {
    if from.services.is_some() || from.port.policy.is_some() || from.segment == SegmentId::NONE {
        return 0;
    }
    if from.port.bars.is_host_port() || state.connections.has_local_return_paths(state.tick) {
        return 0;
    }
    let parsed =
        match (&from.port.role, decap::underlay_of(tables, from.entry()), from.outer_mark()) {
            (Role::Endpoint(_), ..) => parse(from, packets, frames, |packet| Some(packet.data())),
            (Role::Tunnel(_), Some((underlay, was_sealed)), Some(mark))
                if was_sealed || !from.sealed =>
            {
                // One loop per IP version, in which the offsets are constants.
                let port = underlay.port;
                match underlay.address {
                    IpAddr::V4(own) => parse(from, packets, frames, move |packet| {
                        inner_frame((own.into(), port), mark, packet)
                    }),
                    IpAddr::V6(own) => parse(from, packets, frames, move |packet| {
                        inner_frame((own.into(), port), mark, packet)
                    }),
                }
            }
            _ => return 0,
        };
    prefetch(state, tables, from, &frames[..parsed]);
    let admitted = admit(state, tables, from, &frames[..parsed]);
    let forwarded = forward(state, tables, from, &frames[..admitted], verdicts);
    if from.outer > 0 {
        decapsulate(from, &mut packets[..forwarded]);
    }
    forwarded
}

/// Accepts untagged unicast frames with plain IP headers, except TCP SYNs, whose MSS may have to be clamped.
#[inline(never)]
fn parse(
    from: &Origin<'_>,
    packets: &mut [Packet],
    frames: &mut [Frame],
    bytes_of: impl Fn(&Packet) -> Option<&[u8]>,
) -> usize {
    let (entry, segment) = (from.entry(), from.segment);
    let accept = |packet: &mut Packet, frame: &mut Frame| {
        if packet.in_port != entry {
            return None;
        }
        let bytes = bytes_of(packet)?;
        let (header, _) = split::<ethernet::Header>(bytes)?;
        let MacAddresses { destination, source } = MacAddresses::of(header);
        if (destination | source) & GROUP_BIT != 0 || source == 0 {
            return None;
        }
        let (layers, address) = ip_header(bytes, header.ethertype.get())?;
        let sender = Sender { station: Key::of_unicast(segment, source), address };
        *frame =
            Frame { destination: Key::of_unicast(segment, destination), sender, len: bytes.len() };
        packet.layers = layers;
        Some(())
    };
    packets.iter_mut().zip(frames).map_while(|(packet, frame)| accept(packet, frame)).count()
}

/// The layers and the source address.
#[inline(always)]
fn ip_header(frame: &[u8], ethertype: u16) -> Option<(Layers, Address)> {
    let packet = frame.get(ethernet::HEADER_LEN..)?;
    let (layers, address, transport) = if let Some(layers) = plain_ipv4(frame, ethertype) {
        let (ip, transport) = split::<ipv4::Header>(packet)?;
        (layers, Address::v4(ip.source_address), transport)
    } else {
        let (ip, transport) = split::<ipv6::Header>(packet)?;
        // An IPv4-mapped source would pass for the IPv4 address.
        let address = Some(Address::v6(ip.source_address)).filter(|address| !address.is_v4())?;
        (plain_ipv6(frame, ethertype)?, address, transport)
    };
    let is_syn = layers.protocol == protocol::TCP
        && split::<tcp::Header>(transport).is_some_and(|(tcp, _)| tcp.has(tcp::SYN));
    (!is_syn).then_some((layers, address))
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
            decap::has_station(tables, from, sender.station, Some(sender.address))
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
    let (fdb, gateway) = ((state.fdb.view(), state.tick, from.ageing), from.gateway_mac);
    let (mut destination, mut location) = (Key::NOBODY, Location::NONE);
    let (mut way, mut longest) = (Egress { port: from.id, segment: from.segment }, 0);
    let mut decide = |frame: &Frame| {
        if frame.destination != destination {
            destination = Some(frame.destination).filter(|key| key.mac_word() != gateway)?;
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
