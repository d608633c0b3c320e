//! Baseline: a bare AF_XDP forwarder without a pipeline, the lower bound on the cost of any AF_XDP
//! switch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use dataplane::device::netlink::{self, Netlink};
use dataplane::device::xdp::{MOUNT_POINT, Pins};
use dataplane::forwarder::Forwarder;

use super::{Connection, MTU, NETWORK, Subject, Testbed, Worker};
use crate::lab::Error;
use crate::lab::bridge::{self, Member};
use crate::lab::host::Container;
use crate::lab::network::DEVICE;
use crate::lab::vxlan::disable_ipv6;
use crate::pipeline::measure;

/// The bare AF_XDP forwarder, on two veths as heddle makes them.
#[derive(Clone, Copy, Debug)]
pub struct BareForwarder;

/// The forwarder's ends of its veths.
const NEAR: [&str; 2] = ["near-1", "near-2"];

/// The forwarder's thread.
const THREAD: &str = "forwarder";

impl Subject for BareForwarder {
    fn name(&self) -> &'static str {
        "bare forwarder"
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let host = site.host()?;
        // Without IPv6, the new devices send nothing of their own.
        host.netns().run(disable_ipv6)??;
        for ((near, far), member) in NEAR.into_iter().zip(&site.containers).zip(0..) {
            host.netlink(|netlink| {
                netlink.add_veth(near, DEVICE, 1, Some(far.netns()))?;
                set_up(netlink, near)
            })?;
            let addresses = NETWORK.addresses(member);
            let member = Member { container: far, device: DEVICE, addresses: &addresses };
            far.netlink(|netlink| bridge::address(netlink, &member, MTU))?;
            host.wait_until_running(near, netlink::TIMEOUT, site.cancel())?;
        }
        let pins = Pins::open(MOUNT_POINT, host.netns_name())?;
        let forwarder = host.netns().run(|| Forwarder::open(&pins, NEAR))??;
        site.wait()?;
        Ok(Box::new(Running {
            site: Some((host, pins)),
            turns: None,
            idle: Some(forwarder),
            core: site.core,
        }))
    }
}

fn set_up(netlink: &mut Netlink, name: &str) -> Result<(), netlink::Error> {
    let index = bridge::index_of(netlink, name)?;
    netlink.set_up(index)
}

/// It runs only while it is measured, since it never sleeps.
struct Running {
    /// Where its devices are.
    site: Option<(Container, Pins)>,
    turns: Option<ForwarderThread>,
    idle: Option<Forwarder>,
    core: usize,
}

struct ForwarderThread {
    ends: Arc<AtomicBool>,
    thread: JoinHandle<Forwarder>,
}

impl Connection for Running {
    fn worker(&self) -> Option<Worker> {
        Some(Worker { pid: std::process::id(), thread: THREAD })
    }

    fn rest(&mut self, rests: bool) -> Result<(), Error> {
        if rests {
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
        let ends = Arc::new(AtomicBool::new(false));
        let (seen, core) = (Arc::clone(&ends), self.core);
        let turn = move || {
            // Without a core of its own it is slower, and its share says so.
            let _ = measure::pin(core);
            while !seen.load(Ordering::Relaxed) {
                forwarder.turn();
            }
            forwarder
        };
        let thread = thread::Builder::new().name(THREAD.to_owned()).spawn(turn);
        self.turns = Some(ForwarderThread { ends, thread: thread.map_err(Error::Thread)? });
        Ok(())
    }

    fn stop(&mut self) {
        let Some(ForwarderThread { ends, thread }) = self.turns.take() else { return };
        ends.store(true, Ordering::Relaxed);
        self.idle = thread.join().ok();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
        let Some((host, pins)) = self.site.take() else { return };
        if let Some(forwarder) = self.idle.take() {
            // What stays is removed with the lab.
            let _ = host.netns().run(|| forwarder.close());
        }
        let _ = pins.close();
    }
}
