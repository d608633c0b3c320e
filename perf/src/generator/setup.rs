//! Sets a generator up between devices that the host also uses, and prepares the device under test:
//! it resolves and learns the generator's addresses before the first trial.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use dataplane::ids::MacAddr;
use derive_more::Display;
use netdev::sysfs;
use netdev::xdp::Selection;
use thiserror::Error;

use super::card::{Card, Role, find_link};
use super::devices::{self, DeviceError, DeviceRef, OpenDevices, SendBackend};
use super::flows::AddressRange;
use super::neighbors::{BATCH_PAUSE, Learning, NeighborSocket, Responder};
use super::sender::BATCH_SIZE;
use super::sink::Sink;
use super::stamp::{Control, Signature};
use super::stream::{Share, Stream};
use super::tester::{Source, Tester};
use crate::cancel::{CANCEL_POLL_INTERVAL, Cancel};
use crate::pipeline::{self, measure};

/// The most cores of one generator.
pub(super) const MAX_CORES: usize = 64;

/// How long a link may take to come up. Attaching an XDP program resets it on many cards.
const LINK_TIMEOUT: Duration = Duration::from_secs(15);

/// The time that a switch gets to process the learning frames.
const LEARNING_DELAY: Duration = Duration::from_millis(100);

/// The most destinations that are probed, and how long the next probe is awaited.
const MAX_PROBES: u32 = 1 << 16;
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The devices and the options of a generator.
#[derive(Debug)]
#[non_exhaustive]
pub struct Setup<'a> {
    /// The device that sends the source's frames.
    pub sender: DeviceRef<'a>,
    /// How frames are sent.
    pub backend: SendBackend,
    /// The device at which they arrive. It may be the sender.
    pub receiver: Option<DeviceRef<'a>>,
    /// The stream from the receiver to the sender, at the same rate. Its run must differ.
    pub reverse: Option<Stream>,
    /// The cores that work in addition to the thread that runs the trials.
    pub more_cores: Vec<usize>,
    /// Whether a [reflector](super::reflector) returns the frames.
    pub has_reflector: bool,
    /// Whether learning frames and probes are sent.
    pub learns: bool,
    /// Whether ARP requests and neighbour solicitations are answered.
    pub answers_neighbors: bool,
}

/// Why a generator or a reflector cannot be set up.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SetupError {
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Core(#[from] pipeline::Error),
    #[error("{0} is down: run `ip link set {0} up`")]
    Down(String),
    #[error("{0} has no carrier: check its cable and its peer")]
    NoCarrier(String),
    #[error(
        "{device} has {queues} transmit queues, and AF_XDP needs one for each of {cores} cores: \
         add queues with `ethtool -L`, or use `--engine af-packet`"
    )]
    TooFewQueues { device: String, queues: u32, cores: usize },
    #[error("the generator uses at most {MAX_CORES} cores")]
    TooManyCores,
    #[error("each core needs a flow of its own, and a replay has only one: raise --flows")]
    TooFewFlows,
    #[error("sending in both directions needs two devices")]
    NoSecondDevice,
    #[error("{0} and {1} are of different address families")]
    Families(IpAddr, IpAddr),
    #[error("{address} does not answer ARP or neighbour solicitations on {device}")]
    Unresolved { address: IpAddr, device: String },
    #[error("no reflector answers: run `heddle perf reflect` at the destination address")]
    NoReflector,
    #[error("interrupted")]
    Cancelled,
}

/// A finding during the set-up that may distort the results.
#[derive(Clone, PartialEq, Eq, Debug, Display)]
#[non_exhaustive]
pub enum SetupWarning {
    /// AF_XDP cannot be used, for this reason.
    #[display(
        "{_0}; using packet sockets, which are slower and do not keep received frames from the host"
    )]
    PacketSockets(String),
    /// A router forwards the frames of only the first of several destination MAC addresses.
    #[display(
        "the destination MAC address is a router's, but each destination has another: add --routed"
    )]
    MacRangeAtRouter,
    /// The reverse stream has a router's MAC address as its source.
    #[display(
        "the destination MAC address is a router's: the reverse direction needs --return-gateway"
    )]
    NoReturnGateway,
    /// The longest frames exceed the MTU of this receiving device.
    #[display("the frames exceed the MTU of {_0}: if it drops them, they count as lost")]
    ReceiverMtu(String),
}

/// A tester with its devices.
pub(super) struct Attached {
    pub(super) tester: Tester,
    pub(super) devices: OpenDevices,
    pub(super) responders: Vec<Responder>,
    pub(super) warnings: Vec<SetupWarning>,
}

/// The hosts that the generator stands for at a receiving device.
struct Receivers<'a> {
    device: DeviceRef<'a>,
    direction: usize,
    /// The addresses for which requests are answered.
    addresses: Option<AddressRange>,
    learning: Option<Learning>,
}

