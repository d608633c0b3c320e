//! The fast path: bridges runs of ordinary unicast IP frames, one step at a time for the whole run.
//!
//! It takes the packets of endpoints and peers that no [stateful](crate::stateful) stage reads. While
//! the flow cache is paused, it also takes those of flows that the sender's ACL has allowed. Each
//! step returns how many packets, from the first on, it has accepted. No step drops, learns or
//! answers, and none changes anything before all have accepted the packet, so the first packet that
//! is not accepted takes the [slow path](crate::walk) as if there were no fast path. A step repeats
//! its lookups only when a frame's addresses differ from the previous one's.

use std::net::IpAddr;

use dataplane::ids::{GROUP_BIT, SegmentId};
use dataplane::memory::{Layers, Packet};
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Egress, Verdict};
use dataplane::wire::{ethernet, ipv4, ipv6, protocol, tcp, udp};

use crate::bridge::Location;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::nat::published::RELAY_MAC;
use crate::offload::Installer;
use crate::overlay::decap;
use crate::packet::address::Address;
use crate::packet::headers::split_header;
use crate::packet::outer::{self, Decap};
use crate::packet::parse::{MacAddresses, parse_plain_ipv4, parse_plain_ipv6};
use crate::stateful::{self, Ports, Selection};
use crate::tables::fdb::{Entry, Key};
use crate::tables::{Role, Tables};
use crate::{acl, drops};

#[derive(Clone, Copy)]
pub(crate) struct Frame {
    destination: Key,
    sender: Sender,
    /// The frame's length without outer headers, in bytes.
    len: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Sender {
    mac_key: Key,
    address: Address,
}

impl Frame {
    pub(crate) const NONE: Self = Self { destination: Key::NONE, sender: Sender::NONE, len: 0 };
}

impl Sender {
    const NONE: Self = Self { mac_key: Key::NONE, address: Address::UNSPECIFIED };
}

/// How many packets at the start of a run the fast path has parsed, and how many it has given a
/// verdict.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) parsed_count: usize,
    pub(crate) decided_count: usize,
}

/// Appends the fast path's verdicts for the leading packets that share the ingress context `from`.
/// `frames` is scratch space. There is an `installer` if the packets have missed the kernel's flow
/// table.
#[inline(always)]
pub(crate) fn decide_batch(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packets: &mut [Packet],
    frames: &mut [Frame],
    verdicts: &mut Vec<Verdict>,
    installer: Option<&mut Installer>,
) -> Progress {
    let parsed_count = parse_leading(state, tables, from, packets, frames);
    if parsed_count == 0 {
        return Progress::default();
    }
    prefetch(state, tables, from, &frames[..parsed_count]);
    let admitted_count = admit(state, tables, from, &frames[..parsed_count]);
    let start = verdicts.len();
    let forwarded_count = push_verdicts(state, tables, from, &frames[..admitted_count], verdicts);
    let mut decided_count = installer.as_ref().map_or(forwarded_count, |installer| {
        installer.count_without_flows(tables, from.id, &verdicts[start..])
    });
    if let Some(policy) = &from.port.policy {
        decided_count =
            acl::pass_established(state, tables, (from, policy), &packets[..decided_count]);
    }
    if let Some(installer) = installer {
        installer.record_unsent_packets(tables, &packets[..decided_count]);
    }
    verdicts.truncate(start + decided_count);
    if from.outer > 0 {
        decapsulate(from, &mut packets[..decided_count]);
    }
    Progress { parsed_count, decided_count }
}

/// Parses the leading packets that the fast path can take, and returns their number.
#[inline(always)]
fn parse_leading(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packets: &mut [Packet],
    frames: &mut [Frame],
) -> usize {
    let filter = match stateful::prefilter(state, from) {
        _ if from.segment == SegmentId::NONE => return 0,
        Selection::All => return 0,
        Selection::Some(ports) => Some(ports),
        Selection::Dhcp => Some(Ports::DHCP),
        Selection::None => None,
    };

    match (&from.port.role, decap::underlay_of(tables, from.receiving_port()), from.tunnel_key()) {
        (Role::Endpoint(_), ..) => {
            parse(state, from, filter, packets, frames, |packet| Some(packet.data()))
        }
        (Role::Tunnel(_), Some((underlay, was_sealed)), Some(mark))
            if was_sealed || !from.encrypted =>
        {
            let first = packets.first().filter(|_| was_sealed && decap::accepts_any_port(from));
            let port = first.and_then(|packet| outer::destination_port(packet.data()));
            let port = port.unwrap_or(underlay.port);
            // A separate loop is compiled for each IP version, so that the header offsets are
            // constants.
            match underlay.address {
                IpAddr::V4(local) => parse(state, from, filter, packets, frames, move |packet| {
                    inner_frame(local.into(), port, mark, packet)
                }),
                IpAddr::V6(local) => parse(state, from, filter, packets, frames, move |packet| {
                    inner_frame(local.into(), port, mark, packet)
                }),
            }
        }
        _ => 0,
    }
}

