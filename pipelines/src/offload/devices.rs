//! The ports whose devices have a tc offload program, and how many flow table slots each one uses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::counters::PortCounters;
use dataplane::flows::{Decision, DeviceId, Fields, Segment, Table};
use dataplane::ids::{PortId, SegmentId};
use dataplane::offload::Offload;
use dataplane::pipeline::{Egress, Verdict};
use dataplane::wire::vlan::Tag;

use crate::packet::outer::Decap;
use crate::stateful::AddressPair;
use crate::tables::fdb::PortGeneration;
use crate::tables::{Features, Role, Tables};

/// A kernel network device with a tc offload program. For the underlay port it is one VXLAN device
/// for all peers.
#[derive(Debug, Clone)]
pub struct Device {
    /// The device's port.
    pub port: PortId,
    /// The generation of the port number.
    pub generation: PortGeneration,
    /// The device's ID in the flow table.
    pub id: DeviceId,
    /// Whether its packets may bypass the workers: not while it is rate-limited or mirrored.
    pub is_open: bool,
    /// The counters to which the control thread adds the device's offloaded packets.
    pub counters: Arc<PortCounters>,
}

/// A snapshot of all devices that have an offload program.
#[derive(Debug, Default)]
pub struct Devices {
    /// Sorted by port.
    rows: Vec<Device>,
    /// Indices of `rows`, sorted by device.
    by_id: Vec<usize>,
    /// The flow table slots in use, for each device in `rows`.
    slots: Vec<AtomicUsize>,
    total_slots: AtomicUsize,
    validates_checksums: bool,
}

/// Why the flows between two ports cannot be offloaded to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// This port's device has no offload program.
    NoProgram(PortId),
    /// This port is rate-limited or mirrored, or its device has too small an MTU.
    Closed(PortId),
    /// The flow leaves by the device that it arrives on, and is not balanced to a LAN.
    Hairpin,
    /// The flow passes between hosts in an encrypted network.
    Encrypted,
    /// The sender has an ACL, and the flow leads to the host or a NIC. A malicious checksum offset
    /// could make the host or NIC overwrite a port number after the ACL check, and tc programs
    /// cannot detect that on this kernel.
    PolicyToOutside,
}

impl PartialEq for Device {
    fn eq(&self, other: &Self) -> bool {
        let identity_of =
            |device: &Self| (device.port, device.generation, device.id, device.is_open);
        identity_of(self) == identity_of(other)
    }
}

impl Devices {
    /// Creates a snapshot of these devices, with no flow table slots in use.
    pub fn new(mut rows: Vec<Device>) -> Self {
        rows.sort_by_key(|row| row.port);
        let mut by_id: Vec<_> = (0..rows.len()).collect();
        by_id.sort_by_key(|index| rows[*index].id);
        let slots = rows.iter().map(|_| AtomicUsize::new(0)).collect();
        Self { rows, by_id, slots, total_slots: AtomicUsize::new(0), validates_checksums: false }
    }

    /// Sets whether the devices' tc programs [validate
    /// checksums](dataplane::flows::Programs::validates_checksums).
    #[must_use]
    pub fn with_checksum_validation(self, validates_checksums: bool) -> Self {
        Self { validates_checksums, ..self }
    }

    pub(super) fn validates_checksums(&self) -> bool {
        self.validates_checksums
    }

    /// All devices, sorted by port.
    pub fn rows(&self) -> &[Device] {
        &self.rows
    }

    /// The device of a port.
    pub fn of(&self, port: PortId) -> Option<&Device> {
        self.index_by_port(port).map(|index| &self.rows[index])
    }

    /// The device of a port or a peer, if its flows may be offloaded.
    ///
    /// # Errors
    /// The [`Obstacle`] that prevents offload.
    pub fn open(&self, tables: &Tables, port: PortId) -> Result<&Device, Obstacle> {
        let row = tables.port(port);
        let device = match &row.role {
            Role::Tunnel(tunnel) => return self.open(tables, tunnel.underlay.id),
            Role::Endpoint(_) | Role::Underlay(_) => self.of(port),
            Role::Trunk(_) => self.of(port).filter(|device| device.id.is_parent()),
            _ => None,
        };
        match device.filter(|device| device.generation == row.generation) {
            None => Err(Obstacle::NoProgram(port)),
            Some(device) if !device.is_open => Err(Obstacle::Closed(port)),
            Some(device) => Ok(device),
        }
    }

    /// Checks that flows from a port or a peer to this egress can be offloaded.
    ///
    /// # Errors
    /// The [`Obstacle`] that prevents offload.
    pub fn check_path(
        &self,
        tables: &Tables,
        from: PortId,
        egress: Egress,
    ) -> Result<(), Obstacle> {
        let [sender, receiver] = [from, egress.port].map(|port| tables.port(port));
        if sender.role.encrypts(egress.segment) || receiver.role.encrypts(egress.segment) {
            return Err(Obstacle::Encrypted);
        }
        let devices = [self.open(tables, from)?.id, self.open(tables, egress.port)?.id];
        let is_to_outside = !matches!(receiver.role, Role::Endpoint(_))
            || receiver.isolation.is_host_port()
            || devices[1].is_on_host() && !receiver.features.has(Features::GUEST);
        if devices[0] == devices[1] && !self.joins_lans(tables, from, egress) {
            Err(Obstacle::Hairpin)
        } else if is_to_outside && !self.validates_checksums && sender.policy.is_some() {
            Err(Obstacle::PolicyToOutside)
        } else {
            Ok(())
        }
    }