impl<'a> Setup<'a> {
    /// One direction on one core with AF_XDP, with learning frames and answers to ARP.
    pub fn new(sender: DeviceRef<'a>, receiver: Option<DeviceRef<'a>>) -> Self {
        Self {
            sender,
            backend: SendBackend::AfXdp,
            receiver,
            reverse: None,
            more_cores: Vec::new(),
            has_reflector: false,
            learns: true,
            answers_neighbors: true,
        }
    }

    pub(super) fn open(mut self, source: Source, cancel: &Cancel) -> Result<Attached, SetupError> {
        let reverse = self.reverse.take().map(|stream| Source::Stream(Box::new(stream)));
        let sources = Vec::from_iter([source].into_iter().chain(reverse));
        let sinks = Vec::from_iter(sources.iter().map(Source::sink));
        let keys = Vec::from_iter(sinks.iter().map(Sink::fingerprint_keys));
        let selections = Vec::from_iter(sources.iter().zip(&keys).map(selection));
        let roles = self.roles(&selections)?;
        self.check_cores(&roles)?;
        let receivers = roles.iter().filter_map(|role| self.receivers(role, &sources).transpose());
        let receivers = receivers.collect::<Result<Vec<_>, _>>()?;
        let lanes = sources.into_iter().map(|source| self.split(source));
        let lanes = lanes.collect::<Result<_, _>>()?;
        let (devices, workers) = devices::open_workers(&roles, lanes)?;
        let mut tester = Tester::with_workers(workers, self.more_cores, sinks);
        tester.receive();
        devices.cards.iter().try_for_each(|card| wait_for_link(card, cancel))?;
        let warnings = devices.cards.iter().flat_map(|card| card_warnings(card, &tester)).collect();
        let mut attached = Attached { tester, devices, responders: Vec::new(), warnings };
        receivers.into_iter().try_for_each(|hosts| hosts.prepare(&mut attached, cancel))?;
        Ok(attached)
    }

    /// `selections` has the frames of each direction.
    fn roles<'b>(&self, selections: &[Selection<'b>]) -> Result<Vec<Role<'b>>, SetupError>
    where
        'a: 'b,
    {
        let receiver = self.receiver.map(|device| (device, selections[0]));
        let mut roles = devices::roles((self.sender, self.backend), receiver)?;
        if let Some(reverse) = selections.get(1) {
            let [first, second] = &mut roles[..] else { return Err(SetupError::NoSecondDevice) };
            first.receives = Some((1, *reverse));
            second.sends = Some((1, self.backend));
        }
        Ok(roles.into_iter().map(|role| Role { may_fall_back: true, ..role }).collect())
    }

    fn check_cores(&self, roles: &[Role<'_>]) -> Result<(), SetupError> {
        let cores = self.more_cores.len() + 1;
        if cores > MAX_CORES {
            return Err(SetupError::TooManyCores);
        }
        self.more_cores.iter().try_for_each(|core| measure::on_core(*core, || ()))?;
        let uses_xdp = |role: &&Role<'_>| matches!(role.sends, Some((_, SendBackend::AfXdp)));
        for Role { device: DeviceRef { netns, device }, .. } in roles.iter().filter(uses_xdp) {
            let queues = netns.run(|| sysfs::transmit_queues(device)).map_err(DeviceError::from)?;
            if let Some(queues) = queues.ok().filter(|queues| (*queues as usize) < cores) {
                return Err(SetupError::TooFewQueues {
                    device: (*device).to_owned(),
                    queues,
                    cores,
                });
            }
        }
        Ok(())
    }

    /// Divides a direction's frames among the cores.
    fn split(&self, source: Source) -> Result<Vec<(Source, Share)>, SetupError> {
        let cores = u32::try_from(self.more_cores.len() + 1).unwrap_or(u32::MAX);
        match source {
            Source::Stream(stream) => {
                let parts = stream.split(cores).ok_or(SetupError::TooFewFlows)?.into_iter();
                Ok(parts.map(|(stream, share)| (Source::Stream(Box::new(stream)), share)).collect())
            }
            Source::Replay(_) if cores == 1 => Ok(vec![(source, Share::ALL)]),
            Source::Replay(_) => Err(SetupError::TooFewFlows),
        }
    }

    fn receivers<'b>(
        &self,
        role: &Role<'b>,
        sources: &[Source],
    ) -> Result<Option<Receivers<'b>>, SetupError> {
        let Some((direction, _)) = role.receives else { return Ok(None) };
        let source = &sources[direction];
        // If frames return to their sender, their destination is another host.
        let is_returned = role.sends.is_some_and(|(sent, _)| sent == direction);
        let flows = source.stream().map(|stream| stream.spec().flows);
        let addresses =
            flows.map(|flows| if is_returned { flows.sources } else { flows.destinations });
        let addresses = addresses.filter(|_| self.answers_neighbors);
        let learning = learning(source, role.device.mac()?).filter(|_| self.learns && !is_returned);
        Ok(Some(Receivers { device: role.device, direction, addresses, learning }))
    }
}

