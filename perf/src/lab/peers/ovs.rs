//! Baseline: Open vSwitch with its userspace datapath.

use std::path::Path;

use super::{Connection, Subject, Testbed, Worker};
use crate::lab::Result;
use crate::lab::host::Container;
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
        let ovs = start_pinned(testbed, &host, self.0)?;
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
        Ok(connection(ovs, self.0))
    }
}

/// Starts Open vSwitch with its polling thread on the testbed's core.
pub(crate) fn start_pinned(
    testbed: &Testbed<'_>,
    host: &Container,
    interface: Interface,
) -> Result<Ovs> {
    let pmd_mask = format!("other_config:pmd-cpu-mask={:#x}", 1_u64 << testbed.core);
    // AF_XDP has no TSO.
    let tso = format!("other_config:userspace-tso-enable={}", interface == Interface::System);
    Ovs::start(testbed.lab, host, &[&pmd_mask, &tso])
}

pub(crate) fn connection(ovs: Ovs, interface: Interface) -> Box<dyn Connection> {
    let thread_name = if interface == Interface::AfXdp { "pmd-c" } else { "ovs-vswitchd" };
    Box::new(OvsConnection { ovs, thread_name })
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
