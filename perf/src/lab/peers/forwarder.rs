//! Baseline: a bare AF_XDP forwarder without a pipeline, the lower bound on the cost of any AF_XDP
//! switch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use dataplane::forwarder::Forwarder;
use netdev::netlink::Netlink;
use netdev::xdp::{MOUNT_POINT, Pins};

use super::{Connection, Subject, Testbed, Worker};
use crate::lab::Error;
use crate::lab::host::Container;
use crate::lab::network::DEVICE;
use crate::pipeline::measure;

/// The bare AF_XDP forwarder, on two veths as heddle makes them.
#[derive(Clone, Copy, Debug)]
pub struct BareForwarder;

/// The forwarder's ends of its veths.
const HOST_VETHS: [&str; 2] = ["near-1", "near-2"];

const THREAD_NAME: &str = "forwarder";

impl Subject for BareForwarder {
    fn name(&self) -> &'static str {
        "bare forwarder"
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let host = testbed.host()?;
        host.disable_ipv6()?;
        for ((veth, container), member) in HOST_VETHS.into_iter().zip(&testbed.containers).zip(0..)
        {
            host.netlink(|netlink| netlink.add_veth(veth, DEVICE, 1, Some(container.netns())))?;
            host.with_device(veth, Netlink::set_up)?;
            testbed.configure(member)?;
            testbed.lab.wait_until_running(veth, [&host])?;
        }
        let pins = Pins::open(MOUNT_POINT, host.netns_name())?;
        let forwarder = host.netns().run(|| Forwarder::open(&pins, HOST_VETHS))??;
        testbed.wait()?;
        let (devices, idle) = (Some((host, pins)), Some(forwarder));
        Ok(Box::new(Running { devices, running: None, idle, core: testbed.core }))
    }
}

/// A connected forwarder. It busy-polls, so its thread runs only during a measurement.
struct Running {
    /// The namespace and XDP pins of its devices.
    devices: Option<(Container, Pins)>,
    running: Option<ForwarderThread>,
    idle: Option<Forwarder>,
    core: usize,
}

struct ForwarderThread {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Forwarder>,
}

impl Connection for Running {
    fn worker(&self) -> Option<Worker> {
        Some(Worker { pid: std::process::id(), thread: THREAD_NAME })
    }

    fn rest(&mut self, is_paused: bool) -> Result<(), Error> {
        if is_paused {
            self.stop()
        } else {
            self.start()?
        }
        Ok(())
    }
}

impl Running {
    fn start(&mut self) -> Result<(), Error> {
        let Some(mut forwarder) = self.idle.take() else { return Ok(()) };
        let stop = Arc::new(AtomicBool::new(false));
        let (should_stop, core) = (Arc::clone(&stop), self.core);
        let forward = move || {
            // If pinning fails, the reported CPU share shows it.
            let _ = measure::pin(core);
            while !should_stop.load(Ordering::Relaxed) {
                forwarder.turn();
            }
            forwarder
        };
        let thread = thread::Builder::new().name(THREAD_NAME.to_owned()).spawn(forward);
        self.running = Some(ForwarderThread { stop, thread: thread.map_err(Error::Thread)? });
        Ok(())
    }

    fn stop(&mut self) {
        let Some(ForwarderThread { stop, thread }) = self.running.take() else { return };
        stop.store(true, Ordering::Relaxed);
        self.idle = thread.join().ok();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
        let Some((host, pins)) = self.devices.take() else { return };
        if let Some(forwarder) = self.idle.take() {
            // Whatever fails to close is removed with the lab.
            let _ = host.netns().run(|| forwarder.close());
        }
        let _ = pins.close();
    }
}
