//! Sets a generator up between devices that the host also uses, and prepares the device under test:
//! it resolves and learns the generator's addresses before the first trial.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use dataplane::ids::MacAddr;
use dataplane::port::af_xdp::Mode;
use derive_more::Display;
use netdev::sysfs;
use netdev::xdp::Selection;
use thiserror::Error;

use super::card::{Card, Role, find_link};
use super::devices::{self, Answers, DeviceError, DeviceRef, OpenDevices, SendBackend};
use super::dialogue::Dialogue;
use super::flows::AddressRange;
use super::neighbors::Responder;
use super::path::{self, Hosts};
use super::replay::Replay;
use super::sink::Sink;
use super::stamp::Signature;
use super::stream::{Share, Stream};
use super::tester::{Source, Tester};
use crate::cancel::{CANCEL_POLL_INTERVAL, Cancel};
use crate::pipeline::{self, measure};

/// The most cores of one generator.
pub(super) const MAX_CORES: usize = 64;

/// How long a link may take to come up. Attaching an XDP program resets it on many cards.
const LINK_TIMEOUT: Duration = Duration::from_secs(15);

/// The devices and the options of a generator.
#[derive(Debug)]
pub struct Setup<'a> {
    /// The device that sends the source's frames.
    pub sender: DeviceRef<'a>,
    /// How frames are sent.
    pub backend: SendBackend,
    /// The device at which they arrive. It may be the sender.
    pub receiver: Option<DeviceRef<'a>>,
    /// The stream from the receiver to the sender, at the same rate. Its run must differ.
    pub reverse: Option<Stream>,
    /// The other side of a replayed conversation, which the receiver sends.
    pub reverse_replay: Option<Replay>,
    /// Whether the receiver answers each frame of a stream, in place of `reverse`. TCP connections
    /// then have handshakes.
    pub answers: bool,
    /// The router that gets those answers. By default they go to the sender of each frame.
    pub return_mac: Option<MacAddr>,
    /// Further addresses of the sender and the receiver, such as the next hops of a router.
    pub card_addresses: [Vec<IpAddr>; 2],
    /// The mode of AF_XDP. A device without zero-copy uses copy mode.
    pub preferred_mode: Mode,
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
    #[error(
        "{address} does not answer ARP or neighbour solicitations on {device}: check the address, the cable and the VLAN (--vlan)"
    )]
    Unresolved { address: IpAddr, device: String },
    #[error(
        "no reflector answers: run `heddle perf reflect` at the destination address, and let firewalls pass the --port"
    )]
    NoReflector,
    #[error("interrupted")]
    Cancelled,
}

/// A finding during the set-up that may distort the results.
#[derive(Clone, PartialEq, Eq, Debug, Display)]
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
    /// No probe has arrived. The text says what was seen instead, and what would help.
    #[display("{_0}")]
    NothingArrives(String),
    /// Probes have arrived, but none of their answers.
    #[display("{_0}")]
    NoAnswers(String),
    /// Short probes have arrived, but none of the longest size.
    #[display("{_0}")]
    PathMtu(String),
}

/// A tester with its devices.
pub(super) struct Attached {
    pub(super) tester: Tester,
    pub(super) devices: OpenDevices,
    pub(super) responders: Vec<Responder>,
    pub(super) warnings: Vec<SetupWarning>,
}

impl<'a> Setup<'a> {
    /// One direction on one core with AF_XDP, with learning frames and answers to ARP.
    pub fn new(sender: DeviceRef<'a>, receiver: Option<DeviceRef<'a>>) -> Self {
        Self {
            sender,
            backend: SendBackend::AfXdp,
            receiver,
            reverse: None,
            reverse_replay: None,
            answers: false,
            return_mac: None,
            card_addresses: Default::default(),
            preferred_mode: Mode::ZeroCopy,
            more_cores: Vec::new(),
            has_reflector: false,
            learns: true,
            answers_neighbors: true,
        }
    }

