//! AF_XDP: frames of one queue of a device, as its XDP program redirects them.
//!
//! The arena is registered with the kernel, so frames are received into its slots and sent from
//! them. Most devices copy between their own buffers and ours; a few drivers (zero-copy) do not.
//!
//! A queue has two sockets, of which one receives and the other sends, and four rings. Free frames
//! go to the kernel by the *fill* ring and come back with a frame in them by the *receive* ring;
//! frames to be sent go by the *transmit* ring and come back by the *completion* ring. What the
//! kernel has is on a [ledger](Ledger)'s account of this queue.
//!
//! Veths and paravirtual devices deliver [partial](crate::wire::partial) checksums, and AF_XDP does
//! not report that. Queues in copy mode look for them; zero-copy drivers deliver none.

mod claim;
mod metadata;
mod meter;
mod receive;
mod ring;
mod socket;
mod transmit;
mod umem;

use std::fmt;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::xdp::SocketAddrXdpFlags;
use thiserror::Error;

use super::{Port, ReceiveStatus, Refused};
use crate::counters::PortCounters;
use crate::drops;
use crate::ids::PortId;
use crate::memory::{Borrower, Frame, Ledger, Lent, Packet, Pool, Purpose};
use crate::offload::Capabilities;
use crate::time::Nanos;

pub use claim::{Claim, ClaimError, Driven};
pub use meter::{Meter, Statistics};
use receive::Chain;
use socket::{Ends, Memory, Sizes, Socket};
use transmit::KICKS;
pub use umem::{Layout, Umem};

/// Slots of the transmit and the completion ring: two batches, or one of jumbo frames.
const TRANSMIT: u32 = 1024;

/// The minimum number of frames between two reads of the kernel's drop counter, as for packet
/// sockets.
const DROP_POLL_FRAMES: usize = 64;

/// The largest fill ring that makes sense, in slots.
const MAX_FILL_FRAMES: u32 = 1 << 15;

/// How long a closing port waits for the device to finish what it sends.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(2);

/// One queue of a device.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Queue {
    /// The device's index in its namespace.
    pub device: u32,
    /// The queue, counted from zero.
    pub number: u32,
}

/// Why there is no socket.
#[derive(Debug, Error)]
#[error("AF_XDP on queue {} of device {}: {step}: {source}", queue.number, queue.device)]
pub struct Error {
    /// The queue.
    pub queue: Queue,
    /// What was tried.
    pub step: &'static str,
    /// The kernel's answer: `EBUSY` when another socket has the queue.
    pub source: Errno,
}

impl Error {
    /// Whether another socket has the queue.
    pub fn is_busy(&self) -> bool {
        self.source == Errno::BUSY
    }
}

/// Who sends at the other end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peer {
    /// A kernel at the other end of a veth, which copies what it is sent at once.
    Veth,
    /// A wire: the device may read a frame after it was sent.
    Wire,
}

/// How a port is to be opened.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The port's number.
    pub port: PortId,
    /// The queue.
    pub queue: Queue,
    /// Frames that wait for arrivals, at most 32,768: what the port holds while it is idle, and
    /// the longest burst that it survives while its worker looks elsewhere.
    pub frames: u32,
    /// Who sends.
    pub peer: Peer,
}

/// Who moves the bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The kernel copies between the device's memory and ours.
    Copy,
    /// The device uses our memory.
    ZeroCopy,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Copy => "copy",
            Self::ZeroCopy => "zero-copy",
        })
    }
}

/// How the sockets of a device that registers the packet memory for itself are bound.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Binding {
    /// Who moves the bytes. Zero-copy needs the XDP program in driver mode.
    pub mode: Mode,
    /// Whether a frame may span several buffers (`XDP_USE_SG`, Linux 6.6). Few drivers support that
    /// in zero-copy mode.
    pub multi_buffer: bool,
}

impl Binding {
    /// All of them, the best first. The kernel rejects those that it or the driver lacks.
    pub const ALL: [Self; 4] = [
        Self { mode: Mode::ZeroCopy, multi_buffer: true },
        Self { mode: Mode::ZeroCopy, multi_buffer: false },
        Self { mode: Mode::Copy, multi_buffer: true },
        Self { mode: Mode::Copy, multi_buffer: false },
    ];

    /// The largest MTU whose frames fit one buffer: a chunk, less the kernel's headroom
    /// (`XDP_PACKET_HEADROOM`), the Ethernet header, two tags and the FCS.
    pub const SINGLE_BUFFER_MTU: u32 = 4096 - 256 - 14 - 2 * 4 - 4;

    /// Whether it receives all frames of a device with this MTU.
    pub const fn carries(self, mtu: u32) -> bool {
        self.multi_buffer || mtu <= Self::SINGLE_BUFFER_MTU
    }

