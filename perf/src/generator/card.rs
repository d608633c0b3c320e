//! One device of the generator: its XDP program, its sockets and its drop counters.
//!
//! All that changes the device belongs to a file descriptor, so the kernel undoes it when the
//! process ends.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use dataplane::counters::PortCounters;
use dataplane::drops;
use dataplane::ids::PortId;
use dataplane::port::af_packet::socket::{self, Frames, Promiscuity};
use dataplane::port::af_xdp::{
    self, AfXdp, Binding, ClaimError, Meter, Mode, Peer, Queue, Settings, Umem,
};
use dataplane::port::{Port, af_packet};
use netdev::netlink::{Link, Netlink};
use netdev::netns::Netns;
use netdev::overruns::Overruns;
use netdev::xdp::{self, Selection, Selector};
use netdev::{ethtool, sysfs};

use super::card_mode::{CardMode, CopyReason, bind_zero_copy};
use super::devices::{DeviceError, DeviceRef, SendBackend};
use super::worker::CorePort;

/// The receive buffers of all queues together, and the range for one queue.
const RX_BUFFERS: u32 = 32_768;
const QUEUE_BUFFERS: (u32, u32) = (256, 4096);

/// How long to retry binding an AF_XDP socket while the device queue is still bound to a closed
/// one: before giving up, and before using a packet socket instead.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a closing socket waits for the card to send the frames that it has taken.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The name of the generator's XDP program.
const PROGRAM_NAME: &str = "heddle_gen";

/// What a device is used for.
#[derive(Clone, Copy)]
pub(super) struct Role<'a> {
    pub(super) device: DeviceRef<'a>,
    /// The direction that it sends, and how.
    pub(super) sends: Option<(usize, SendBackend)>,
    /// The direction that it receives, and that direction's frames.
    pub(super) receives: Option<(usize, Selection<'a>)>,
    /// Whether to use packet sockets if the kernel refuses the XDP program, another generator has
    /// the XDP hook, or a socket has a queue.
    pub(super) may_fall_back: bool,
    pub(super) preferred: Mode,
}

/// An open device.
#[derive(Debug)]
pub(super) struct Card {
    pub(super) netns: Netns,
    pub(super) link: Link,
    pub(super) sends: Option<usize>,
    pub(super) receives: Option<usize>,
    pub(super) selector: Option<Selector>,
    /// Why packet sockets are used in place of AF_XDP.
    pub(super) fallback: Option<String>,
    mode: CardMode,
    overruns: Option<Overruns>,
    /// The queues that the selector redirects.
    rx_queues: u32,
    meters: Vec<Arc<Meter>>,
    counters: Vec<Arc<PortCounters>>,
    _promiscuity: Option<Promiscuity>,
}

/// A port of a card, and the core that uses it.
pub(super) struct AssignedPort {
    pub(super) core: usize,
    pub(super) sends: bool,
    pub(super) port: CorePort,
}

/// A card's frame counters since an arbitrary time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CardCounters {
    /// Frames that the card dropped after a socket had accepted them.
    pub(super) unsent: u64,
    /// Frames that arrived, and that the card, the kernel or the port dropped.
    pub(super) missed: u64,
    /// Frames that were left to the host.
    pub(super) passed: u64,
    /// How often the link has gone down; `None` if the device is gone.
    pub(super) carrier_losses: Option<u32>,
}

impl Role<'_> {
    pub(super) fn sends_with_xdp(&self) -> bool {
        matches!(self.sends, Some((_, SendBackend::AfXdp)))
    }
}

impl Card {
    /// Attaches the XDP program of a device that receives, or sends in zero-copy mode. Call it in the device's namespace.
    pub(super) fn attach(role: &Role<'_>) -> Result<Self, DeviceError> {
        let link = find_link(role.device.device)?;
        let mut mode = CardMode::expected(&link, role.preferred);
        // Drivers send in zero-copy mode only while they have a program.
        let needs_program = mode == CardMode::ZeroCopy && role.sends_with_xdp();
        let frames = role.receives.map(|(_, frames)| frames);
        let frames = frames.or(needs_program.then_some(Selection::Fingerprints(&[])));
        let attached = frames.map(|frames| Selector::attach(link.index, frames));
        let (selector, fallback) = match attached.transpose() {
            Err(_) if role.receives.is_none() => (None, None),
            // Any other program might take the frames before a packet socket gets them.
            Err(xdp::Error::Occupied { name, .. })
                if role.may_fall_back && name == PROGRAM_NAME =>
            {
                (None, Some(format!("another generator receives on {}", link.name)))
            }
            Err(xdp::Error::Refused { .. }) if role.may_fall_back => {
                let reason = format!(
                    "the kernel refuses the XDP program for {}, which needs eBPF and Linux 5.18",
                    link.name
                );
                (None, Some(reason))
            }
            result => (result.map_err(ClaimError::from)?, None),
        };
        let is_in_driver = selector.as_ref().is_some_and(|it| it.mode() == xdp::Mode::Driver);
        if mode == CardMode::ZeroCopy && !is_in_driver {
            mode = CardMode::Copy(CopyReason::Program);
        }
        // Some drivers add queues for an XDP program, so they are counted now.
        let is_receiver = selector.is_some() && role.receives.is_some();
        let rx_queues = if is_receiver { receive_queues(&link.name)? } else { 0 };
        Ok(Self {
            netns: Netns::open(role.device.netns.path())?,
            sends: role.sends.map(|(direction, _)| direction),
            receives: role.receives.map(|(direction, _)| direction),
            _promiscuity: role.receives.map(|_| Promiscuity::request(link.index)).transpose()?,
            overruns: Overruns::of(&link),
            link,
            selector,
            fallback,
            mode,
            rx_queues,
            meters: Vec::new(),
            counters: Vec::new(),
        })
    }

