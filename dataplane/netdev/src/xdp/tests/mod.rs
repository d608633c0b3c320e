//! The fixture: a veth in a temporary namespace, and a private BPF file system.

mod attachment;
mod frames;
mod oracle;
mod verdicts;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{env, fs, process};

use rustix::mount::{UnmountFlags, unmount};

use super::{OURS, Pins};
use crate::netlink::Netlink;
use crate::netlink::xdp::AttachedProgram;
use crate::netns::tests::Guard;

/// A veth `a0` with its peer `b0` in a namespace, both up, and a BPF file system.
struct Fixture {
    netns: Guard,
    bpffs: PathBuf,
    index: u32,
}

impl Fixture {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let bpffs = env::temp_dir().join(format!("hdltest-bpf-{}-{number}", process::id()));
        let netns = Guard::new();
        let index = netns.netns.run(add_veth).unwrap();
        Self { netns, bpffs, index }
    }

    fn pins(&self) -> Pins {
        Pins::open(&self.bpffs, "67").unwrap()
    }

    fn pinned(&self) -> Vec<String> {
        let names = |path: PathBuf| -> Vec<PathBuf> {
            fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()).collect()
        };
        let files = names(self.bpffs.join(OURS).join("67")).into_iter().flat_map(names);
        let mut files: Vec<_> =
            files.map(|file| file.file_name().unwrap().to_str().unwrap().to_owned()).collect();
        files.sort();
        files
    }

    fn run<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.netns.netns.run(work).unwrap()
    }

    fn attached_program(&self) -> Option<AttachedProgram> {
        self.run(|| Netlink::open().unwrap().xdp(self.index).unwrap())
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = unmount(&self.bpffs, UnmountFlags::DETACH);
        let _ = fs::remove_dir(&self.bpffs);
    }
}

fn add_veth() -> u32 {
    let mut netlink = Netlink::open().unwrap();
    netlink.add_veth("a0", "b0", 1, None).unwrap();
    let [near, far] = ["a0", "b0"].map(|name| netlink.link(name).unwrap().unwrap().index);
    netlink.set_up(near).unwrap();
    netlink.set_up(far).unwrap();
    near
}