    fn flags(self) -> SocketAddrXdpFlags {
        let mut flags = SocketAddrXdpFlags::XDP_USE_NEED_WAKEUP;
        flags.set(SocketAddrXdpFlags::XDP_ZEROCOPY, self.mode == Mode::ZeroCopy);
        flags.set(SocketAddrXdpFlags::XDP_COPY, self.mode == Mode::Copy);
        flags.set(SocketAddrXdpFlags::XDP_USE_SG, self.multi_buffer);
        flags
    }
}

/// One queue of a device, by AF_XDP.
///
/// It receives once its socket is in the map of the device's XDP program, and a worker has supplied the
/// kernel with frames, by [`AfXdp::fill`] or the first [`Port::receive`].
#[derive(Debug)]
pub struct AfXdp {
    port: PortId,
    socket: Socket,
    layout: Layout,
    ledger: Arc<Ledger>,
    borrower: Borrower,
    peer: Peer,
    sizes: Sizes,
    /// Frames that the kernel is to have for arrivals.
    depth: u32,
    /// Those that it has.
    filled: u32,
    /// Packets that were handed over and have not come back.
    unfinished: u32,
    /// A frame of which more is to come.
    chain: Option<Chain>,
    /// Frames received since the kernel was last asked how many it has lost.
    unaudited: usize,
    /// Those that are counted.
    lost: u64,
    meter: Arc<Meter>,
    /// Whether another process has the rings, and the frames in them.
    is_lent: bool,
}

impl AfXdp {
    /// How many [descriptors](Port::descriptors) a queue has.
    pub const DESCRIPTORS: usize = 2;
    /// How many [parameters](Port::parameters) a queue has.
    pub const PARAMETERS: usize = 5;

    /// A port in copy mode, which every device can do, over memory that all such ports share. To
    /// be called in the device's namespace, with the device's XDP program attached.
    ///
    /// # Errors
    ///
    /// [`struct@Error`] of the step that the kernel refuses.
    pub fn open(umem: &Umem, settings: Settings) -> Result<Self, Error> {
        let memory = Memory::Shared(umem.anchor());
        let socket = Socket::bind(settings.queue, Sizes::of(settings), memory)?;
        Ok(Self::over(socket, umem.layout(), Arc::clone(umem.ledger()), settings))
    }

    /// Ports on queues of a device that may do without copies, which registers the memory for
    /// itself: zero-copy where its driver can, else copy mode. To be called as [`AfXdp::open`].
    ///
    /// # Errors
    ///
    /// [`struct@Error`] of the step that the kernel refuses; nothing stays open.
    pub fn open_native(ledger: &Arc<Ledger>, queues: &[Settings]) -> Result<Vec<Self>, Error> {
        let Some((&first, others)) = queues.split_first() else { return Ok(Vec::new()) };
        let [best, fallbacks @ ..] = Binding::ALL;
        let open = |binding| Self::open_bound(ledger, first, binding);
        let first =
            fallbacks.into_iter().fold(open(best), |tried, next| tried.or_else(|_| open(next)))?;
        let others = others.iter().map(|&settings| first.open_sibling(settings));
        let others = others.collect::<Result<Vec<_>, _>>()?;
        Ok([first].into_iter().chain(others).collect())
    }

    /// The first port of a device that registers the memory for itself. To be called as
    /// [`AfXdp::open`].
    ///
    /// # Errors
    ///
    /// [`struct@Error`] of the step that the kernel refuses: `bind`, if it or the driver lacks
    /// this binding.
    pub fn open_bound(
        ledger: &Arc<Ledger>,
        settings: Settings,
        binding: Binding,
    ) -> Result<Self, Error> {
        let layout = Layout { pieces: binding.multi_buffer, ..Layout::NATIVE };
        let memory = Memory::Own(layout.registration(ledger), binding.flags());
        let socket = Socket::bind(settings.queue, Sizes::of(settings), memory)?;
        Ok(Self::over(socket, layout, Arc::clone(ledger), settings))
    }

    /// A port on another queue of the same device, with this one's registration and binding. To be
    /// called as [`AfXdp::open`].
    ///
    /// # Errors
    ///
    /// [`struct@Error`] of the step that the kernel refuses.
    pub fn open_sibling(&self, settings: Settings) -> Result<Self, Error> {
        let memory = Memory::Shared(self.socket());
        let socket = Socket::bind(settings.queue, Sizes::of(settings), memory)?;
        Ok(Self::over(socket, self.layout, Arc::clone(&self.ledger), settings))
    }