    /// Whether a flow leads from a LAN to the same or another one, in a network that has services
    /// for LANs.
    #[inline(always)]
    pub(super) fn joins_lans(&self, tables: &Tables, from: PortId, egress: Egress) -> bool {
        let is_card = |port| {
            let row = tables.port(port);
            row.features.has(Features::CARD) && !row.isolation.is_host_port()
        };
        is_card(from) && is_card(egress.port) && tables.lan(egress.segment).is_some()
    }

    /// Whether an offloaded flow [joins LANs](Self::joins_lans) and is not just bridged, as that of
    /// a service with external backends.
    pub(super) fn is_balanced_on_lan(&self, tables: &Tables, flow: &Decision) -> bool {
        let ends = self.end(tables, &flow.matched).zip(self.end(tables, &flow.result));
        flow.matched.mac_addresses() != flow.result.mac_addresses()
            && ends.is_some_and(|((from, _), (port, segment))| {
                self.joins_lans(tables, from, Egress { port, segment })
            })
    }

    /// Where a packet from the port `from` leaves, if the kernel could send it there.
    #[inline(always)]
    pub(super) fn egress_of(
        &self,
        tables: &Tables,
        from: PortId,
        verdict: Verdict,
    ) -> Option<Egress> {
        match verdict {
            Verdict::Forward(egress) => Some(egress),
            Verdict::Reply(egress) if self.joins_lans(tables, from, egress) => Some(egress),
            _ => None,
        }
    }

    /// Parses a received frame into the flow key that the port's tc program has looked up.
    pub fn arriving(&self, tables: &Tables, port: PortId, frame: &[u8]) -> Option<Segment> {
        let device = self.of(port)?.id;
        let Role::Underlay(underlay) = &tables.port(port).role else {
            return Segment::parse(device, frame);
        };
        let outer = Decap::of(frame, Offload::PLAIN, underlay.address, underlay.port).ok()?;
        let inner = Segment::parse(device, frame.get(outer.len.into()..)?)?;
        Some(Segment { fields: inner.fields.through(outer.source.into(), outer.vni), ..inner })
    }

    /// Parses an outgoing frame, before encapsulation, into the header fields that a tc program
    /// would have to produce for this egress.
    pub(super) fn parse_egress(
        &self,
        tables: &Tables,
        egress: Egress,
        frame: &[u8],
    ) -> Option<Segment> {
        let tunnel = match &tables.port(egress.port).role {
            Role::Endpoint(_) | Role::Trunk(_) => {
                return Segment::parse(self.of(egress.port)?.id, frame);
            }
            Role::Tunnel(tunnel) => tunnel,
            _ => return None,
        };
        let vni = tunnel.network(egress.segment).filter(|network| !network.encrypted)?.vni;
        let inner = Segment::parse(self.of(tunnel.underlay.id)?.id, frame)?;
        let fields = inner.fields.through(tunnel.hops.first()?.destination(), vni);
        Some(Segment { fields, ..inner })
    }

    /// The port or peer at one end of a flow, and the flow's network there.
    pub fn end(&self, tables: &Tables, fields: &Fields) -> Option<(PortId, SegmentId)> {
        let port = self.find(fields.device)?.port;
        match (fields.tunnel(), &tables.port(port).role) {
            (None, Role::Trunk(trunk)) => {
                Some((port, trunk.segment(fields.tag().map_or(0, Tag::vid))))
            }
            (None, role) => Some((port, role.segment())),
            (Some((peer, vni)), _) => {
                tables.peers.find(peer.into()).zip(tables.vnis.find(Some(vni)))
            }
        }
    }

    /// A flow's ports, and its network and addresses on arrival.
    pub(super) fn address_pair(&self, tables: &Tables, flow: &Decision) -> Option<AddressPair> {
        let (from, segment) = self.end(tables, &flow.matched)?;
        let (to, _) = self.end(tables, &flow.result)?;
        let addresses = flow.matched.sockets().map(|socket| socket.ip().into());
        Some(AddressPair { ports: [from, to], segment, protocol: flow.matched.protocol, addresses })
    }

    /// The row of a device.
    pub fn find(&self, id: DeviceId) -> Option<&Device> {
        self.index_by_id(id).map(|index| &self.rows[index])
    }

    /// Whether a port may install another flow. It may use at most half as many slots as are free,
    /// so that no port can starve the others.
    pub(super) fn has_free_slot(&self, table: &Table, port: PortId) -> bool {
        let free = table.capacity().saturating_sub(self.total_slots.load(Relaxed));
        self.index_by_port(port).is_some_and(|index| self.slots[index].load(Relaxed) < free / 2)
    }

    pub(super) fn take_slot(&self, port: PortId) {
        if let Some(index) = self.index_by_port(port) {
            self.slots[index].fetch_add(1, Relaxed);
            self.total_slots.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn used_slots(&self) -> usize {
        self.total_slots.load(Relaxed)
    }

    /// Replaces the number of flow table slots in use for each device.
    pub(super) fn set_slot_counts(&self, counts: &BTreeMap<DeviceId, usize>) {
        for (row, slots) in self.rows.iter().zip(&self.slots) {
            slots.store(counts.get(&row.id).copied().unwrap_or(0), Relaxed);
        }
        self.total_slots.store(counts.values().sum(), Relaxed);
    }

    fn index_by_id(&self, id: DeviceId) -> Option<usize> {
        let position = self.by_id.binary_search_by_key(&id, |index| self.rows[*index].id).ok()?;
        Some(self.by_id[position])
    }

    fn index_by_port(&self, port: PortId) -> Option<usize> {
        self.rows.binary_search_by_key(&port, |row| row.port).ok()
    }
}
