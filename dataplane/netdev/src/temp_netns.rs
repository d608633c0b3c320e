//! A temporary network namespace, for the tests of this and other crates. It needs root.

use std::process::{self, Command};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::netlink::Netlink;
use crate::netns::Netns;

/// A named network namespace that is removed on drop.
#[derive(Debug)]
pub struct TempNetns {
    pub(crate) netns: Netns,
    /// Its name for `ip netns`.
    pub name: String,
}

impl TempNetns {
    /// Creates a namespace with a unique name.
    pub fn create() -> Self {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let name = format!("hdltest-{}-{}", process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        Self { netns: Netns::create(&name).unwrap(), name }
    }

    /// Runs `work` on a thread in the namespace.
    pub fn run<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.netns.run(work).unwrap()
    }

    /// Like [`TempNetns::run`], with a netlink socket.
    pub fn with_netlink<R: Send>(&self, work: impl FnOnce(&mut Netlink) -> R + Send) -> R {
        self.run(|| work(&mut Netlink::open().unwrap()))
    }

    /// Runs semicolon-separated `ip` commands in the namespace, and returns the output of the last one.
    pub fn ip(&self, commands: &str) -> String {
        commands.split(';').fold(String::new(), |_, args| {
            let mut ip = Command::new("ip");
            let output =
                ip.args(["-n", &self.name]).args(args.split_whitespace()).output().unwrap();
            assert!(output.status.success(), "ip {args}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        })
    }

    /// Writes a file below `/proc/sys/net`.
    pub fn sysctl(&self, file: &str, value: &str) {
        self.run(|| std::fs::write(format!("/proc/sys/net/{file}"), value).unwrap());
    }
}

impl Drop for TempNetns {
    fn drop(&mut self) {
        let _ = Netns::remove(&self.name);
    }
}
