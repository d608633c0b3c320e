//! The Prometheus exporter.
//!
//! The control thread takes one snapshot of the counters on request. The `metrics` thread does the
//! rest: it serves HTTP, counts connections in the shared table and formats the text. Slow or
//! numerous clients therefore cannot stall the control thread: at most one page is built per
//! second.
//!
//! Cardinality is bounded: the first 2,000 objects of each kind get their own series, and
//! `heddle_metrics_omitted` counts the others. Above that limit, ports are summed by network.

mod families;
mod page;
mod ports;
mod server;
mod snapshot;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;

use base::privileges::{SandboxProfile, confine};
use base::service_thread::ServiceThread;
use daemon::Daemon;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use snapshot::{DeferredReads, MetricsSnapshot, Reader};

/// A request from the metrics thread for a snapshot.
pub struct ScrapeRequest(oneshot::Sender<(MetricsSnapshot, DeferredReads)>);

/// The thread, as control sees it. Dropping it ends the thread.
pub struct Metrics {
    wishes: UnboundedReceiver<ScrapeRequest>,
    reader: Reader,
    _thread: Option<ServiceThread<Infallible>>,
}

impl Metrics {
    /// Serves metrics at an address, from the namespace of the calling thread; nowhere, if there is none. Who asks from
    /// now on is answered, unless somebody else has the address.
    ///
    /// # Errors
    ///
    /// Those of the system, when it has no thread left.
    pub fn start(address: Option<SocketAddr>) -> io::Result<Self> {
        let (wish, wishes) = unbounded_channel();
        let thread = address.map(|address| serve(address, wish)).transpose()?;
        Ok(Self { wishes, reader: Reader::new(), _thread: thread })
    }

    /// The next one who waits for numbers; `None` if nobody ever will.
    pub async fn wish(&mut self) -> Option<ScrapeRequest> {
        self.wishes.recv().await
    }

    /// Gives somebody the numbers of this moment.
    pub fn fulfil(&mut self, ScrapeRequest(client): ScrapeRequest, daemon: &Daemon) {
        // Whoever has gone away meanwhile needs none.
        let _ = client.send(self.reader.read(daemon));
    }
}

fn serve(
    address: SocketAddr,
    wish: UnboundedSender<ScrapeRequest>,
) -> io::Result<ServiceThread<Infallible>> {
    let listener = TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        Ok(listener)
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (confined, is_confined) = mpsc::channel();
    let servant =
        ServiceThread::start("metrics", move |mut end: UnboundedReceiver<Infallible>| {
            confine(SandboxProfile::Serve);
            let _ = confined.send(());
            LocalSet::new().block_on(&runtime, async {
                tokio::select! {
                    _ = end.recv() => {}
                    () = server::serve(address, listener, wish) => {}
                }
            });
        })?;
    // Whoever is told that heddle is ready finds no thread that may do more than it needs.
    let _ = is_confined.recv();
    Ok(servant)
}
