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

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;

use base::privileges::{SandboxProfile, confine};
use base::service_thread::ServiceThread;
use daemon::Daemon;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use snapshot::{Collector, DeferredReads, MetricsSnapshot};

/// A request from the metrics thread for a snapshot.
pub struct ScrapeRequest(oneshot::Sender<(MetricsSnapshot, DeferredReads)>);

/// The control thread's handle to the exporter. Dropping it stops the metrics thread.
pub struct Metrics {
    requests: UnboundedReceiver<ScrapeRequest>,
    collector: Collector,
    _thread: Option<ServiceThread<!>>,
}

impl Metrics {
    /// Starts serving metrics on `address`, if there is one, in the calling thread's network
    /// namespace. On return the listener accepts connections, unless the address is in use.
    pub fn start(address: Option<SocketAddr>) -> io::Result<Self> {
        let (sender, requests) = unbounded_channel();
        let thread = address.map(|address| spawn_server(address, sender)).transpose()?;
        Ok(Self { requests, collector: Collector::new(), _thread: thread })
    }

    /// Waits for the next scrape request; `None` if the exporter is disabled or has stopped.
    pub async fn wish(&mut self) -> Option<ScrapeRequest> {
        self.requests.recv().await
    }

    /// Answers a scrape request with a new snapshot.
    pub fn fulfil(&mut self, ScrapeRequest(client): ScrapeRequest, daemon: &Daemon) {
        // The client may have disconnected meanwhile.
        let _ = client.send(self.collector.collect(daemon));
    }
}

fn spawn_server(
    address: SocketAddr,
    sender: UnboundedSender<ScrapeRequest>,
) -> io::Result<ServiceThread<!>> {
    let listener = TcpListener::bind(address);
    let listener = listener.and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (ready_sender, ready_receiver) = mpsc::channel();
    let thread = ServiceThread::start("metrics", move |mut shutdown: UnboundedReceiver<!>| {
        confine(SandboxProfile::Serve);
        let _ = ready_sender.send(());
        LocalSet::new().block_on(&runtime, async {
            tokio::select! {
                _ = shutdown.recv() => {}
                () = server::serve(address, listener, sender) => {}
            }
        });
    })?;
    // Wait until the metrics thread has entered its sandbox, so that heddle does not report
    // readiness earlier.
    let _ = ready_receiver.recv();
    Ok(thread)
}
