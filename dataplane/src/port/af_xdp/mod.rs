//! AF_XDP: frames of one queue of a device, as its XDP program redirects them.
//!
//! The arena is registered with the kernel, so frames are received into its slots and sent from
//! them. Most devices copy between their own buffers and ours; a few drivers (zero-copy) do not.
//!
//! A queue has a receive socket, a transmit socket and four rings. Free frames go to the kernel on
//! the *fill* ring and return on the *receive* ring; outgoing frames go on the *transmit* ring and
//! return on the *completion* ring. The [ledger](Ledger) records which frames the kernel holds for
//! this queue.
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
use receive::Reassembly;
use socket::{Memory, Sizes, Socket, SocketPair};
use transmit::MAX_KICKS;
pub use umem::{Layout, Umem};

/// Slots of the transmit and the completion ring: two batches, or one of jumbo frames.
const TX_RING_SIZE: u32 = 1024;

/// The minimum number of frames between two reads of the kernel's drop counter, as for packet
/// sockets.
const DROP_POLL_FRAMES: usize = 64;

/// The maximum size of a fill ring, in slots.
const MAX_FILL_FRAMES: u32 = 1 << 15;

/// How long a closing port waits for pending transmissions.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(2);

/// One queue of a device.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Queue {
    /// The device's index in its namespace.
    pub device: u32,
    /// The queue, counted from zero.
    pub number: u32,
}

/// An AF_XDP socket could not be opened.
#[derive(Debug, Error)]
#[error("AF_XDP on queue {} of device {}: {step}: {source}", queue.number, queue.device)]
pub struct Error {
    /// The queue.
    pub queue: Queue,
    /// The operation that failed.
    pub step: &'static str,
    /// The kernel's error: `EBUSY` if another socket has the queue.
    pub source: Errno,
}

impl Error {
    /// Whether another socket has the queue.
    pub fn is_busy(&self) -> bool {
        self.source == Errno::BUSY
    }
}

/// The kind of link behind the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peer {
    /// A veth, which copies transmitted frames at once.
    Veth,
    /// A NIC, which may read a frame after the send call has returned.
    Wire,
}

/// The settings for opening a port.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The port's number.
    pub port: PortId,
    /// The queue.
    pub queue: Queue,
    /// Frames in the fill ring, at most 32,768. An idle port holds this many, and absorbs a burst
    /// of this size while its worker is busy.
    pub frames: u32,
    /// The kind of link.
    pub peer: Peer,
}

/// The copy mode of an AF_XDP socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The kernel copies between the device's buffers and the UMEM.
    Copy,
    /// The device reads and writes the UMEM directly.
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

/// The bind options for a device with its own UMEM registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Binding {
    /// The copy mode. Zero-copy needs the XDP program in driver mode.
    pub mode: Mode,
    /// Whether a frame may span several buffers (`XDP_USE_SG`, Linux 6.6). Few drivers support that
    /// in zero-copy mode.
    pub multi_buffer: bool,
}

impl Binding {
    /// All bindings, in order of preference. The kernel rejects those that it or the driver lacks.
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

/// The AF_XDP port on one queue of a device.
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
    /// The target number of frames on the fill ring.
    depth: u32,
    /// The number of frames that are lent for receiving.
    filled: u32,
    /// Transmitted packets that have not completed.
    in_flight: u32,
    /// A multi-buffer frame that is being reassembled.
    reassembly: Option<Reassembly>,
    /// Frames received since the kernel's drop counter was last read.
    since_drop_poll: usize,
    /// The value of that counter at the last read.
    lost: u64,
    meter: Arc<Meter>,
    /// Whether another process has the rings and their frames.
    is_handed_off: bool,
}

impl AfXdp {
    /// How many [descriptors](Port::descriptors) a queue has.
    pub const DESCRIPTORS: usize = 2;
    /// How many [parameters](Port::parameters) a queue has.
    pub const PARAMETERS: usize = 5;

    /// Opens a port in copy mode, which every device supports, on the shared UMEM. Call it in the
    /// device's namespace, with the XDP program attached.
    ///
    /// # Errors
    /// [`struct@Error`] of the step that the kernel refuses.
    pub fn open(umem: &Umem, settings: Settings) -> Result<Self, Error> {
        let memory = Memory::Shared(umem.anchor());
        let socket = Socket::bind(settings.queue, Sizes::of(settings), memory)?;
        Ok(Self::from_socket(socket, umem.layout(), Arc::clone(umem.ledger()), settings))
    }

    /// Opens ports on a device's queues with their own UMEM registration: in zero-copy mode if the
    /// driver supports it, otherwise in copy mode. Call it like [`AfXdp::open`].
    ///
    /// # Errors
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

