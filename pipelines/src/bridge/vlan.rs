//! VLAN tag handling on ingress and egress.
//!
//! | port and frame | ingress | egress |
//! |---|---|---|
//! | endpoint, untagged or priority-tagged | joins the port's network; the tag is removed | unchanged |
//! | endpoint, tagged | the tag is payload; dropped if it is the endpoint's own VLAN | unchanged |
//! | trunk, untagged or priority-tagged | joins the native segment, if any; the tag is removed | native: unchanged; dropped if it has a tag |
//! | trunk, tagged | joins the VLAN's segment, if any; the tag is removed | tagged |
//!
//! Only the outermost tag counts, customer or service; further tags are payload. Priority, drop
//! eligibility and the tag's type stay with the frame: they are restored on a tagged egress, and
//! lost on an untagged one (IEEE 802.1Q-2018, 6.9). A frame that arrived untagged leaves with a
//! customer tag of priority zero.
//!
//! So an endpoint's port admits only untagged and priority-tagged frames (802.1Q-2018, 6.9), except
//! that it carries tags of other VLANs transparently, as a provider bridge does. A LAN port of a
//! network without subnets and parent also keeps priority tags, as a Linux bridge does.

use std::ops::ControlFlow::Continue;

use dataplane::drops::BAD_OFFLOAD;
use dataplane::ids::SegmentId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace};
use dataplane::wire::{ethernet, vlan};
use zerocopy::FromBytes;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops::{self, drop};
use crate::observe::trace::TraceEvent;
use crate::packet::parse;
use crate::tables::Features;
use crate::tables::trunk::{Tagging, Trunk};

/// The VLAN ingress step of an endpoint. Removes a priority tag, and treats other tags as payload.
/// Drops frames that are malformed or tagged with the endpoint's own VLAN.
#[inline(always)]
pub fn accept<T: Trace>(state: &mut WorkerState, from: &Origin<'_>, packet: &mut Packet) -> Step {
    if packet.layers.are_plain() { Continue(()) } else { accept_tagged::<T>(state, from, packet) }
}

#[cold]
#[inline(never)]
fn accept_tagged<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    parse::complete(packet)?;
    match vlan::Tag::outermost(packet.data()).map_or(0, vlan::Tag::vid) {
        0 if from.port.features.has(Features::KEEPS_PRIORITY_TAG) => Continue(()),
        0 => untag::<T>(state, from.segment, packet),
        number if from.port.vlan.is_some_and(|vid| vid.number() == number) => drop(drops::OWN_VLAN),
        _ => Continue(()),
    }
}

/// The VLAN ingress step of a trunk. Removes the tag of a frame whose VLAN maps to a segment (see
/// [`Origin`]), and drops other frames and malformed ones.
#[inline(never)]
pub fn enter<T: Trace>(state: &mut WorkerState, from: &Origin<'_>, packet: &mut Packet) -> Step {
    parse::complete(packet)?;
    if from.segment == SegmentId::NONE {
        let tag = vlan::Tag::outermost(packet.data()).filter(|tag| tag.vid() != 0);
        return drop(if tag.is_some() { drops::UNKNOWN_VLAN } else { drops::UNTAGGED });
    }
    untag::<T>(state, from.segment, packet)
}

/// Removes the outermost tag, if any. Its priority and type stay in the packet's metadata.
fn untag<T: Trace>(state: &mut WorkerState, segment: SegmentId, packet: &mut Packet) -> Step {
    let mut vid = 0;
    if !packet.layers.are_plain() {
        let Some(tag) = dataplane::memory::vlan::pull(packet) else { return drop(BAD_OFFLOAD) };
        packet.layers.marking = tag.marking();
        vid = tag.vid();
    }
    state.trace::<T>(|| TraceEvent::Vlan { vid, segment });
    Continue(())
}

/// Adds the segment's VLAN tag for egress on a trunk.
#[inline(never)]
pub fn leave<T: Trace>(
    state: &mut WorkerState,
    trunk: &Trunk,
    egress: Egress,
    packet: &mut Packet,
) -> Step {
    let Some(tagging) = trunk.tagging(egress.segment) else {
        // A mirror's copy is in no segment, and keeps the tags that it had.
        let is_mirrored = egress.segment == SegmentId::NONE;
        return if is_mirrored { Continue(()) } else { drop(drops::STALE_EGRESS) };
    };
    match tagging {
        Tagging::Tagged(vid) => {
            let tag = vlan::Tag::new(vid, packet.layers.marking);
            // There is always headroom for the tag, so only an invalid checksum offset can make
            // this fail.
            if dataplane::memory::vlan::push(packet, tag).is_none() {
                return drop(BAD_OFFLOAD);
            }
        }
        // The native VLAN is sent untagged, so a tag inside the frame would put it into another
        // VLAN (VLAN hopping).
        Tagging::Native(_) if begins_with_tag(packet) => return drop(drops::NATIVE_TAG),
        Tagging::Native(_) => {}
    }
    state.trace::<T>(|| TraceEvent::Tagged(tagging));
    Continue(())
}

fn begins_with_tag(packet: &Packet) -> bool {
    let header = ethernet::Header::ref_from_prefix(packet.data());
    header.is_ok_and(|(header, _)| ethernet::is_tag(header.ethertype.get()))
}