    /// The most buffers that one of `cores` cores gives to the card's fill rings.
    pub(super) fn rx_buffers_per_core(&self, cores: usize) -> usize {
        let queues = (self.rx_queues as usize).div_ceil(cores);
        queues.max((self.mode == CardMode::ZeroCopy).into()) * self.buffers_per_queue() as usize
    }

    /// The device's name and its mode.
    pub(super) fn describe_mode(&self) -> String {
        format!("{} uses {}", self.link.name, self.mode)
    }

    /// Whether the card may remove a VLAN tag before the XDP program runs.
    pub(super) fn strips_tags(&self) -> bool {
        let active = self.netns.run(|| ethtool::active(&self.link.name, &ethtool::TAG_STRIPPING));
        self.selector.is_some() && matches!(active, Ok(Ok(features)) if !features.is_empty())
    }

    /// Opens the sockets. Core `c` sends on queue `c`, and polls every `cores`th queue from `c` on.
    /// Call it in the device's namespace.
    pub(super) fn open_ports(
        &mut self,
        role: &Role<'_>,
        umem: &Umem,
        cores: usize,
    ) -> Result<Vec<AssignedPort>, DeviceError> {
        let mut ports = match self.open_xdp_ports(role, umem, cores) {
            Err(DeviceError::Socket(error)) if error.is_busy() && role.may_fall_back => {
                self.selector = None;
                let reason = format!("another AF_XDP socket uses {}", self.link.name);
                self.fallback = Some(reason);
                Vec::new()
            }
            result => result?,
        };
        if ports.is_empty() {
            self.mode = CardMode::PacketSockets;
        }
        if self.receives.is_none() && self.mode != CardMode::ZeroCopy {
            self.selector = None;
        }
        if self.sends.is_some() && !ports.iter().any(|port| port.sends) {
            for core in 0..cores {
                let port = self.core_port(self.open_packet_port(Frames::Nothing)?, false);
                ports.push(AssignedPort { core, sends: true, port });
            }
        }
        if self.receives.is_some() && self.selector.is_none() {
            let port = self.core_port(self.open_packet_port(Frames::All)?, true);
            ports.push(AssignedPort { core: 0, sends: false, port });
        }
        Ok(ports)
    }

    /// Reads the counters. Those of a device that is gone are zero.
    pub(super) fn counters(&self) -> CardCounters {
        let driver = self.netns.run(|| self.driver_counters()).ok().flatten().unwrap_or_default();
        let program = self.selector.as_ref().and_then(|selector| selector.counters().ok());
        let program = program.unwrap_or_default();
        let port_drops = |reason| -> u64 {
            self.counters.iter().map(|counters| counters.drops.of(reason).read()).sum()
        };
        // An AF_XDP port's own count of full rings lags behind the kernel's.
        let socket_drops = match self.selector {
            Some(_) => self.meters.iter().map(|meter| meter.read().lost()).sum(),
            None => port_drops(drops::QUEUE_FULL),
        };
        let missed = driver.missed + program.unserved + socket_drops + port_drops(drops::NO_MEMORY);
        CardCounters { missed, passed: program.passed, ..driver }
    }

    /// The longest time until [`Card::counters`] includes a frame that the card has missed.
    pub(super) fn counter_delay(&self) -> Duration {
        let overruns = self.overruns.as_ref().filter(|_| self.receives.is_some());
        overruns.map_or(Duration::ZERO, Overruns::delay)
    }

    /// The counters of the driver alone. Call it in the device's namespace.
    fn driver_counters(&self) -> Option<CardCounters> {
        let Link { index, name, kind, .. } = &self.link;
        let mut netlink = Netlink::open().ok()?;
        let carrier_losses = netlink.carrier_losses(*index).ok();
        let mut counters = CardCounters { carrier_losses, ..CardCounters::default() };
        match kind.as_deref() {
            None => {
                counters.unsent = netlink.transmit_drops(name).ok()?;
                counters.missed = self.overruns.as_ref()?.read()?;
            }
            // A veth counts the frames that it does not accept as its peer's transmit drops.
            Some("veth") => counters.missed = netlink.peer_transmit_drops(*index).unwrap_or(0),
            Some(_) => {}
        }
        Some(counters)
    }