    /// Whether the driver accepts a zero-copy socket on a queue: for kernels before 6.3, which do
    /// not report it. A driver that does restarts the queue. To be called in the device's namespace.
    pub fn probe_zero_copy(ledger: &Ledger, queue: Queue) -> bool {
        let binding = Binding { mode: Mode::ZeroCopy, multi_buffer: false };
        socket::anchor(queue, Layout::NATIVE.registration(ledger), binding.flags()).is_ok()
    }

    /// The queue that another process has opened on this memory, by its [descriptors](Port::descriptors) and
    /// [parameters](Port::parameters). It is to be used after [`Port::resume`].
    ///
    /// # Errors
    ///
    /// [`struct@Error`] if something is missing, or the kernel refuses to map the rings.
    pub fn take_over(
        ledger: &Arc<Ledger>,
        settings: Settings,
        files: Vec<OwnedFd>,
        parameters: &[u64],
    ) -> Result<Self, Error> {
        let failed = |source| Error { queue: settings.queue, step: "taking over", source };
        let ends = <[OwnedFd; 2]>::try_from(files).ok().zip(parameters.try_into().ok());
        let ([receive, send], [borrower, frames, slots, sent, layout]): (_, [u64; 5]) =
            ends.ok_or(failed(Errno::INVAL))?;
        let number = |word| u32::try_from(word).map_err(|_| failed(Errno::INVAL));
        let settings = Settings { frames: number(frames)?, ..settings };
        let sizes = Sizes { receive: number(slots)?, transmit: number(sent)? };
        let socket = Socket::take_over(Ends { receive, send }, sizes).map_err(failed)?;
        let lost = meter::ask_receiver(&socket.ends).lost();
        let this = Self::over(socket, Layout::from(layout), Arc::clone(ledger), settings);
        let borrower = ledger.borrower_again(borrower);
        Ok(Self { borrower, sizes, lost, is_lent: true, ..this })
    }

    /// Takes home the frames of queues that another process has had, by their
    /// [parameters](Port::parameters), when nobody has their sockets any more. What a device may use
    /// by itself stays lent: see [`Port::close`].
    pub fn forsake(ledger: &Ledger, parameters: &[u64], mut give: impl FnMut(Frame)) {
        for queue in parameters.as_chunks::<{ Self::PARAMETERS }>().0 {
            let [.., layout] = *queue;
            // Only the registration that all copying ports share is unaligned.
            if Layout::from(layout).unaligned {
                Self::reclaim(ledger, queue, &mut give);
            }
        }
    }

    /// Takes home all frames that a closed queue with these [parameters](Port::parameters) still
    /// has on loan. The kernel must have released its sockets, which is certain once another socket
    /// has been bound to the same queue of the device.
    pub fn reclaim(ledger: &Ledger, parameters: &[u64], mut give: impl FnMut(Frame)) {
        let Some(&borrower) = parameters.first() else { return };
        let mut borrower = ledger.borrower_again(borrower);
        ledger.reclaim_all(&mut borrower, Purpose::Fill, &mut give);
        ledger.reclaim_all(&mut borrower, Purpose::Transmit, &mut give);
    }

    fn over(socket: Socket, layout: Layout, ledger: Arc<Ledger>, settings: Settings) -> Self {
        let meter = Arc::new(Meter::new(Arc::clone(&socket.ends)));
        Self {
            port: settings.port,
            socket,
            layout,
            borrower: ledger.borrower(),
            ledger,
            peer: settings.peer,
            sizes: Sizes::of(settings),
            depth: settings.frames.clamp(1, MAX_FILL_FRAMES),
            filled: 0,
            unfinished: 0,
            chain: None,
            unaudited: 0,
            lost: 0,
            meter,
            is_lent: false,
        }
    }

    /// Supplies the kernel with frames for arrivals: what comes from then on waits for its worker, of whose pool they are.
    pub fn fill(&mut self, pool: &mut Pool) {
        self.refill(pool);
    }

    /// The socket, for the map of the device's XDP program.
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.socket.ends.receive.as_fd()
    }

    /// Who moves the bytes.
    pub fn mode(&self) -> Mode {
        if self.socket.zero_copy { Mode::ZeroCopy } else { Mode::Copy }
    }

    /// How it is bound.
    pub fn binding(&self) -> Binding {
        Binding { mode: self.mode(), multi_buffer: self.layout.pieces }
    }

    /// Frames that it holds for arrivals.
    pub fn depth(&self) -> u32 {
        self.depth
    }

    /// What the kernel counts, for control.
    pub fn meter(&self) -> &Arc<Meter> {
        &self.meter
    }

    /// Counts the frames that the kernel has lost since it was last asked.
    fn audit(&mut self, counters: &PortCounters) {
        let lost = meter::ask_receiver(&self.socket.ends).lost();
        let new = lost.saturating_sub(self.lost);
        counters.count_lost(drops::QUEUE_FULL, new);
        (self.lost, self.unaudited) = (self.lost.max(lost), 0);
    }

    /// Has the kernel send what it still can, and takes back what it is done with.
    fn drain(&mut self, frames: &mut Vec<Frame>) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let mut give = |frame| frames.push(frame);
        loop {
            self.kick(&mut 1, &mut give);
            self.reap(&mut give);
            if self.unfinished == 0 || Instant::now() > deadline {
                return;
            }
            std::thread::yield_now();
        }
    }
}

