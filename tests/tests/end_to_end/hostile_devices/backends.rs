//! The port backends under test, and the kernel's counters for their devices.

use dataplane::memory::Ledger;
use dataplane::port::Port;
use dataplane::port::af_packet::{self, socket};
use dataplane::port::af_xdp::{AfXdp, Meter, Peer, Queue, Settings, Umem};
use dataplane::port::tap::{self, device};
use netdev::xdp::{Pins, Program};
use tests::hostile::TestSwitch;
use tests::prelude::*;

use super::harness::PORT;

const SWITCH_DEVICE: &str = "hostile0";

/// The peer of the veth, at which frames are injected.
const KERNEL_DEVICE: &str = "hostile1";

#[derive(Debug, Clone, Copy)]
pub(crate) struct KernelCounters {
    /// Frames from heddle that the kernel accepted.
    pub(crate) rx_accepted: u64,
    /// Frames that the kernel queued for heddle.
    pub(crate) queued: u64,
    pub(crate) dropped_before_queue: u64,
}

/// A device type with an I/O mode.
pub(crate) trait Backend: Sized {
    const NAME: &str;
    const INJECTION_DEVICE: &str = KERNEL_DEVICE;
    const MAX_BURST: usize;

    /// Whether the kernel segments GSO packets from heddle that the device does not support.
    const SEGMENTS_GSO: bool = false;
    /// Whether the port reads the kernel's drop counter only once per several received frames.
    const SAMPLES_DROPS: bool = false;

    /// Creates the device, and a port on it.
    fn open(switch: &mut TestSwitch) -> (Self, Box<dyn Port>);

    /// The kernel's counters of the device. The default implementation is for a veth, where a frame
    /// is either received or counted as a TX drop.
    fn kernel_counters(&self) -> KernelCounters {
        let [switch_end, peer] = [SWITCH_DEVICE, KERNEL_DEVICE].map(device_counters);
        let (rx_accepted, queued) = (switch_end.tx_packets, switch_end.rx_packets);
        KernelCounters { rx_accepted, queued, dropped_before_queue: peer.tx_lost }
    }

    /// Frames that the kernel dropped after the device had counted them as received.
    fn dropped_after_queue(&self) -> u64 {
        0
    }

    fn is_dropped_uncounted(_frame: &[u8]) -> bool {
        false
    }
}

/// A TAP, whose other end is the kernel itself.
pub(crate) struct Tap;

pub(crate) struct VethPacket;

pub(crate) struct VethXdp {
    xsk_counters: Arc<Meter>,
    // Fields are dropped in this order.
    _program: Program,
    _umem: Umem,
    pin_directory: PathBuf,
}

impl Backend for Tap {
    const NAME: &str = "TAP";
    const INJECTION_DEVICE: &str = SWITCH_DEVICE;
    const MAX_BURST: usize = 1;

    fn open(_: &mut TestSwitch) -> (Self, Box<dyn Port>) {
        let queue = device::open(SWITCH_DEVICE, 1).unwrap().remove(0);
        bring_up(SWITCH_DEVICE, 1500);
        device::set_carrier(queue.as_fd(), true).unwrap();
        (Self, Box::new(tap::Tap::new(PORT, queue)))
    }

    fn kernel_counters(&self) -> KernelCounters {
        let tap = device_counters(SWITCH_DEVICE);
        let (rx_accepted, queued) = (tap.rx_packets, tap.tx_packets);
        KernelCounters { rx_accepted, queued, dropped_before_queue: tap.tx_lost }
    }
}

impl Backend for VethPacket {
    const NAME: &str = "veth by packet sockets";
    const MAX_BURST: usize = 257;
    const SEGMENTS_GSO: bool = true;
    const SAMPLES_DROPS: bool = true;

    fn open(_: &mut TestSwitch) -> (Self, Box<dyn Port>) {
        let index = create_veth();
        let options = socket::Options { receive_bytes: 64 << 10, ..Default::default() };
        let socket = socket::open(index, &options).unwrap().remove(0);
        (Self, Box::new(af_packet::Queue::new(PORT, socket)))
    }

    /// The kernel removes the VLAN tag before delivery, and silently drops a frame that is too
    /// short for that (`skb_vlan_untag`).
    fn is_dropped_uncounted(frame: &[u8]) -> bool {
        let is_tagged = matches!(frame.get(12..14), Some([0x81, 0x00] | [0x88, 0xa8]));
        is_tagged && frame.len() < 20
    }
}

impl Backend for VethXdp {
    const NAME: &str = "veth by AF_XDP";
    const MAX_BURST: usize = 97;

    fn open(switch: &mut TestSwitch) -> (Self, Box<dyn Port>) {
        let index = create_veth();
        let ledger = Arc::new(Ledger::new(Arc::clone(switch.arena())));
        let umem = Umem::register(ledger).unwrap();
        let pin_directory =
            std::env::temp_dir().join(format!("heddle-hostile-{}", std::process::id()));
        let mut program =
            Program::load(&Pins::open(&pin_directory, "hostile").unwrap(), index).unwrap();
        program.attach(None).unwrap();
        let queue = Queue { device: index, number: 0 };
        let settings = Settings { port: PORT, queue, frames: 64, peer: Peer::Veth };
        let port = AfXdp::open(&umem, settings).unwrap();
        program.insert_socket(0, port.socket()).unwrap();
        let xsk_counters = Arc::clone(port.meter());
        (Self { xsk_counters, _program: program, _umem: umem, pin_directory }, Box::new(port))
    }

    fn dropped_after_queue(&self) -> u64 {
        self.xsk_counters.read().lost()
    }
}

impl Drop for VethXdp {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.pin_directory, rustix::mount::UnmountFlags::DETACH);
        let _ = fs::remove_dir(&self.pin_directory);
    }
}

/// Creates a veth that is up, with jumbo frames and without IPv6, so the kernel sends nothing on
/// it. Returns the index of heddle's end.
fn create_veth() -> u32 {
    Netlink::open().unwrap().add_veth(SWITCH_DEVICE, KERNEL_DEVICE, 1, None).unwrap();
    [SWITCH_DEVICE, KERNEL_DEVICE].map(|name| bring_up(name, 9000))[0]
}

fn bring_up(name: &str, mtu: u32) -> u32 {
    fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1").unwrap();
    let mut netlink = Netlink::open().unwrap();
    let index = netlink.link(name).unwrap().expect("the device was made").index;
    netlink.set_mtu(index, mtu).unwrap();
    netlink.set_up(index).unwrap();
    index
}

fn device_counters(device: &str) -> DeviceCounters {
    DeviceCounters::of(&Netns::current().unwrap(), device)
}
