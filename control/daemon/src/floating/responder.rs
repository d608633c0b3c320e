//! The thread `floating`: takes part in the elections on this host's LANs, and answers ARP and
//! neighbour discovery for the addresses that it holds. It ends with the process, so a host without
//! heddle answers nothing, and it goes on while the control thread is busy.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use base::privileges::{SandboxProfile, confine};
use cluster::HostId;
use cluster::election::{CLAIM_LIFETIME, Claim, Election, Fitness, Stage};
use dataplane::ids::MacAddr;
use dataplane::wire::ethernet;
use netdev::link_socket::LinkSocket;
use pipelines::bridge::lan::CLAIM_GROUP;
use protocols::guest::discovery::solicited_nodes;
use protocols::guest::frames::ethernet_frame;
use protocols::lan_neighbors::{Announcements, OwnAddress};
use protocols::neighbor_messages::NeighborMessage;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use serde::{Deserialize, Serialize};

/// The first local experimental ethertype (IEEE 802-2014, 9.2.3).
const CLAIM_ETHERTYPE: u16 = 0x88b5;
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// The most frames that are read from one socket between two polls of the timers.
const MAX_BATCH: usize = 256;

/// The payload of a claim's frame, as JSON that is padded with zeroes.
#[derive(Serialize, Deserialize)]
struct Message {
    address: IpAddr,
    /// A hash of the sender's certificate.
    member: u64,
    stage: Stage,
    fitness: Fitness,
}

/// The device by which this host is on an address's LAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Device {
    pub(super) index: u32,
    pub(super) mac: MacAddr,
}

/// The handle of the thread, which ends when this is dropped.
#[derive(Debug)]
pub(super) struct Responder(Arc<Mutex<Elections>>);

/// The state that the thread shares with the control thread.
#[derive(Debug, Default)]
pub(super) struct Elections {
    /// The hash of this host's certificate.
    pub(super) own_hash: u64,
    /// The members by that hash.
    pub(super) members: BTreeMap<u64, HostId>,
    /// The source of each member's latest claim on each device.
    member_macs: BTreeMap<(HostId, u32), MacAddr>,
    pub(super) addresses: BTreeMap<IpAddr, Candidacy>,
}

/// This host's state for one address.
#[derive(Debug)]
pub(super) struct Candidacy {
    pub(super) device: Device,
    pub(super) election: Election,
    /// Whether the host's kernel translates the address. Until then, no client is drawn here.
    pub(super) has_rules: bool,
    announcements: Announcements,
    sockets: Arc<Sockets>,
    /// While this is open, the kernel reports the solicited-node group to the LAN's switches.
    _membership: Option<OwnedFd>,
}

#[derive(Debug)]
struct Sockets {
    index: u32,
    claims: LinkSocket,
    arp: LinkSocket,
    discovery: LinkSocket,
}

impl Responder {
    pub(super) fn start() -> io::Result<Self> {
        let elections = Arc::default();
        let shared = Arc::downgrade(&elections);
        std::thread::Builder::new().name("floating".to_owned()).spawn(move || run(&shared))?;
        Ok(Self(elections))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Elections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn run(shared: &Weak<Mutex<Elections>>) {
    confine(SandboxProfile::Packets);
    while let Some(elections) = shared.upgrade() {
        let all_sockets = Responder(elections).lock().serve();
        let sockets = all_sockets.values().flat_map(|it| [&it.claims, &it.arp, &it.discovery]);
        let mut descriptors = Vec::from_iter(sockets.map(|it| PollFd::new(it, PollFlags::IN)));
        // An interrupted wait only ends early.
        _ = poll(&mut descriptors, Some(&POLL_INTERVAL));
    }
}

impl Elections {
    /// Begins to take part in an address's election, unless that has happened.
    pub(super) fn enter(
        &mut self,
        address: IpAddr,
        device: Device,
        election: impl FnOnce() -> Election,
    ) -> io::Result<&mut Candidacy> {
        let on_device = self.addresses.values().find(|other| other.device.index == device.index);
        let sockets = on_device.map(|other| Arc::clone(&other.sockets));
        Ok(match self.addresses.entry(address) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Candidacy {
                sockets: sockets.map_or_else(|| Sockets::open(device.index).map(Arc::new), Ok)?,
                _membership: join_solicited_nodes(address, device.index)?,
                device,
                election: election(),
                has_rules: false,
                announcements: Announcements::default(),
            }),
        })
    }

    /// Resigns from the addresses that `is_kept` rejects.
    pub(super) fn retain(&mut self, is_kept: impl Fn(IpAddr, Device) -> bool) {
        for (address, mut candidacy) in
            self.addresses.extract_if(.., |ip, it| !is_kept(*ip, it.device))
        {
            candidacy.election.set_fitness(None);
            candidacy.poll(address, self.own_hash, Instant::now());
        }
        self.member_macs.retain(|(host, _), _| self.members.values().any(|member| member == host));
    }

