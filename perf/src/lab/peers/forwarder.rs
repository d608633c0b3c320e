//! Baseline: a bare AF_XDP forwarder without a pipeline, the lower bound on the cost of any AF_XDP
//! switch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use dataplane::forwarder::Forwarder;
use netdev::xdp::{MOUNT_POINT, Pins};

use super::{Connection, Subject, Testbed, Worker};
use crate::lab::host::Container;
use crate::lab::{Error, Result};
use crate::pipeline::measure;

/// A minimal AF_XDP forwarder between two veths that are configured like heddle's.
#[derive(Clone, Copy, Debug)]
pub struct BareForwarder;

const HOST_VETHS: [&str; 2] = ["near-1", "near-2"];

const THREAD_NAME: &str = "forwarder";

impl Subject for BareForwarder {
    fn name(&self) -> &'static str {
        "bare forwarder"
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>> {
        let host = testbed.create_host()?;
        host.disable_ipv6()?;
        for (member, (veth, container)) in (0..).zip(HOST_VETHS.iter().zip(&testbed.containers)) {
            host.add_veth(veth, container)?;
            testbed.configure_device(member)?;
            testbed.lab.wait_until_running(veth, [&host])?;
        }
        let pins = Pins::open(MOUNT_POINT, host.netns_name())?;
        let forwarder = host.netns().run(|| Forwarder::open(&pins, HOST_VETHS))??;
        testbed.wait()?;
        let (netns_and_pins, forwarder, core) = (Some((host, pins)), Some(forwarder), testbed.core);
        Ok(Box::new(ForwarderConnection { netns_and_pins, forwarder, active_thread: None, core }))
    }
}

/// A running bare AF_XDP forwarder. It busy-polls, so its thread runs only during a measurement.
struct ForwarderConnection {
    /// The network namespace of the forwarder's devices, and their pinned XDP programs.
    netns_and_pins: Option<(Container, Pins)>,
    /// The running thread and its stop flag.
    active_thread: Option<(JoinHandle<Forwarder>, Arc<AtomicBool>)>,
    /// The forwarder; `None` while the forwarding thread owns it.
    forwarder: Option<Forwarder>,
    core: usize,
}

impl Connection for ForwarderConnection {
    fn worker(&self) -> Option<Worker> {
        Some(Worker { pid: std::process::id(), thread: THREAD_NAME })
    }

    fn rest(&mut self, is_paused: bool) -> Result<()> {
        if is_paused {
            self.stop();
            return Ok(());
        }
        let Some(mut forwarder) = self.forwarder.take() else { return Ok(()) };
        let stop = Arc::new(AtomicBool::new(false));
        let (should_stop, core) = (Arc::clone(&stop), self.core);
        let forward = move || {
            // A failure to pin the thread is ignored here; it shows in the reported CPU share.
            let _ = measure::pin(core);
            while !should_stop.load(Ordering::Relaxed) {
                forwarder.turn();
            }
            forwarder
        };
        let thread = thread::Builder::new().name(THREAD_NAME.to_owned()).spawn(forward);
        self.active_thread = Some((thread.map_err(Error::Thread)?, stop));
        Ok(())
    }
}

impl ForwarderConnection {
    fn stop(&mut self) {
        let Some((thread, stop)) = self.active_thread.take() else { return };
        stop.store(true, Ordering::Relaxed);
        self.forwarder = thread.join().ok();
    }
}

impl Drop for ForwarderConnection {
    fn drop(&mut self) {
        self.stop();
        let Some((host, pins)) = self.netns_and_pins.take() else { return };
        if let Some(forwarder) = self.forwarder.take() {
            // Close errors are ignored, because the lab's clean-up removes what is left.
            let _ = host.netns().run(|| forwarder.close());
        }
        let _ = pins.close();
    }
}
