//! Fixtures that the tests of several modules share.

use std::net::IpAddr;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use config::Config;
use model::{Desired, Inventory, Model};
use netdev::netns::Netns;

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn model_of(text: &str) -> Model {
    let config = Config::parse(text, "test").unwrap_or_else(|report| panic!("{report}"));
    let (desired, skipped) = Desired::new(&config, &[]);
    assert_eq!(skipped, []);
    Inventory::default().plan(&desired, Duration::ZERO).unwrap().next.model().clone()
}

/// A network namespace that is removed on drop. Needs root.
pub(crate) struct Namespace {
    pub(crate) name: String,
    netns: Netns,
}

impl Namespace {
    pub(crate) fn new() -> Self {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        let name =
            format!("hdlproto-{}-{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        Self { netns: Netns::create(&name).unwrap(), name }
    }

    /// Runs semicolon-separated `ip` commands in the namespace, and returns the output of the last one.
    pub(crate) fn ip(&self, commands: &str) -> String {
        commands.split(';').fold(String::new(), |_, args| {
            let output = Command::new("ip")
                .args(["-n", &self.name])
                .args(args.split_whitespace())
                .output()
                .unwrap();
            assert!(output.status.success(), "ip {args}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        })
    }

    /// Writes a file below `/proc/sys/net`.
    pub(crate) fn sysctl(&self, file: &str, value: &str) {
        self.run(|| std::fs::write(format!("/proc/sys/net/{file}"), value).unwrap());
    }

    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.netns.run(work).unwrap()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = Netns::remove(self.netns.path());
    }
}