impl Port for AfXdp {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        _now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        self.reap(&mut |frame| pool.give(frame));
        let before = batch.len();
        let any = self.take(pool, batch, budget, counters);
        self.refill(pool);
        self.unaudited += batch.len() - before;
        if self.unaudited >= DROP_POLL_FRAMES {
            self.audit(counters);
        }
        // A zero-copy queue without frames receives nothing, not even for the host, and never
        // becomes readable: it is polled until the pool has frames again.
        let is_starved = self.socket.zero_copy && self.filled == 0;
        if any || is_starved { ReceiveStatus::More } else { self.look() }
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        self.reap(&mut |frame| pool.give(frame));
        self.send(pool, packets)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { checksum: self.layout.metadata, ..Capabilities::default() }
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.socket()]
    }

    /// The rest of a frame of which a part has come: the kernel has written all of it at once. Whole frames are still in
    /// the ring, and stay there.
    fn leftover(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        _budget: usize,
        counters: &PortCounters,
    ) {
        while self.chain.is_some() && self.take(pool, batch, 1, counters) {}
    }

    /// The two sockets: what receives comes first.
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.socket(), self.socket.ends.send.as_fd()]
    }

    /// The account on the ledger, the frames for arrivals, the slots of both pairs of rings, and how the memory is
    /// registered.
    fn parameters(&self) -> Vec<u64> {
        let Sizes { receive, transmit } = self.sizes;
        let [depth, receive, transmit] = [self.depth, receive, transmit].map(u64::from);
        vec![self.borrower.number(), depth, receive, transmit, self.layout.into()]
    }

    fn resume(&mut self, pool: &mut Pool, lent: &Lent) {
        self.is_lent = false;
        self.socket.catch_up();
        [self.filled, self.unfinished] = lent.of(&self.borrower);
        // What was written for the kernel, and not taken by it yet.
        self.kick(&mut { KICKS }, &mut |frame| pool.give(frame));
    }

    /// Closes the sockets and takes back what is safe to have.
    ///
    /// In copy mode nothing touches the memory once they are closed: arrivals are copied while one
    /// is bound, and its close waits until the last one is over (`xsk_unbind_dev`). What is sent is copied when the kernel takes the descriptor, but for a few devices whose packets
    /// refer to our pages until they have left (`IFF_TX_SKB_NO_LINEAR`); a veth is none of them.
    /// A zero-copy driver uses our memory until the kernel has got round to telling it. So behind
    /// a [`Peer::Veth`] all frames come home; of other ports in copy mode, all but those that the
    /// device has begun to send and not finished; of zero-copy ports, those that have come back by
    /// themselves. The rest stays lent and is counted, until [`AfXdp::reclaim`]. Of a queue that another process still has,
    /// nothing is touched.
    fn close(mut self: Box<Self>, frames: &mut Vec<Frame>) {
        if self.is_lent {
            self.meter.close();
            return;
        }
        self.drain(frames);
        frames.extend(self.chain.take().and_then(Chain::abandon));
        let copies = self.mode() == Mode::Copy;
        if copies {
            self.withdraw(frames);
        }
        let Self { socket, ledger, mut borrower, meter, peer, .. } = *self;
        meter.close();
        drop(socket);
        if copies {
            ledger.reclaim_all(&mut borrower, Purpose::Fill, |frame| frames.push(frame));
        }
        if copies && peer == Peer::Veth {
            ledger.reclaim_all(&mut borrower, Purpose::Transmit, |frame| frames.push(frame));
        }
        let kept =
            [Purpose::Fill, Purpose::Transmit].map(|purpose| ledger.lent(&borrower, purpose));
        meter.quarantined.add(kept.iter().sum::<usize>() as u64);
    }
}

impl Sizes {
    fn of(settings: Settings) -> Self {
        let receive = settings.frames.clamp(1, MAX_FILL_FRAMES).next_power_of_two();
        Self { receive, transmit: TRANSMIT }
    }
}

/// Whether an error means that the device is gone: its sockets are unbound then, for good.
fn is_gone(error: Errno) -> bool {
    matches!(error, Errno::NXIO | Errno::NODEV | Errno::BADF)
}