    /// Handles the frames that are waiting. Returns the sockets to wait for, by device.
    fn serve(&mut self) -> BTreeMap<u32, Arc<Sockets>> {
        let candidacies = self.addresses.values();
        let all_sockets =
            BTreeMap::from_iter(candidacies.map(|it| (it.device.index, Arc::clone(&it.sockets))));
        let mut buffer = [0; 512];
        // First, so that a host that has stalled answers no old request.
        self.poll();
        for sockets in all_sockets.values() {
            for socket in [&sockets.claims, &sockets.arp, &sockets.discovery] {
                for _ in 0..MAX_BATCH {
                    let Some(frame) = socket.receive(&mut buffer) else { break };
                    match NeighborMessage::parse(frame) {
                        Some(message) => self.on_neighbor_message(message, sockets.index),
                        None => _ = self.on_claim(frame, sockets.index),
                    }
                }
            }
        }
        self.poll();
        all_sockets
    }

    fn poll(&mut self) {
        let now = Instant::now();
        for (address, candidacy) in &mut self.addresses {
            candidacy.poll(*address, self.own_hash, now);
        }
    }

    fn on_claim(&mut self, frame: &[u8], index: u32) -> Option<()> {
        let (source, _) = frame.strip_prefix(&CLAIM_GROUP.0)?.split_first_chunk()?;
        let json = frame.get(ethernet::HEADER_LEN..)?.split(|byte| *byte == 0).next()?;
        let Message { address, member, stage, fitness } = serde_json::from_slice(json).ok()?;
        let host = *self.members.get(&member)?;
        let candidacy = self.addresses.get_mut(&address).filter(|it| it.device.index == index)?;
        self.member_macs.insert((host, index), MacAddr(*source));
        let claim = Claim { host, stage, fitness, lifetime: CLAIM_LIFETIME };
        candidacy.election.on_claim(claim, Instant::now());
        Some(())
    }

    fn on_neighbor_message(&mut self, message: NeighborMessage, index: u32) {
        let is_here = |it: &Candidacy| it.device.index == index && it.device.mac != message.mac;
        if let Some(candidacy) = self.addresses.get_mut(&message.sender).filter(|it| is_here(it)) {
            let is_member = self.member_macs.values().any(|mac| *mac == message.mac);
            candidacy.election.on_owner(message.mac.0, is_member, Instant::now());
        }
        if let Some(candidacy) = message.question.and_then(|address| self.addresses.get(&address))
            && is_here(candidacy)
            && candidacy.answers()
        {
            message.answer(candidacy.device.mac).inspect(|frame| candidacy.send(frame));
        }
    }

    /// The addresses whose elections match `filter`.
    pub(super) fn addresses_with(&self, filter: fn(&Election) -> bool) -> BTreeSet<IpAddr> {
        self.addresses.iter().filter(|(_, it)| filter(&it.election)).map(|(ip, _)| *ip).collect()
    }
}

impl Candidacy {
    const fn answers(&self) -> bool {
        self.election.is_held() && self.has_rules
    }

    fn poll(&mut self, address: IpAddr, member: u64, now: Instant) {
        let actions = self.election.poll(now);
        let own = OwnAddress { mac: self.device.mac, address, is_shared: false };
        if let Some(Claim { stage, fitness, .. }) = actions.claim {
            let json = serde_json::to_vec(&Message { address, member, stage, fitness });
            let ethertype = CLAIM_ETHERTYPE.to_be_bytes();
            self.send(&ethernet_frame(own.mac, CLAIM_GROUP, ethertype, &json.unwrap_or_default()));
        }
        if actions.probes {
            self.send(&own.probe());
        }
        if actions.announces {
            self.announcements = Announcements::default();
        }
        if self.answers() && self.announcements.poll(true, now) {
            self.send(&own.announcement());
        }
    }

    /// Every frame is repeated or asked for again, so one that cannot be sent counts as lost.
    fn send(&self, frame: &[u8]) {
        // The kernel takes a frame's protocol from its socket.
        let Sockets { claims, arp, discovery, .. } = &*self.sockets;
        _ = match frame[12..ethernet::HEADER_LEN].try_into().map(u16::from_be_bytes) {
            Ok(ethernet::ARP) => arp.send(frame),
            Ok(ethernet::IPV6) => discovery.send(frame),
            _ => claims.send(frame),
        };
    }
}

impl Sockets {
    fn open(index: u32) -> io::Result<Self> {
        let claims = LinkSocket::open(index, CLAIM_ETHERTYPE)?;
        claims.join(CLAIM_GROUP.0)?;
        let [arp, discovery] =
            [ethernet::ARP, ethernet::IPV6].map(|it| LinkSocket::open(index, it));
        Ok(Self { index, claims, arp: arp?, discovery: discovery? })
    }
}

fn join_solicited_nodes(address: IpAddr, index: u32) -> io::Result<Option<OwnedFd>> {
    let IpAddr::V6(address) = address else { return Ok(None) };
    let socket = socket_with(AddressFamily::INET6, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_ipv6_add_membership(&socket, &solicited_nodes(address), index)?;
    Ok(Some(socket))
}
