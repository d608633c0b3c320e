//! The fixture: a veth in a temporary namespace, and a private BPF file system.

mod attachment;
mod frames;
mod oracle;
mod verdicts;

use std::fs;
use std::path::PathBuf;

use super::{OURS, Pins};
use crate::netlink::Netlink;
use crate::netlink::xdp::AttachedProgram;
use crate::testing::{Bpffs, TempNetns};

/// A veth `a0` with its peer `b0` in a namespace, both up, and a BPF file system.
struct Fixture {
    netns: TempNetns,
    bpffs: Bpffs,
    ifindex: u32,
}

impl Fixture {
    fn new() -> Self {
        let netns = TempNetns::create();
        let ifindex = netns.with_netlink(Netlink::add_running_pair);
        Self { netns, bpffs: Bpffs::mount(), ifindex }
    }

    fn pins(&self) -> Pins {
        Pins::open(&self.bpffs.mount_point, "67").unwrap()
    }

    fn pin_names(&self) -> Vec<String> {
        let list_dir = |path: PathBuf| fs::read_dir(path).unwrap().map(Result::unwrap);
        let device_dirs = list_dir(self.bpffs.mount_point.path().join(OURS).join("67"));
        let pins = device_dirs.flat_map(|device| list_dir(device.path()));
        let mut names: Vec<_> = pins.map(|pin| pin.file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn run<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.netns.run(work)
    }

    fn attached_program(&self) -> Option<AttachedProgram> {
        self.netns.with_netlink(|netlink| netlink.xdp(self.ifindex).unwrap())
    }
}
