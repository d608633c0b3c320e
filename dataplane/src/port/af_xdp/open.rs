//! Opens AF_XDP ports, adopts those of another process, and reclaims the frames of closed ones.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::io::Errno;

use super::socket::{self, RingSizes, Socket, SocketPair, UmemBinding};
use super::{AfXdp, Binding, Error, Layout, Meter, Mode, Queue, Settings, Umem, meter};
use crate::memory::{Frame, Ledger, Purpose};

/// The size of the transmit and completion rings, in descriptors: enough for two batches of
/// packets, or one batch of jumbo frames.
const TX_RING_SIZE: u32 = 1024;
/// The maximum size of a fill ring, in slots.
const MAX_FILL_FRAMES: u32 = 1 << 15;
/// The minimum size of the receive and fill rings, in slots. The size limits a burst, and also the
/// delay under overload.
const MIN_RX_RING_SIZE: u32 = 4096;

impl AfXdp {
    /// Opens a port in copy mode, which every device supports, on the shared UMEM. Call it in the
    /// device's namespace, with the XDP program attached.
    pub fn open(umem: &Umem, settings: Settings) -> Result<Self, Error> {
        let umem_binding = UmemBinding::Shared(umem.anchor());
        let socket = Socket::bind(settings.queue, RingSizes::for_settings(settings), umem_binding)?;
        Ok(Self::new(socket, umem.layout(), umem.ledger(), settings))
    }

    /// Opens ports on a device's queues with their own UMEM registration: in zero-copy mode if the
    /// driver supports it, otherwise in copy mode. Call it like [`AfXdp::open`].
    ///
    /// # Errors
    /// [`struct@Error`] of the step that the kernel refuses; nothing stays open.
    pub fn open_native(ledger: &Arc<Ledger>, queues: &[Settings]) -> Result<Vec<Self>, Error> {
        let Some((&first_queue, siblings)) = queues.split_first() else { return Ok(Vec::new()) };
        let [preferred, fallbacks @ ..] = Binding::ALL;
        let try_open = |binding| Self::open_bound(ledger, first_queue, binding);
        let first_queue = fallbacks
            .into_iter()
            .fold(try_open(preferred), |result, next| result.or_else(|_| try_open(next)))?;
        let other_queues = siblings.iter().map(|&settings| first_queue.open_sibling(settings));
        let other_queues = other_queues.collect::<Result<Vec<_>, _>>()?;
        Ok([first_queue].into_iter().chain(other_queues).collect())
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
        let layout = Layout { multi_buffer: binding.multi_buffer, ..Layout::ZERO_COPY };
        let umem_binding = UmemBinding::Own(layout.registration(ledger), binding.flags());
        let socket = Socket::bind(settings.queue, RingSizes::for_settings(settings), umem_binding)?;
        Ok(Self::new(socket, layout, ledger, settings))
    }

    /// Opens a port on another queue of the same device, sharing this port's UMEM registration and
    /// bind flags. Call it in the device's namespace, with the XDP program attached.
    pub fn open_sibling(&self, settings: Settings) -> Result<Self, Error> {
        let umem_binding = UmemBinding::Shared(self.socket());
        let socket = Socket::bind(settings.queue, RingSizes::for_settings(settings), umem_binding)?;
        Ok(Self::new(socket, self.umem_layout, &self.frame_owners, settings))
    }

    /// Tests whether the driver accepts a zero-copy socket on a queue, for kernels before 6.3,
    /// which do not report that. The test restarts the queue if it succeeds. Call it in the
    /// device's namespace.
    pub fn probe_zero_copy(ledger: &Ledger, queue: Queue) -> bool {
        let binding = Binding { mode: Mode::ZeroCopy, multi_buffer: false };
        socket::open_umem_socket(queue, Layout::ZERO_COPY.registration(ledger), binding.flags())
            .is_ok()
    }

