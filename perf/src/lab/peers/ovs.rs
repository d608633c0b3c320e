//! Baseline: Open vSwitch with its userspace datapath.

use std::path::Path;

use super::{Connection, Subject, Testbed, Worker};
use crate::lab::Result;
use crate::lab::ovs::{Ovs, SCHEMA};
use crate::lab::process::set_paused;

/// The Open vSwitch interface type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Interface {
    /// Packet sockets, served by the main thread.
    System,
    /// AF_XDP, served by a polling thread.
    AfXdp,
}

/// Open vSwitch between the ends of two veths.
#[derive(Clone, Copy, Debug)]
pub struct OpenVSwitch(pub Interface);

impl Subject for OpenVSwitch {
    fn name(&self) -> &'static str {
        match self.0 {
            Interface::System => "Open vSwitch, system",
            Interface::AfXdp => "Open vSwitch, afxdp",
        }
    }

    fn lacks(&self) -> Option<String> {
        let is_installed = Path::new(SCHEMA).exists();
        (!is_installed).then(|| "the Debian package openvswitch-switch is not installed".to_owned())
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>> {
        let host = testbed.create_host()?;
        let pmd_mask = format!("other_config:pmd-cpu-mask={:#x}", 1_u64 << testbed.core);
        let ovs = Ovs::start(testbed.lab, &host, &[&pmd_mask])?;
        for (member, container) in (0..).zip(&testbed.containers) {
            let port = format!("port{member}");
            let type_args: &[&str] = match self.0 {
                Interface::System => &[],
                Interface::AfXdp => &["--", "set", "interface", &port, "type=afxdp"],
            };
            ovs.connect(&host, container, &port, type_args)?;
            testbed.configure_device(member)?;
        }
        testbed.wait()?;
        let thread_name = if self.0 == Interface::AfXdp { "pmd-c" } else { "ovs-vswitchd" };
        Ok(Box::new(OvsConnection { ovs, thread_name }))
    }
}

struct OvsConnection {
    ovs: Ovs,
    thread_name: &'static str,
}

impl Connection for OvsConnection {
    fn worker(&self) -> Option<Worker> {
        Some(Worker { pid: self.ovs.pid(), thread: self.thread_name })
    }

    fn rest(&mut self, is_paused: bool) -> Result<()> {
        set_paused(self.ovs.pid(), is_paused);
        Ok(())
    }
}
