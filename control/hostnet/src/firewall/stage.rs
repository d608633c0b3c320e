//! A packet as one base chain sees it: before or after conntrack, routing and NAT.

use netdev::netlink::nftables::Hook;

use super::packet::{Connection, Field, Original, Packet, RTN_LOCAL};

/// `NF_IP_PRI_CONNTRACK`, `NF_IP_PRI_NAT_DST` and `NF_IP_PRI_NAT_SRC`. The order of chains with
/// equal priorities is undefined.
const CONNTRACK_PRIO: i32 = -200;
const DNAT_PRIO: i32 = -100;
const SNAT_PRIO: i32 = 100;

/// The fields of a packet at one priority of one hook.
pub(super) struct Stage {
    pub hook: Hook,
    priority: i32,
    packet: Packet,
    /// The destination's route type; `None` if it is unknown.
    destination_type: Option<Vec<u8>>,
    /// Whether the packet's conntrack NAT status bits can be predicted at this stage.
    is_nat_status_known: bool,
}

impl Stage {
    /// The packet as a chain with this hook and priority sees it. With `assume_probable`, a guessed
    /// pre-NAT destination is treated as known.
    pub(super) fn new(
        routed_packet: &Packet,
        hook: Hook,
        priority: i32,
        assume_probable: bool,
    ) -> Self {
        let mut packet = routed_packet.clone();
        let mut destination_type = routed_packet.field_value(Field::DestinationType);
        let mut is_nat_status_known = true;
        if matches!(hook, Hook::Prerouting) {
            packet.output = None;
            let is_translated =
                routed_packet.output.is_some() && routed_packet.original != Original::Same;
            let original_dest = match routed_packet.original {
                Original::Same => routed_packet.destination,
                Original::Known(address) => Some(address),
                Original::Probably(address) => address.filter(|_| assume_probable),
            };
            if !is_translated {
                packet.destination = original_dest;
            } else if priority <= DNAT_PRIO {
                let is_before_dnat = priority < DNAT_PRIO;
                packet.destination = original_dest.filter(|_| is_before_dnat);
                destination_type = is_before_dnat.then(|| RTN_LOCAL.to_ne_bytes().to_vec());
                match routed_packet.connection {
                    // A reply's port before NAT is unknown, because masquerading keeps a source
                    // port only if that port is free.
                    Connection::Reply if !assume_probable => packet.destination_port = None,
                    Connection::Dnat if is_before_dnat => packet.connection = Connection::New,
                    Connection::Dnat => is_nat_status_known = false,
                    _ => {}
                }
            }
        } else if matches!(hook, Hook::Postrouting) && priority >= SNAT_PRIO {
            packet.source = None;
            packet.source_port = None;
            is_nat_status_known = routed_packet.connection == Connection::Reply;
        }
        Self { hook, priority, packet, destination_type, is_nat_status_known }
    }

    /// Whether conntrack has seen the packet.
    pub(super) fn is_tracked(&self) -> bool {
        !matches!(self.hook, Hook::Prerouting) || self.priority > CONNTRACK_PRIO
    }

    /// Whether `routed_packet` is for a published port, and DNAT has already rewritten its
    /// destination at this stage.
    pub(super) fn is_after_dnat(&self, routed_packet: &Packet) -> bool {
        routed_packet.connection == Connection::Dnat && self.priority > DNAT_PRIO
    }

    /// Whether this stage's priority is the standard one of DNAT or SNAT chains.
    pub(super) fn has_nat_priority(&self) -> bool {
        matches!(
            (self.hook, self.priority),
            (Hook::Prerouting, DNAT_PRIO) | (Hook::Postrouting, SNAT_PRIO)
        )
    }

    /// The value of a field, if it is known.
    pub(super) fn load(&self, field: Field) -> Option<Vec<u8>> {
        match field {
            Field::State | Field::Status | Field::XtState if !self.is_tracked() => None,
            Field::Status | Field::XtState if !self.is_nat_status_known => None,
            Field::DestinationType => self.destination_type.clone(),
            _ => self.packet.field_value(field),
        }
    }
}
