//! Attaches the packet generator to the devices of two containers.

use netdev::xdp::{MOUNT_POINT, Pins};

use super::{Testbed, Worker};
use crate::generator::{
    AddressRange, Bench, DeviceRef, SendBackend, Source, Stream, StreamSpec, Trials,
};
use crate::lab::network::DEVICE;
use crate::lab::{Cancel, Result};

/// The number of UDP flows between the two containers. They differ only in their source ports.
const FLOW_COUNT: u32 = 64;

/// A packet generator that sends on the first container's device and verifies what arrives on the
/// second's.
pub struct AttachedTester {
    /// The packet generator and sink.
    pub bench: Bench,
    pins: Pins,
}

impl Testbed<'_> {
    /// Attaches a tester to the connected containers' devices, for frames of `size` bytes without
    /// FCS.
    pub fn wire(&self, size: u16, backend: SendBackend) -> Result<AttachedTester> {
        self.attach_tester(self.udp_stream(size)?, backend)
    }

    pub(crate) fn attach_tester(
        &self,
        stream: Stream,
        backend: SendBackend,
    ) -> Result<AttachedTester> {
        let [sender, receiver] = self.containers.each_ref();
        let pins = Pins::open(MOUNT_POINT, sender.netns_name())?;
        let [from, to] = [sender, receiver]
            .map(|container| DeviceRef { netns: container.netns(), device: DEVICE });
        let source = Source::Stream(Box::new(stream));
        let bench = Bench::between(&pins, (from, backend), Some(to), source)?;
        // Attaching the XDP program resets the link.
        self.wait()?;
        Ok(AttachedTester { bench, pins })
    }

    /// A UDP stream with the addresses of the first and the second container.
    pub(crate) fn udp_stream(&self, size: u16) -> Result<Stream> {
        self.udp_stream_to(self.addresses_of(1)?, size)
    }

    /// A UDP stream from the first container.
    pub(crate) fn udp_stream_to(&self, destination: AddressRange, size: u16) -> Result<Stream> {
        Ok(Stream::new(StreamSpec::udp(self.addresses_of(0)?, destination, FLOW_COUNT, size), 1)?)
    }

    fn addresses_of(&self, member: u8) -> Result<AddressRange> {
        let mac = self.containers[usize::from(member)].link(DEVICE)?.mac;
        Ok(AddressRange::one(mac, self.address(member, false)))
    }
}

impl AttachedTester {
    /// Prepares trials with `burst` frames per burst. `worker` is the thread that forwards them.
    pub fn trials<'a>(
        &'a mut self,
        worker: Option<Worker>,
        burst: u64,
        cancel: &'a Cancel,
    ) -> Trials<'a> {
        Trials { bench: &mut self.bench, worker, burst, cancel, conditions: None }
    }

    /// Releases the devices.
    pub fn close(self) -> Result<()> {
        self.bench.close()?;
        Ok(self.pins.close()?)
    }
}