/// Parses the leading frames that are eligible for the fast path: untagged unicast IP without
/// options, not for the gateway, and needing no stateful stage. TCP SYNs are not eligible, since
/// their MSS may have to be clamped.
#[inline(never)]
fn parse(
    state: &WorkerState,
    from: &Origin<'_>,
    filter: Option<Ports<'_>>,
    packets: &mut [Packet],
    frames: &mut [Frame],
    bytes_of: impl Fn(&Packet) -> Option<&[u8]>,
) -> usize {
    let receiving_port = from.receiving_port();
    let segment = from.segment;
    let gateway = from.gateway_mac;
    let parse_frame = |packet: &mut Packet, frame: &mut Frame| {
        if packet.in_port != receiving_port {
            return None;
        }
        let bytes = bytes_of(packet)?;
        let (header, _) = split_header::<ethernet::Header>(bytes)?;
        let MacAddresses { destination, source } = MacAddresses::of(header);
        if (destination | source) & GROUP_BIT != 0 || source == 0 || destination == gateway {
            return None;
        }
        let (layers, address, transport) = parse_ip(bytes, header.ethertype.get())?;
        let sender = Sender { mac_key: Key::of_unicast(segment, source), address };
        *frame =
            Frame { destination: Key::of_unicast(segment, destination), sender, len: bytes.len() };
        let needs_stateful_stage = || stateful::inspects_packet(state, from, bytes, layers);
        let may_need_stateful_stage = |ports| filter.is_some_and(|filter| filter.may_match(ports));
        let needs_slow_path = match layers.protocol {
            protocol::TCP => {
                let (tcp, _) = split_header::<tcp::Header>(transport)?;
                tcp.has(tcp::SYN)
                    || may_need_stateful_stage([tcp.source_port, tcp.destination_port])
                        && needs_stateful_stage()
            }
            protocol::UDP => {
                let (udp, _) = split_header::<udp::Header>(transport)?;
                may_need_stateful_stage([udp.source_port, udp.destination_port])
                    && needs_stateful_stage()
            }
            _ => filter.is_some() && needs_stateful_stage(),
        };
        packet.layers = layers;
        (!needs_slow_path).then_some(())
    };
    packets.iter_mut().zip(frames).map_while(|(packet, frame)| parse_frame(packet, frame)).count()
}

/// Parses an unfragmented IP packet into its layer offsets, source address and payload.
#[inline(always)]
fn parse_ip(frame: &[u8], ethertype: u16) -> Option<(Layers, Address, &[u8])> {
    let packet = frame.get(ethernet::HEADER_LEN..)?;
    if ethertype == ethernet::IPV4 {
        let (ip, transport) =
            split_header::<ipv4::Header>(packet).filter(|(ip, _)| !ip.is_fragment())?;
        Some((parse_plain_ipv4(frame, ethertype)?, Address::v4(ip.source_address), transport))
    } else {
        let (ip, transport) = split_header::<ipv6::Header>(packet)?;
        // Rejects an IPv4-mapped IPv6 source, which anti-spoofing would mistake for the IPv4
        // address.
        let address = Some(Address::v6(ip.source_address)).filter(|address| !address.is_v4())?;
        Some((parse_plain_ipv6(frame, ethertype)?, address, transport))
    }
}