    fn open_xdp_ports(
        &mut self,
        role: &Role<'_>,
        umem: &Umem,
        cores: usize,
    ) -> Result<Vec<AssignedPort>, DeviceError> {
        let tx_queues =
            if role.sends_with_xdp() { u32::try_from(cores).unwrap_or(u32::MAX) } else { 0 };
        let timeout = if role.may_fall_back { FALLBACK_TIMEOUT } else { BUSY_TIMEOUT };
        let count = tx_queues.max(self.rx_queues);
        let sockets = self.open_sockets(umem, count, timeout)?;
        let mut ports = Vec::new();
        for (number, socket) in (0..).zip(sockets) {
            let receives = number < self.rx_queues;
            if let Some(selector) = self.selector.as_mut().filter(|_| receives) {
                selector.insert_socket(number, socket.socket()).map_err(ClaimError::from)?;
                self.meters.push(Arc::clone(socket.meter()));
            }
            let port = self.core_port(Box::new(socket.busy_polled()), receives);
            ports.push(AssignedPort {
                core: number as usize % cores,
                sends: number < tx_queues,
                port,
            });
        }
        Ok(ports)
    }

    /// Opens the first `count` queues, in copy mode if the driver refuses zero-copy for any.
    fn open_sockets(
        &mut self,
        umem: &Umem,
        count: u32,
        timeout: Duration,
    ) -> Result<Vec<AfXdp>, af_xdp::Error> {
        if self.mode == CardMode::ZeroCopy && count > 0 {
            match bind_zero_copy(self.link.mtu, |binding| {
                self.open_zero_copy(umem, binding, count, timeout).map_err(|error| error.source)
            }) {
                Ok(sockets) => return Ok(sockets),
                Err(reason) => self.mode = CardMode::Copy(reason),
            }
        }
        let open = |number| retry_while_busy(timeout, || AfXdp::open(umem, self.settings(number)));
        (0..count).map(open).collect()
    }

    fn open_zero_copy(
        &self,
        umem: &Umem,
        binding: Binding,
        count: u32,
        timeout: Duration,
    ) -> Result<Vec<AfXdp>, af_xdp::Error> {
        let mut sockets: Vec<AfXdp> = Vec::new();
        for number in 0..count {
            let socket = retry_while_busy(timeout, || match sockets.first() {
                Some(first) => first.open_sibling(self.settings(number)),
                None => AfXdp::open_bound(umem.ledger(), self.settings(number), binding),
            })?;
            sockets.push(socket.with_close_timeout(CLOSE_TIMEOUT));
        }
        Ok(sockets)
    }

    /// In zero-copy mode, a queue that only sends needs buffers for the host's frames.
    fn settings(&self, number: u32) -> Settings {
        let queue = Queue { device: self.link.index, number };
        let needs_buffers = number < self.rx_queues || self.mode == CardMode::ZeroCopy;
        let frames = if needs_buffers { self.buffers_per_queue() } else { 1 };
        let peer = if self.link.kind.as_deref() == Some("veth") { Peer::Veth } else { Peer::Wire };
        Settings { port: PortId(0), queue, frames, peer }
    }

    fn open_packet_port(&self, frames: Frames) -> Result<Box<dyn Port>, DeviceError> {
        let options = socket::Options { frames, ..socket::Options::default() };
        let socket = socket::open(self.link.index, &options)?.remove(0);
        Ok(Box::new(af_packet::Queue::new(PortId(0), socket)))
    }

    fn core_port(&mut self, port: Box<dyn Port>, receives: bool) -> CorePort {
        let counters = Arc::<PortCounters>::default();
        self.counters.push(Arc::clone(&counters));
        CorePort { port, receives: self.receives.filter(|_| receives), counters }
    }

    fn buffers_per_queue(&self) -> u32 {
        (RX_BUFFERS / self.rx_queues.max(1)).clamp(QUEUE_BUFFERS.0, QUEUE_BUFFERS.1)
    }
}

/// Looks a device up in the calling thread's namespace.
pub(super) fn find_link(name: &str) -> Result<Link, DeviceError> {
    Ok(Netlink::open()?.link(name)?.ok_or_else(|| ClaimError::NoDevice(name.to_owned()))?)
}

fn receive_queues(name: &str) -> Result<u32, ClaimError> {
    let from_sysfs = || sysfs::receive_queues(name).unwrap_or(1);
    Ok(ethtool::queues(name)?.map_or_else(from_sysfs, |queues| queues.receive).max(1))
}

/// Retries `open` while the device queue is busy. The kernel releases a closed AF_XDP socket's
/// queue asynchronously (`xp_put_pool`), so the previous run's socket may still be bound.
fn retry_while_busy(
    timeout: Duration,
    open: impl Fn() -> Result<AfXdp, af_xdp::Error>,
) -> Result<AfXdp, af_xdp::Error> {
    let started = Instant::now();
    loop {
        match open() {
            Err(error) if error.is_busy() && started.elapsed() < timeout => {
                thread::sleep(Duration::from_millis(20));
            }
            result => return result,
        }
    }
}