    /// Opens the first port of a device with its own UMEM registration. Call it like
    /// [`AfXdp::open`].
    ///
    /// # Errors
    /// [`struct@Error`] of the step that the kernel refuses: `bind`, if it or the driver lacks
    /// this binding.
    pub fn open_bound(
        ledger: &Arc<Ledger>,
        settings: Settings,
        binding: Binding,
    ) -> Result<Self, Error> {
        let layout = Layout { multi_buffer: binding.multi_buffer, ..Layout::NATIVE };
        let memory = Memory::Own(layout.registration(ledger), binding.flags());
        let socket = Socket::bind(settings.queue, Sizes::of(settings), memory)?;
        Ok(Self::from_socket(socket, layout, Arc::clone(ledger), settings))
    }

    /// A port on another queue of the same device, with this one's registration and binding. Call
    /// it like [`AfXdp::open`].
    ///
    /// # Errors
    /// [`struct@Error`] of the step that the kernel refuses.
    pub fn open_sibling(&self, settings: Settings) -> Result<Self, Error> {
        let memory = Memory::Shared(self.socket());
        let socket = Socket::bind(settings.queue, Sizes::of(settings), memory)?;
        Ok(Self::from_socket(socket, self.layout, Arc::clone(&self.ledger), settings))
    }

    /// Whether the driver accepts a zero-copy socket on a queue: for kernels before 6.3, which do
    /// not report it. A driver that does restarts the queue. Call it in the device's namespace.
    pub fn probe_zero_copy(ledger: &Ledger, queue: Queue) -> bool {
        let binding = Binding { mode: Mode::ZeroCopy, multi_buffer: false };
        socket::anchor(queue, Layout::NATIVE.registration(ledger), binding.flags()).is_ok()
    }

    /// Adopts another process's queue on this memory, from its [descriptors](Port::descriptors) and
    /// [parameters](Port::parameters). Call [`Port::resume`] before using it.
    ///
    /// # Errors
    /// [`struct@Error`] if something is missing, or the kernel refuses to map the rings.
    pub fn take_over(
        ledger: &Arc<Ledger>,
        settings: Settings,
        files: Vec<OwnedFd>,
        parameters: &[u64],
    ) -> Result<Self, Error> {
        let failed = |source| Error { queue: settings.queue, step: "taking over", source };
        let sockets = <[OwnedFd; 2]>::try_from(files).ok().zip(parameters.try_into().ok());
        let ([receive, send], [borrower, frames, slots, sent, layout]): (_, [u64; 5]) =
            sockets.ok_or(failed(Errno::INVAL))?;
        let number = |word| u32::try_from(word).map_err(|_| failed(Errno::INVAL));
        let settings = Settings { frames: number(frames)?, ..settings };
        let sizes = Sizes { receive: number(slots)?, transmit: number(sent)? };
        let socket = Socket::take_over(SocketPair { receive, send }, sizes).map_err(failed)?;
        let lost = meter::receive_statistics(&socket.sockets).lost();
        let this = Self::from_socket(socket, Layout::from(layout), Arc::clone(ledger), settings);
        let borrower = ledger.borrower_again(borrower);
        Ok(Self { borrower, sizes, lost, is_handed_off: true, ..this })
    }

    /// Reclaims the frames of another process's queues, given their [parameters](Port::parameters),
    /// after their sockets are closed. Frames that a device may still access stay lent: see
    /// [`Port::close`].
    pub fn forsake(ledger: &Ledger, parameters: &[u64], mut give: impl FnMut(Frame)) {
        for queue in parameters.as_chunks::<{ Self::PARAMETERS }>().0 {
            let [.., layout] = *queue;
            // Only the registration that all copying ports share is unaligned.
            if Layout::from(layout).unaligned {
                Self::reclaim(ledger, queue, &mut give);
            }
        }
    }

    /// Reclaims all frames that a closed queue with these [parameters](Port::parameters) still has
    /// on loan. The kernel must have released its sockets, which is certain once another socket has
    /// been bound to the same queue of the device.
    pub fn reclaim(ledger: &Ledger, parameters: &[u64], mut give: impl FnMut(Frame)) {
        let Some(&borrower) = parameters.first() else { return };
        let mut borrower = ledger.borrower_again(borrower);
        ledger.reclaim_all(&mut borrower, Purpose::Fill, &mut give);
        ledger.reclaim_all(&mut borrower, Purpose::Transmit, &mut give);
    }