    pub(super) fn open(mut self, source: Source, cancel: &Cancel) -> Result<Attached, SetupError> {
        let answered = source.stream().filter(|_| self.answers);
        let answers = answered.map(|_| Answers { next_hop: self.return_mac });
        let reverse = self.reverse.take().map(|stream| Source::Stream(Box::new(stream)));
        let reverse = reverse.or(self.reverse_replay.take().map(Source::Replay));
        let sources =
            Vec::from_iter([source].into_iter().chain(reverse.filter(|_| answers.is_none())));
        let sinks = self.sinks(&sources)?;
        let keys = Vec::from_iter(sinks.iter().map(Sink::fingerprint_keys));
        let selections = Vec::from_iter(sinks.iter().zip(&keys).map(selection));
        let roles = self.roles(&selections)?;
        self.check_cores(&roles)?;
        let hosts = roles.iter().enumerate().map(|(side, role)| self.hosts(side, role, &sources));
        let hosts = hosts.collect::<Result<Vec<_>, _>>()?;
        let lanes = sources.into_iter().map(|source| self.split(source));
        let lanes = lanes.collect::<Result<_, _>>()?;
        let (devices, workers) = devices::open_workers(&roles, lanes, answers)?;
        let mut tester = Tester::with_workers(workers, self.more_cores, sinks);
        devices.cards.iter().try_for_each(|card| wait_for_link(card, cancel))?;
        tester.start_queues();
        let warnings = devices.cards.iter().flat_map(|card| card_warnings(card, &tester)).collect();
        let mut attached = Attached { tester, devices, responders: Vec::new(), warnings };
        path::prepare(&hosts, &mut attached, cancel)?;
        Ok(attached)
    }

    fn core_count(&self) -> Result<u32, SetupError> {
        let count = Some(self.more_cores.len() + 1).filter(|count| *count <= MAX_CORES);
        count.and_then(|count| count.try_into().ok()).ok_or(SetupError::TooManyCores)
    }

    /// The sink of each direction.
    fn sinks(&self, sources: &[Source]) -> Result<Vec<Sink>, SetupError> {
        let Some(stream) = sources[0].stream().filter(|_| self.answers) else {
            return Ok(sources.iter().map(Source::sink).collect());
        };
        let [forward, reverse] = Dialogue::stamp_flows(stream, self.core_count()?);
        let signature = stream.signature();
        Ok(vec![
            Sink::of_stream(signature, forward),
            Sink::of_stream(signature.of_answers(), reverse),
        ])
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
        Ok(roles
            .into_iter()
            .map(|role| Role { may_fall_back: true, preferred: self.preferred_mode, ..role })
            .collect())
    }

    fn check_cores(&self, roles: &[Role<'_>]) -> Result<(), SetupError> {
        let cores = self.core_count()? as usize;
        self.more_cores.iter().try_for_each(|core| measure::on_core(*core, || ()))?;
        for Role { device: DeviceRef { netns, device }, .. } in
            roles.iter().filter(|role| role.sends_with_xdp())
        {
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
        let cores = self.core_count()?;
        match source {
            Source::Stream(stream) => {
                let parts = stream.split(cores).ok_or(SetupError::TooFewFlows)?.into_iter();
                Ok(parts.map(|(stream, share)| (Source::Stream(Box::new(stream)), share)).collect())
            }
            Source::Replay(_) if cores == 1 => Ok(vec![(source, Share::ALL)]),
            Source::Replay(_) => Err(SetupError::TooFewFlows),
        }
    }

    /// The hosts at the sending device, which is side 0, or at the receiving one.
    fn hosts<'b>(
        &self,
        side: usize,
        role: &Role<'b>,
        sources: &[Source],
    ) -> Result<Hosts<'b>, SetupError> {
        let card_mac = role.device.mac()?;
        let direction = role.receives.map(|(direction, _)| direction);
        let source = direction.and_then(|direction| sources.get(direction));
        // If frames return to their sender, their destination is another host.
        let is_returned = direction.is_some() && role.sends.map(|(sent, _)| sent) == direction;
        let flows = |source: &Source| source.stream().map(|stream| stream.spec().flows);
        let range = match source {
            Some(source) if !is_returned => flows(source).map(|flows| flows.destinations),
            _ => direction.and(flows(&sources[0])).map(|flows| flows.sources),
        };
        let own =
            if is_returned { &self.card_addresses[..] } else { &self.card_addresses[side..=side] };
        let own = own.iter().flatten().map(|address| AddressRange::one(card_mac, *address));
        let source = source.filter(|_| self.learns && !self.has_reflector);
        let senders = match sources {
            [Source::Replay(first), Source::Replay(second)] if self.learns => {
                path::senders([first, second][side])
            }
            _ => Vec::new(),
        };
        Ok(Hosts {
            senders,
            device: role.device,
            addresses: range.filter(|_| self.answers_neighbors).into_iter().chain(own).collect(),
            direction: source.and(direction),
            learning: source
                .filter(|_| !is_returned)
                .and_then(|source| path::learning(source, card_mac)),
        })
    }
}

impl Attached {
    /// Warns of options that do not suit a router with the first MAC address of `destinations`.
    pub(super) fn check_router(&mut self, destinations: &AddressRange) {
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

fn selection<'a>((sink, keys): (&Sink, &'a Vec<u64>)) -> Selection<'a> {
    match sink.signature() {
        Some(Signature { run, headers_len }) => Selection::Stamps { run, headers_len },
        None => Selection::Fingerprints(keys),
    }
}