/// The inner frame of a VXLAN packet with the expected outer source address and VNI; `None` if
/// decapsulation needs the slow path.
#[inline(always)]
fn inner_frame(address: IpAddr, port: u16, mark: outer::Mark, packet: &Packet) -> Option<&[u8]> {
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

/// Prefetches the FDB buckets of all frames, so that their cache misses overlap. Skipping this for
/// 1,000 learned addresses gains nothing with warm caches, and costs 47 % with cold ones.
fn prefetch(state: &WorkerState, tables: &Tables, from: &Origin<'_>, frames: &[Frame]) {
    if from.port.learns {
        let fdb = state.fdb.view();
        for frame in frames {
            fdb.prefetch(frame.sender.mac_key);
            fdb.prefetch(frame.destination);
        }
    }
    if tables.static_macs.len() > MAX_MACS_IN_CPU_CACHE {
        frames.iter().for_each(|frame| tables.static_macs.prefetch(frame.destination));
    }
}

/// The number of leading frames whose sender passes anti-spoofing and needs no MAC learning.
fn admit(state: &WorkerState, tables: &Tables, from: &Origin<'_>, mut frames: &[Frame]) -> usize {
    if let Some(identity) = from.port.identity.as_deref() {
        let mac = identity.mac.to_u64();
        frames = take_while_sender(frames, |sender| {
            sender.mac_key.mac_word() == mac && identity.owns(sender.address.into())
        });
    }
    if from.outer > 0 {
        frames = take_while_sender(frames, |sender| {
            // NAT reserves this source MAC address for packets that peers relay, even if a remote
            // endpoint is configured with it.
            sender.mac_key.mac_word() != RELAY_MAC.to_u64()
                && decap::is_peer_endpoint(tables, from, sender.mac_key, Some(sender.address))
        });
    }
    if from.port.learns {
        let fdb = state.fdb.view();
        let now = state.tick;
        let entry = Entry { port: from.id, generation: from.port.generation };
        frames =
            take_while_sender(frames, move |sender| fdb.is_up_to_date(sender.mac_key, entry, now));
    }
    frames.len()
}

/// The leading frames whose sender passes `accepts`. An inner loop over equal senders saves 6
/// instructions per frame of one sender, and costs 10 if senders alternate.
#[inline(never)]
fn take_while_sender(frames: &[Frame], accepts: impl Fn(&Sender) -> bool) -> &[Frame] {
    let mut previous = &Sender::NONE;
    let refused_index = frames.iter().position(|Frame { sender, .. }| {
        std::mem::replace(&mut previous, sender) != sender && !accepts(sender)
    });
    &frames[..refused_index.unwrap_or(frames.len())]
}

/// Appends a verdict for each leading frame whose destination is known, reachable and within the
/// MTU. Returns their number. A separate test for addresses that are missing from the static FDB
/// would save 9 instructions per learned address, at most 6 % of the time.
#[inline(never)]
fn push_verdicts(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    frames: &[Frame],
    verdicts: &mut Vec<Verdict>,
) -> usize {
    let fdb = state.fdb.view();
    let now = state.tick;
    let ageing = from.ageing;
    let mut destination = Key::NONE;
    let mut location = Location::NONE;
    let mut egress = Egress { port: from.id, segment: from.segment };
    let mut max_len = 0;
    let mut find_egress = |frame: &Frame| {
        if frame.destination != destination {
            destination = frame.destination;
            let new_location = Location::lookup(tables, fdb, now, ageing, destination)?;
            if new_location != location {
                let (port, to) = new_location.port(tables, from.segment)?;
                if port == from.id || from.port.isolation.share_group(to.isolation) {
                    return None;
                }
                location = new_location;
                egress.port = port;
                max_len = usize::from(to.mtu.bytes()) + ethernet::HEADER_LEN;
            }
        }
        (frame.len <= max_len).then_some(egress)
    };
    // Overwriting preallocated verdicts is cheaper than pushing each one.
    let start = verdicts.len();
    verdicts.resize(start + frames.len(), Verdict::Drop(drops::NO_NETWORK));
    let slots = verdicts[start..].iter_mut().zip(frames);
    let forwarded = slots
        .map_while(|(slot, frame)| {
            find_egress(frame).map(|egress| *slot = Verdict::Forward(egress))
        })
        .count();
    verdicts.truncate(start + forwarded);
    forwarded
}

fn decapsulate(from: &Origin<'_>, packets: &mut [Packet]) {
    for packet in packets {
        let pulled = packet.pull_front(from.outer.into());
        debug_assert!(pulled.is_some(), "the inner frame was parsed");
        packet.in_port = from.id;
        packet.offload = Offload::PLAIN;
    }
}

/// A static FDB up to this size stays in the second-level cache. With 1,000 remotes, prefetching
/// makes encapsulation 3 % slower, and prefetching the senders' buckets makes decapsulation 0 to 13
/// % faster.
const MAX_MACS_IN_CPU_CACHE: usize = 4096;
