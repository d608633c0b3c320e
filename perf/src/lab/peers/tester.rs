//! Attaches the packet generator to the devices of two containers.

use dataplane::device::xdp::{MOUNT_POINT, Pins};

use super::{Testbed, Worker};
use crate::generator::{
    AddressRange, Bench, DeviceRef, Flows, Order, SendBackend, Source, Stream, StreamSpec,
    Transport, Trials,
};
use crate::lab::network::DEVICE;
use crate::lab::{Cancel, Error};

/// Flows between the two containers, which differ in their source ports.
const FLOWS: u32 = 64;

/// A tester that sends on the first container's device and verifies what arrives on the second's.
pub struct AttachedTester {
    /// The tester.
    pub bench: Bench,
    pins: Pins,
}

impl Testbed<'_> {
    /// Puts a tester to the devices of connected containers, for frames of `size` bytes without FCS.
    ///
    /// # Errors
    /// [`Error::Generator`], [`Error::Shape`], [`Error::Program`].
    pub fn wire(&self, size: u16, by: SendBackend) -> Result<AttachedTester, Error> {
        let [one, other] = self.containers.each_ref();
        let pins = Pins::open(MOUNT_POINT, one.netns_name())?;
        let [from, to] =
            [one, other].map(|container| DeviceRef { netns: container.netns(), device: DEVICE });
        let source = Source::Stream(Box::new(self.stream(size)?));
        let bench = Bench::between(&pins, (from, by), Some(to), source)?;
        // Its program has the device start anew.
        self.wait()?;
        Ok(AttachedTester { bench, pins })
    }

    /// Frames as the first container's kernel would send them to the second.
    pub(crate) fn stream(&self, size: u16) -> Result<Stream, Error> {
        let station = |member: u8| {
            let container = &self.containers[usize::from(member)];
            let link = container.netlink(|netlink| netlink.link(DEVICE))?;
            let mac = link.map_or_else(Default::default, |link| link.mac);
            Ok::<_, Error>(AddressRange::one(mac, self.address(member, false)))
        };
        let flows = Flows {
            sources: station(0)?,
            destinations: station(1)?,
            port: 9,
            count: FLOWS,
            order: Order::RoundRobin,
            connection: None,
        };
        let (sizes, tags, tunnel) = (vec![(size, 1.0)], Vec::new(), None);
        let shape = StreamSpec { flows, transport: Transport::Udp, sizes, tags, tunnel, seed: 1 };
        Ok(Stream::new(shape, 1)?)
    }
}

impl AttachedTester {
    /// Trials in which so many frames leave together. The worker is who forwards them.
    pub fn trials<'a>(
        &'a mut self,
        worker: Option<Worker>,
        burst: u64,
        cancel: &'a Cancel,
    ) -> Trials<'a> {
        Trials { bench: &mut self.bench, worker, burst, cancel, conditions: None }
    }

    /// Gives the devices back.
    ///
    /// # Errors
    /// [`Error::Generator`], [`Error::Program`].
    pub fn close(self) -> Result<(), Error> {
        self.bench.close()?;
        Ok(self.pins.close()?)
    }
}