impl Receivers<'_> {
    /// Lets the device under test resolve and learn the hosts, and keeps them reachable.
    fn prepare(self, attached: &mut Attached, cancel: &Cancel) -> Result<(), SetupError> {
        let Self { device, direction, addresses, mut learning } = self;
        let card_mac = device.mac()?;
        if let Some(Learning { hosts, .. }) = learning
            && hosts.mac != card_mac
        {
            // The frames are addressed to a router, unless they arrive with that address.
            let _responder = Responder::start(NeighborSocket::open(device)?, addresses, None);
            let arrived_mac = probe(&mut attached.tester, direction, cancel);
            let is_switched = arrived_mac.map(|mac| hosts.has_mac(mac));
            learning = learning.filter(|_| is_switched == Some(true));
            if is_switched == Some(false) {
                attached.check_router(&hosts);
            }
        }
        let mut socket = NeighborSocket::open(device)?;
        if let Some(learning) = &learning {
            socket.announce(learning, |_| {
                thread::sleep(BATCH_PAUSE);
                !cancel.is_cancelled()
            });
            thread::sleep(LEARNING_DELAY);
        }
        attached.responders.push(Responder::start(socket, addresses, learning));
        Ok(())
    }
}

impl Attached {
    /// Warns of options that do not suit a router with the first MAC address of `destinations`.
    fn check_router(&mut self, destinations: &AddressRange) {
        if destinations.mac_count() > 1 {
            self.warnings.push(SetupWarning::MacRangeAtRouter);
        }
        let reverse_source = self.tester.stream(1).map(|stream| stream.spec().flows.sources.mac);
        if reverse_source == Some(destinations.mac) {
            self.warnings.push(SetupWarning::NoReturnGateway);
        }
    }
}

fn card_warnings(card: &Card, tester: &Tester) -> impl Iterator<Item = SetupWarning> {
    let stream = card.receives.and_then(|direction| tester.stream(direction));
    let is_too_long = stream.is_some_and(|stream| stream.longest_packet() > card.link.mtu as usize);
    let mtu = is_too_long.then(|| SetupWarning::ReceiverMtu(card.link.name.clone()));
    card.fallback.clone().map(SetupWarning::PacketSockets).into_iter().chain(mtu)
}

/// The learning frames of a direction that ends at a card with this MAC address.
fn learning(source: &Source, card_mac: MacAddr) -> Option<Learning> {
    let one_host = |mac| AddressRange::one(mac, [0; 4].into());
    let learning = match source {
        // A switch filters a frame that is addressed to its sender, after it has learned from it.
        Source::Replay(replay) if replay.has_destination(card_mac) => {
            Learning { hosts: one_host(card_mac), peer: card_mac, tags: Vec::new() }
        }
        Source::Replay(_) => return None,
        Source::Stream(stream) => match (&stream.spec().tunnel, stream.spec()) {
            (Some(tunnel), _) => {
                let [peer, destination] = tunnel.macs;
                Learning { hosts: one_host(destination), peer, tags: tunnel.tags.clone() }
            }
            (None, spec) => {
                let (hosts, peer) = (spec.flows.destinations, spec.flows.sources.mac);
                Learning { hosts, peer, tags: spec.tags.clone() }
            }
        },
    };
    (!learning.hosts.mac.is_group()).then_some(learning)
}

/// Sends a probe to each destination, and waits for them. Returns the destination MAC address with
/// which the last one arrived.
fn probe(tester: &mut Tester, direction: usize, cancel: &Cancel) -> Option<MacAddr> {
    let count = tester.stream(direction)?.spec().flows.destinations.count.min(MAX_PROBES);
    let mut flows = 0..count;
    let (mut arrived, mut last_mac, mut last_progress) = (0, None, Instant::now());
    while arrived < count.into()
        && last_progress.elapsed() < PROBE_TIMEOUT
        && !cancel.is_cancelled()
    {
        for flow in flows.by_ref().take(BATCH_SIZE) {
            let frame = tester.stream(direction)?.control_frame(Control::Probe, flow, 0);
            tester.send_control_frame(direction, &frame);
            last_progress = Instant::now();
        }
        thread::sleep(BATCH_PAUSE);
        let frames = tester.take_control_frames(direction);
        arrived += frames.count;
        last_mac = frames.last.map(|(_, mac)| mac).or(last_mac);
    }
    last_mac
}

pub(super) fn wait_for_link(card: &Card, cancel: &Cancel) -> Result<(), SetupError> {
    let started = Instant::now();
    loop {
        let link = card.netns.run(|| find_link(&card.link.name)).map_err(DeviceError::from)??;
        if !link.up {
            return Err(SetupError::Down(link.name));
        } else if link.carrier && link.running {
            return Ok(());
        } else if started.elapsed() > LINK_TIMEOUT {
            return Err(SetupError::NoCarrier(link.name));
        } else if cancel.is_cancelled() {
            return Err(SetupError::Cancelled);
        }
        thread::sleep(CANCEL_POLL_INTERVAL);
    }
}

fn selection<'a>((source, keys): (&Source, &'a Vec<u64>)) -> Selection<'a> {
    match source.stream().map(Stream::signature) {
        Some(Signature { run, headers_len }) => Selection::Stamps { run, headers_len },
        None => Selection::Fingerprints(keys),
    }
}
