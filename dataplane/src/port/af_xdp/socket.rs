//! Creates AF_XDP sockets, binds them to a queue and maps their rings (`linux/if_xdp.h`).
#![allow(unsafe_code)]

use std::marker::PhantomData;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::Arc;

use netdev::sockopt::set;
use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags};
use rustix::net::xdp::{
    SocketAddrXdp, SocketAddrXdpFlags, SocketAddrXdpWithSharedUmem, XDP_PGOFF_RX_RING,
    XDP_PGOFF_TX_RING, XDP_UMEM_PGOFF_COMPLETION_RING, XDP_UMEM_PGOFF_FILL_RING, XdpOptionsFlags,
    XdpRingOffset, XdpUmemReg,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::ring::{Consumer, Descriptor, Producer, Ring, RingMemory};
use super::{Error, Queue};
use crate::sync::{AtomicU32, AtomicU64};

/// The number of descriptors that the kernel transmits per send call: one batch. Configurable since
/// Linux 6.17.
const TX_BUDGET: u32 = 256;
const XDP_MAX_TX_SKB_BUDGET: libc::c_int = 9;

/// The send buffer's size in bytes. The kernel's default holds less than a batch of full frames.
const SEND_BUFFER_BYTES: usize = 4 << 20;

/// Sizes of a socket's rings, in slots: powers of two.
#[derive(Clone, Copy, Debug)]
pub(super) struct RingSizes {
    /// The size of the receive and fill rings.
    pub(super) rx_slots: u32,
    /// The size of the transmit and completion rings.
    pub(super) tx_slots: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum UmemBinding<'a> {
    /// A new UMEM registration, with these bind flags.
    Own(XdpUmemReg, SocketAddrXdpFlags),
    /// The UMEM of another bound socket (`XDP_SHARED_UMEM`), whose bind flags are inherited.
    Shared(BorrowedFd<'a>),
}

/// The file descriptors of a queue's receive and transmit sockets.
///
/// Each transmit completion wakes whatever polls the sending socket. The worker polls the receive
/// socket, so transmitting on it would cost a wake-up per packet. A separate socket that is never
/// polled transmits instead.
#[derive(Debug)]
pub(super) struct SocketPair {
    /// The receive socket, which has the fill and completion rings and is polled.
    pub(super) rx_fd: OwnedFd,
    pub(super) tx_fd: OwnedFd,
}

/// Two AF_XDP sockets bound to the same queue, with their rings.
///
/// The ring fields come first so that they are dropped before the descriptors: a mapping keeps its
/// socket open and the queue busy.
#[derive(Debug)]
pub(super) struct Socket {
    pub(super) rx: Consumer<Mapping<Descriptor>>,
    pub(super) tx: Producer<Mapping<Descriptor>>,
    pub(super) fill: Producer<Mapping<AtomicU64>>,
    pub(super) completion: Consumer<Mapping<AtomicU64>>,
    pub(super) sockets: Arc<SocketPair>,
    /// Whether the device reads and writes packet memory itself.
    pub(super) zero_copy: bool,
}

impl Socket {
    /// Sockets bound to `queue`, in the namespace of the calling thread.
    pub(super) fn bind(
        queue: Queue,
        sizes: RingSizes,
        memory: UmemBinding<'_>,
    ) -> Result<Self, Error> {
        let to_error = |step| move |source| Error { queue, step, source };
        let fd = open(queue)?;
        let tx_fd = open(queue)?;
        if let UmemBinding::Own(registration, _) = memory {
            sockopt::set_xdp_umem_reg(&fd, registration).map_err(to_error("XDP_UMEM_REG"))?;
        }
        sockopt::set_xdp_rx_ring_size(&fd, sizes.rx_slots).map_err(to_error("XDP_RX_RING"))?;
        sockopt::set_xdp_tx_ring_size(&tx_fd, sizes.tx_slots).map_err(to_error("XDP_TX_RING"))?;
        set_umem_rings(&fd, sizes).map_err(to_error("the rings of packet memory"))?;
        let socket = Self::map(SocketPair { rx_fd: fd, tx_fd }, sizes);
        let socket = socket.map_err(to_error("mapping a ring"))?;
        let SocketPair { rx_fd, tx_fd } = &*socket.sockets;
        bind(rx_fd.as_fd(), queue, memory).map_err(to_error("bind"))?;
        let umem_binding = UmemBinding::Shared(rx_fd.as_fd());
        bind(tx_fd.as_fd(), queue, umem_binding).map_err(to_error("bind to send"))?;
        // Older kernels lack the option, and use 32.
        //
        // SAFETY: the value holds no address.
        let _ = unsafe { set(tx_fd, libc::SOL_XDP, XDP_MAX_TX_SKB_BUDGET, &TX_BUDGET) };
        // Without `CAP_NET_ADMIN` the send buffer keeps its default size, so large batches need
        // more send calls.
        let _ = sockopt::set_socket_send_buffer_size_force(tx_fd, SEND_BUFFER_BYTES);
        socket.detect_zero_copy().map_err(to_error("XDP_OPTIONS"))
    }

    /// Adopts another process's sockets with these ring sizes. Call [`Socket::resync`] before
    /// using them.
    pub(super) fn take_over(sockets: SocketPair, sizes: RingSizes) -> Result<Self, Errno> {
        Self::map(sockets, sizes)?.detect_zero_copy()
    }

    /// Reloads the ring indices after another process has used the rings.
    pub(super) fn resync(&mut self) {
        self.rx.resync();
        self.tx.resync();
        self.fill.resync();
        self.completion.resync();
    }

    fn map(sockets: SocketPair, sizes: RingSizes) -> Result<Self, Errno> {
        let SocketPair { rx_fd: fd, tx_fd } = &sockets;
        let ring_offsets = sockopt::xdp_mmap_offsets(fd)?;
        let rx = XDP_PGOFF_RX_RING;
        let tx = XDP_PGOFF_TX_RING;
        let fr = XDP_UMEM_PGOFF_FILL_RING;
        let cr = XDP_UMEM_PGOFF_COMPLETION_RING;
        Ok(Self {
            rx: Consumer::new(map_ring(fd, rx, ring_offsets.rx, sizes.rx_slots)?),
            tx: Producer::new(map_ring(tx_fd, tx, ring_offsets.tx, sizes.tx_slots)?),
            fill: Producer::new(map_ring(fd, fr, ring_offsets.fr, sizes.rx_slots)?),
            completion: Consumer::new(map_ring(fd, cr, ring_offsets.cr, sizes.tx_slots)?),
            zero_copy: false,
            sockets: Arc::new(sockets),
        })
    }

    fn detect_zero_copy(mut self) -> Result<Self, Errno> {
        let options = sockopt::xdp_options(&self.sockets.rx_fd)?;
        self.zero_copy = options.contains(XdpOptionsFlags::XDP_OPTIONS_ZEROCOPY);
        Ok(self)
    }
}

/// Opens an AF_XDP socket that carries no traffic, and only registers the UMEM and keeps it
/// registered.
pub(super) fn open_umem_socket(
    queue: Queue,
    registration: XdpUmemReg,
    flags: SocketAddrXdpFlags,
) -> Result<OwnedFd, Error> {
    let to_error = |step| move |source| Error { queue, step, source };
    let fd = open(queue)?;
    sockopt::set_xdp_umem_reg(&fd, registration).map_err(to_error("XDP_UMEM_REG"))?;
    sockopt::set_xdp_rx_ring_size(&fd, 1).map_err(to_error("XDP_RX_RING"))?;
    set_umem_rings(&fd, RingSizes { rx_slots: 1, tx_slots: 1 })
        .map_err(to_error("the rings of packet memory"))?;
    bind(fd.as_fd(), queue, UmemBinding::Own(registration, flags)).map_err(to_error("bind"))?;
    Ok(fd)
}

fn open(queue: Queue) -> Result<OwnedFd, Error> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(AddressFamily::XDP, SocketType::RAW, flags, None)
        .map_err(|source| Error { queue, step: "socket", source })
}

fn set_umem_rings(fd: &OwnedFd, sizes: RingSizes) -> Result<(), Errno> {
    sockopt::set_xdp_umem_fill_ring_size(fd, sizes.rx_slots)?;
    sockopt::set_xdp_umem_completion_ring_size(fd, sizes.tx_slots)
}

fn bind(fd: BorrowedFd<'_>, queue: Queue, memory: UmemBinding<'_>) -> Result<(), Errno> {
    let sockaddr_with = |flags| SocketAddrXdp::new(flags, queue.device, queue.number);
    match memory {
        UmemBinding::Own(_, flags) => rustix::net::bind(fd, &sockaddr_with(flags)),
        UmemBinding::Shared(shared_umem_fd) => {
            // A socket that shares a UMEM inherits the owner's bind flags, and must not pass them
            // again.
            let addr = sockaddr_with(SocketAddrXdpFlags::XDP_SHARED_UMEM);
            rustix::net::bind(fd, &SocketAddrXdpWithSharedUmem { addr, shared_umem_fd })
        }
    }
}

/// The pages of one ring, shared with the kernel.
#[derive(Debug)]
pub(super) struct Mapping<T> {
    base: NonNull<u8>,
    mapped_len: usize,
    offsets: Offsets,
    slots: usize,
    slot_type: PhantomData<T>,
}

#[derive(Clone, Copy, Debug)]
struct Offsets {
    producer: usize,
    consumer: usize,
    flags: usize,
    slots: usize,
}

// SAFETY: the pages are reached by shared references to atomics only, at an address that no
// thread owns.
unsafe impl<T: Sync> Send for Mapping<T> {}

impl Offsets {
    /// Validates the kernel's ring offsets; `None` if they are misaligned or exceed `bytes`.
    /// `slots` is the slot array's size in bytes.
    fn new(layout: XdpRingOffset, bytes: usize, slots: usize) -> Option<Self> {
        let checked_offset = |offset: u64, align: usize, length: usize| {
            let start = usize::try_from(offset).ok()?;
            let fits = start.checked_add(length).is_some_and(|end| end <= bytes);
            (start.is_multiple_of(align) && fits).then_some(start)
        };
        let word_offset =
            |offset| checked_offset(offset, align_of::<AtomicU32>(), size_of::<AtomicU32>());
        Some(Self {
            producer: word_offset(layout.producer)?,
            consumer: word_offset(layout.consumer)?,
            // Kernels before 5.4 have no ring flags field and no `need_wakeup`, and are not
            // supported.
            flags: word_offset(layout.flags?)?,
            slots: checked_offset(layout.desc, align_of::<AtomicU64>(), slots)?,
        })
    }
}

fn map_ring<T>(
    fd: &OwnedFd,
    page: u64,
    layout: XdpRingOffset,
    slots: u32,
) -> Result<Mapping<T>, Errno> {
    let slots = usize::try_from(slots).map_err(|_| Errno::INVAL)?;
    let array_len = slots.checked_mul(size_of::<T>()).ok_or(Errno::INVAL)?;
    let array_offset = usize::try_from(layout.desc).map_err(|_| Errno::INVAL)?;
    let mapped_len = array_offset.checked_add(array_len).ok_or(Errno::INVAL)?;
    let offsets = Offsets::new(layout, mapped_len, array_len).ok_or(Errno::INVAL)?;
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    let flags = MapFlags::SHARED | MapFlags::POPULATE;
    // SAFETY: a new mapping at an address of the kernel's choice overlaps nothing.
    let base =
        unsafe { rustix::mm::mmap(std::ptr::null_mut(), mapped_len, protection, flags, fd, page) }?;
    let base = NonNull::new(base.cast()).ok_or(Errno::INVAL)?;
    Ok(Mapping { base, mapped_len, offsets, slots, slot_type: PhantomData })
}

impl<T> RingMemory for Mapping<T> {
    type Slot = T;

    #[inline(always)]
    fn ring(&self) -> Ring<'_, T> {
        let Offsets { producer, consumer, flags, slots } = self.offsets;
        // SAFETY: the offsets were checked to be aligned and inside the mapping, which lives as
        // long as `self`; the slots are atomics, for which any bytes are valid, and the kernel
        // accesses them atomically.
        unsafe {
            Ring {
                producer: self.base.add(producer).cast::<AtomicU32>().as_ref(),
                consumer: self.base.add(consumer).cast::<AtomicU32>().as_ref(),
                flags: self.base.add(flags).cast::<AtomicU32>().as_ref(),
                slots: std::slice::from_raw_parts(self.base.add(slots).cast().as_ptr(), self.slots),
            }
        }
    }
}

impl<T> Drop for Mapping<T> {
    fn drop(&mut self) {
        // SAFETY: mapped by `map_ring`, and no reference outlives `self`. An error would leave the
        // range mapped, which only keeps the queue busy.
        let _ = unsafe { rustix::mm::munmap(self.base.as_ptr().cast(), self.mapped_len) };
    }
}