    /// Adopts another process's queue on this memory, from its
    /// [descriptors](crate::port::Port::descriptors) and
    /// [parameters](crate::port::Port::parameters). Call [`resume`](crate::port::Port::resume)
    /// before using it.
    ///
    /// # Errors
    /// [`struct@Error`] if something is missing, the queue is open in this process, or the kernel
    /// refuses to map the rings.
    pub fn take_over(
        ledger: &Arc<Ledger>,
        settings: Settings,
        files: Vec<OwnedFd>,
        parameters: &[u64],
    ) -> Result<Self, Error> {
        let to_error = |source| Error { queue: settings.queue, step: "taking over", source };
        let handoff = <[OwnedFd; 2]>::try_from(files).ok().zip(parameters.try_into().ok());
        let ([rx_fd, tx_fd], [borrower, frames, rx_size, tx_size, layout]): (_, [u64; 5]) =
            handoff.ok_or(to_error(Errno::INVAL))?;
        let to_u32 = |word| u32::try_from(word).map_err(|_| to_error(Errno::INVAL));
        let settings = Settings { frames: to_u32(frames)?, ..settings };
        let ring_sizes = RingSizes { rx_slots: to_u32(rx_size)?, tx_slots: to_u32(tx_size)? };
        let sockets = SocketPair { rx_fd, tx_fd };
        let socket = Socket::take_over(sockets, ring_sizes).map_err(to_error)?;
        let kernel_drops = meter::receive_statistics(&socket.sockets).lost();
        let owner_id = ledger.borrower_again(borrower);
        if owner_id.number() != borrower {
            return Err(to_error(Errno::BUSY));
        }
        let port = Self::new(socket, Layout::from(layout), ledger, settings);
        Ok(Self { owner_id, ring_sizes, kernel_drops, is_handed_off: true, ..port })
    }

    /// Reclaims the UMEM frames of another process's closed queues, given their
    /// [parameters](crate::port::Port::parameters). Frames that a device may still access are not
    /// reclaimed: see [`close`](crate::port::Port::close).
    pub fn forsake(ledger: &Ledger, parameters: &[u64], mut give: impl FnMut(Frame)) {
        for queue in parameters.as_chunks::<{ Self::PARAMETERS }>().0 {
            let [.., layout] = *queue;
            // Unaligned chunks identify a copy-mode port, because only the UMEM that those ports
            // share has them.
            if Layout::from(layout).unaligned {
                Self::reclaim(ledger, queue, &mut give);
            }
        }
    }

    /// Reclaims all frames that a closed queue with these
    /// [parameters](crate::port::Port::parameters) had given to the kernel. The kernel must have
    /// released its sockets, which is certain once another socket has been bound to the same queue
    /// of the device. The frames of a port that still exists are not reclaimed.
    pub fn reclaim(ledger: &Ledger, parameters: &[u64], mut give: impl FnMut(Frame)) {
        let Some(&borrower) = parameters.first() else { return };
        let mut borrower = ledger.borrower_again(borrower);
        ledger.reclaim_all(&mut borrower, Purpose::Fill, &mut give);
        ledger.reclaim_all(&mut borrower, Purpose::Transmit, &mut give);
    }

    fn new(socket: Socket, umem_layout: Layout, ledger: &Arc<Ledger>, settings: Settings) -> Self {
        let stats_handle = meter::Guard(Arc::new(Meter::new(Arc::clone(&socket.sockets))));
        Self {
            port: settings.port,
            socket,
            umem_layout,
            owner_id: ledger.borrower(),
            frame_owners: Arc::clone(ledger),
            link_kind: settings.peer,
            ring_sizes: RingSizes::for_settings(settings),
            fill_target: settings.frames.clamp(1, MAX_FILL_FRAMES),
            fill_count: 0,
            tx_in_flight: 0,
            reassembly: None,
            received_since_drop_check: 0,
            kernel_drops: 0,
            stats_handle,
            is_handed_off: false,
            is_busy_polled: false,
            close_timeout: super::CLOSE_TIMEOUT,
        }
    }
}

impl RingSizes {
    fn for_settings(settings: Settings) -> Self {
        let rx_slots = settings.frames.clamp(MIN_RX_RING_SIZE, MAX_FILL_FRAMES).next_power_of_two();
        Self { rx_slots, tx_slots: TX_RING_SIZE }
    }
}