    fn from_socket(
        socket: Socket,
        layout: Layout,
        ledger: Arc<Ledger>,
        settings: Settings,
    ) -> Self {
        let meter = Arc::new(Meter::new(Arc::clone(&socket.sockets)));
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
            in_flight: 0,
            reassembly: None,
            since_drop_poll: 0,
            lost: 0,
            meter,
            is_handed_off: false,
        }
    }

    /// Populates the fill ring from the worker's pool, so that arriving frames are queued for it.
    pub fn fill(&mut self, pool: &mut Pool) {
        self.refill(pool);
    }

    /// The socket, for the map of the device's XDP program.
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.socket.sockets.receive.as_fd()
    }

    /// The copy mode.
    pub fn mode(&self) -> Mode {
        if self.socket.zero_copy { Mode::ZeroCopy } else { Mode::Copy }
    }

    /// The bind options.
    pub fn binding(&self) -> Binding {
        Binding { mode: self.mode(), multi_buffer: self.layout.multi_buffer }
    }

    /// The target number of frames on the fill ring.
    pub fn depth(&self) -> u32 {
        self.depth
    }

    /// The handle to the kernel's statistics.
    pub fn meter(&self) -> &Arc<Meter> {
        &self.meter
    }

    /// Counts the frames that the kernel has dropped since the last call.
    fn poll_drops(&mut self, counters: &PortCounters) {
        let lost = meter::receive_statistics(&self.socket.sockets).lost();
        let new = lost.saturating_sub(self.lost);
        counters.count_lost(drops::QUEUE_FULL, new);
        (self.lost, self.since_drop_poll) = (self.lost.max(lost), 0);
    }

    /// Transmits pending descriptors and reclaims completions, for at most [`CLOSE_TIMEOUT`].
    fn drain(&mut self, frames: &mut Vec<Frame>) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let mut give = |frame| frames.push(frame);
        loop {
            self.kick(&mut 1, &mut give);
            self.reclaim_completed(&mut give);
            if self.in_flight == 0 || Instant::now() > deadline {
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
        self.reclaim_completed(&mut |frame| pool.give(frame));
        let before = batch.len();
        let any = self.take(pool, batch, budget, counters);
        self.refill(pool);
        self.since_drop_poll += batch.len() - before;
        if self.since_drop_poll >= DROP_POLL_FRAMES {
            self.poll_drops(counters);
        }
        // A zero-copy queue without frames receives nothing, not even for the host, and never
        // becomes readable: it is polled until the pool has frames again.
        let is_starved = self.socket.zero_copy && self.filled == 0;
        if any || is_starved { ReceiveStatus::More } else { self.poll_status() }
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        self.reclaim_completed(&mut |frame| pool.give(frame));
        self.send(pool, packets)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { checksum: self.layout.metadata, ..Capabilities::default() }
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.socket()]
    }

    /// Receives the rest of a partly received multi-buffer frame, which the kernel has written at
    /// once. Whole frames stay in the ring.
    fn leftover(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        _budget: usize,
        counters: &PortCounters,
    ) {
        while self.reassembly.is_some() && self.take(pool, batch, 1, counters) {}
    }

    /// The receive socket, then the transmit socket.
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.socket(), self.socket.sockets.send.as_fd()]
    }

    /// The borrower ID, the fill depth, the receive and transmit ring sizes, and the UMEM layout.
    fn parameters(&self) -> Vec<u64> {
        let Sizes { receive, transmit } = self.sizes;
        let [depth, receive, transmit] = [self.depth, receive, transmit].map(u64::from);
        vec![self.borrower.number(), depth, receive, transmit, self.layout.into()]
    }

    fn resume(&mut self, pool: &mut Pool, lent: &Lent) {
        self.is_handed_off = false;
        self.socket.resync();
        [self.filled, self.in_flight] = lent.of(&self.borrower);
        // Transmits descriptors that the previous process left in the ring.
        self.kick(&mut { MAX_KICKS }, &mut |frame| pool.give(frame));
    }

    /// Closes the sockets, and reclaims the frames that the kernel no longer uses.
    ///
    /// In copy mode, closing waits for the last receive copy (`xsk_unbind_dev`). Transmitted frames
    /// are copied when the kernel takes the descriptor, except on a few devices that refer to the
    /// UMEM's pages until completion (`IFF_TX_SKB_NO_LINEAR`); a veth is not one of them. A
    /// zero-copy driver uses the UMEM until the kernel asynchronously releases the socket.
    ///
    /// So a [`Peer::Veth`] port reclaims all frames, another copy-mode port all but those in
    /// transmission, and a zero-copy port only completed ones. The rest stays lent and is counted,
    /// until [`AfXdp::reclaim`]. A queue that another process still has is left untouched.
    fn close(mut self: Box<Self>, frames: &mut Vec<Frame>) {
        if self.is_handed_off {
            self.meter.close();
            return;
        }
        self.drain(frames);
        frames.extend(self.reassembly.take().and_then(Reassembly::abandon));
        let copies = self.mode() == Mode::Copy;
        if copies {
            self.reclaim_unsent(frames);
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
        Self { receive, transmit: TX_RING_SIZE }
    }
}

/// Whether an error means that the device is gone, which unbinds its sockets permanently.
fn is_gone(error: Errno) -> bool {
    matches!(error, Errno::NXIO | Errno::NODEV | Errno::BADF)
}
