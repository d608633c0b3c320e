//! Binding an AF_XDP socket to every receive queue of one device, in the best mode that the kernel
//! and the driver accept.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::device::netlink::Link;
use dataplane::port::af_xdp::{self, AfXdp, Binding, Mode, Peer};

use super::spread::Spread;
use super::{IoBackendError, OpenRequest};

/// How long the kernel may take to release a queue after its socket was closed.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// The queues that are to be bound.
pub(super) struct Binder<'a> {
    pub(super) task: &'a OpenRequest<'a>,
    pub(super) link: &'a Link,
    /// How many receive queues the device has.
    pub(super) queues: u32,
    /// Frames in the fill ring of each.
    pub(super) depth: u32,
    pub(super) spread: Spread,
    /// The number that its first queue has in `spread`.
    pub(super) first: usize,
}

/// The sockets of a device, one at least, with frames from the pools of their workers.
pub(super) struct Bound {
    pub(super) queues: Vec<AfXdp>,
    pub(super) spread: Spread,
    /// Why hardware is not in zero-copy mode, if that was tried.
    pub(super) refusal: Option<String>,
}

impl Binder<'_> {
    /// Binds all queues: of hardware with the first of `bindings` that works, of a virtual device
    /// in copy mode.
    ///
    /// # Errors
    ///
    /// [`IoBackendError`] of the last binding that was tried; nothing stays open.
    pub(super) fn bind(&self, bindings: &[Binding]) -> Result<Bound, IoBackendError> {
        let Self { task, link, spread, .. } = *self;
        let too_long = || IoBackendError::Mtu { device: link.name.clone(), mtu: link.mtu };
        if link.kind.is_some() {
            let umem = task.backstage.umem()?;
            if !umem.binding().carries(link.mtu) {
                return Err(too_long());
            }
            let queues = self.bind_all(|settings| AfXdp::open(umem, settings))?;
            return Ok(Bound { queues, spread, refusal: None });
        }
        let (ledger, mut refusal) = (task.backstage.ledger(), None);
        let mut failure = too_long();
        for &binding in bindings {
            let bound = if binding.carries(link.mtu) {
                self.bind_all(|settings| AfXdp::open_bound(ledger, settings, binding))
            } else if binding.mode == Mode::ZeroCopy {
                Err(IoBackendError::NoJumboZeroCopy { device: link.name.clone(), mtu: link.mtu })
            } else {
                Err(too_long())
            };
            failure = match bound {
                Ok(queues) => {
                    let refusal = refusal.filter(|_| binding.mode == Mode::Copy);
                    return Ok(Bound { queues, spread, refusal });
                }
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

    /// Binds the first queue by `open`, and the others like it. Each is filled at once: until then a
    /// zero-copy queue receives nothing for the host either.
    fn bind_all(
        &self,
        open: impl Fn(af_xdp::Settings) -> Result<AfXdp, af_xdp::Error> + Sync,
    ) -> Result<Vec<AfXdp>, IoBackendError> {
        let mut queues: Vec<AfXdp> = Vec::new();
        for number in 0..self.queues.max(1) {
            let settings = settings(self.task, self.link, number, self.depth);
            // A mutable reference is `Send`; the rings are not `Sync`.
            let (first, open) = (queues.first_mut(), &open);
            let bind = move || {
                retry_while_busy(|| {
                    first
                        .as_ref()
                        .map_or_else(|| open(settings), |first| first.open_sibling(settings))
                })
            };
            let bound = self.task.netns.run(bind).map_err(IoBackendError::from);
            match bound.and_then(|queue| self.fill(queue?, settings.queue, queues.len())) {
                Ok(queue) => queues.push(queue),
                Err(error) => {
                    Bound::close(self.task, self.spread, self.first, queues);
                    return Err(error);
                }
            }
        }
        Ok(queues)
    }

    /// Has the queue's worker lend it frames, after reclaiming those of its previous socket.
    fn fill(
        &self,
        mut socket: AfXdp,
        at: af_xdp::Queue,
        index: usize,
    ) -> Result<AfXdp, IoBackendError> {
        let OpenRequest { backstage, netns, workers, .. } = self.task;
        let previous = backstage.bindings().replace(netns.identity()?, at, &socket);
        let ledger = Arc::clone(backstage.ledger());
        Ok(workers[self.spread.owner(self.first + index)].ask(move |worker| {
            let pool = worker.engine().pool();
            AfXdp::reclaim(&ledger, &previous, |frame| pool.give(frame));
            socket.fill(pool);
            socket
        })?)
    }
}

impl Bound {
    /// Closes queues that no worker serves yet; `first` is the number of the first in `spread`.
    pub(super) fn close(task: &OpenRequest<'_>, spread: Spread, first: usize, queues: Vec<AfXdp>) {
        for (number, queue) in (first..).zip(queues) {
            task.workers[spread.owner(number)].close(Box::new(queue));
        }
    }
}

pub(super) fn settings(
    task: &OpenRequest<'_>,
    link: &Link,
    number: u32,
    frames: u32,
) -> af_xdp::Settings {
    let peer = if link.kind.is_some() { Peer::Veth } else { Peer::Wire };
    let queue = af_xdp::Queue { device: link.index, number };
    af_xdp::Settings { port: task.port, queue, frames, peer }
}

/// The kernel releases a queue some time after its socket was closed, or its process was killed.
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
