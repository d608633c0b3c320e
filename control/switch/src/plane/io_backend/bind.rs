//! Binding an AF_XDP socket to every receive queue of one device, in the best mode that the kernel
//! and the driver accept.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::port::af_xdp::{self, AfXdp, Binding, Mode, Peer};
use netdev::netlink::Link;

use super::queue_owners::Sockets;
use super::{IoBackendError, OpenRequest};

/// How long the kernel may take to release a queue after its socket was closed.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct QueueBinder<'a> {
    pub(super) request: &'a OpenRequest<'a>,
    pub(super) link: &'a Link,
    pub(super) queue_count: u32,
    /// Frames in each fill ring.
    pub(super) fill_depth: u32,
}

impl QueueBinder<'_> {
    /// Binds all queues and appends their sockets to `sockets`. Hardware uses the first mode in
    /// `bindings` that works; a virtual device uses copy mode. Returns why zero-copy failed, if it
    /// was tried. If all modes fail, it returns the last error and leaves nothing open.
    pub(super) fn bind(
        &self,
        bindings: &[Binding],
        sockets: &mut Sockets,
    ) -> Result<Option<String>, IoBackendError> {
        let Self { request, link, .. } = *self;
        let mtu_error = || IoBackendError::Mtu { device: link.name.clone(), mtu: link.mtu };
        if link.kind.is_some() {
            let umem = request.resources.umem()?;
            if !umem.binding().carries(link.mtu) {
                return Err(mtu_error());
            }
            return self.bind_all(sockets, |settings| AfXdp::open(umem, settings)).map(|()| None);
        }
        let ledger = &request.resources.ledger;
        let mut refusal = None;
        let mut failure = mtu_error();
        for &binding in bindings {
            let result = if binding.carries(link.mtu) {
                self.bind_all(sockets, |settings| AfXdp::open_bound(ledger, settings, binding))
            } else if binding.mode == Mode::ZeroCopy {
                Err(IoBackendError::NoJumboZeroCopy { device: link.name.clone(), mtu: link.mtu })
            } else {
                Err(mtu_error())
            };
            failure = match result {
                Ok(()) => return Ok(refusal.filter(|_| binding.mode == Mode::Copy)),
                Err(error) if error.is_transient() => return Err(error),
                Err(IoBackendError::Xdp(error)) if binding.mode == Mode::ZeroCopy => {
                    IoBackendError::NoZeroCopy { device: link.name.clone(), source: error.source }
                }
                Err(error) => error,
            };
            if binding.mode == Mode::ZeroCopy {
                refusal = Some(failure.to_string());
            }
        }
        Err(failure)
    }

    /// Binds the first queue with `open`, and the others in the same mode. Each fill ring is
    /// filled at once, since an empty zero-copy queue also drops the host's packets.
    fn bind_all(
        &self,
        sockets: &mut Sockets,
        open: impl Fn(af_xdp::Settings) -> Result<AfXdp, af_xdp::Error> + Sync,
    ) -> Result<(), IoBackendError> {
        let first_index = sockets.queues.len();
        let open = &open;
        let result = (0..self.queue_count.max(1)).try_for_each(|number| {
            let settings = socket_settings(self.request, self.link, number, self.fill_depth);
            // Borrow mutably to pass the socket to the namespace's thread: its rings are not
            // `Sync`, so only `&mut` is `Send`.
            let first_socket = sockets.queues.get_mut(first_index);
            let bind = move || match &first_socket {
                Some(sibling) => sibling.open_sibling(settings),
                None => open(settings),
            };
            let socket = self.request.netns.run(move || retry_while_busy(bind))??;
            self.fill_socket(socket, settings.queue, sockets)
        });
        result.inspect_err(|_| sockets.close_from(first_index, self.request))
    }

    /// Fills the socket from its worker's pool, after reclaiming the frames of the queue's previous
    /// socket, and appends it to `sockets`.
    fn fill_socket(
        &self,
        mut socket: AfXdp,
        queue: af_xdp::Queue,
        sockets: &mut Sockets,
    ) -> Result<(), IoBackendError> {
        let OpenRequest { resources, netns, workers, .. } = self.request;
        let old_ring_state = resources.xsk_bindings.replace(netns.identity()?, queue, &socket);
        let ledger = Arc::clone(&resources.ledger);
        let socket = workers[sockets.next_worker()].ask(move |worker| {
            let pool = worker.engine().pool();
            AfXdp::reclaim(&ledger, &old_ring_state, |frame| pool.give(frame));
            socket.fill(pool);
            socket
        })?;
        sockets.queues.push(socket);
        Ok(())
    }
}

pub(super) fn socket_settings(
    request: &OpenRequest<'_>,
    link: &Link,
    number: u32,
    frames: u32,
) -> af_xdp::Settings {
    let peer = if link.kind.is_some() { Peer::Veth } else { Peer::Wire };
    let queue = af_xdp::Queue { device: link.index, number };
    af_xdp::Settings { port: request.port, queue, frames, peer }
}

/// Retries `open` while the queue is busy: the kernel releases it only some time after its socket
/// was closed or its process killed.
fn retry_while_busy<T>(open: impl Fn() -> Result<T, af_xdp::Error>) -> Result<T, af_xdp::Error> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match open() {
            Err(error) if error.is_busy() && Instant::now() < deadline => {
                std::thread::sleep(RELEASE_TIMEOUT / 500);
            }
            opened => return opened,
        }
    }
}
