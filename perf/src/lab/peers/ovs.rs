//! Baseline: Open vSwitch with its userspace datapath.

use std::path::Path;

use super::{Connection, MTU, NETWORK, Subject, Testbed, Worker, set_paused};
use crate::lab::Error;
use crate::lab::bridge::{self, Member};
use crate::lab::network::DEVICE;
use crate::lab::ovs::{Ovs, SCHEMA};

/// What its ports are driven by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Interface {
    /// Packet sockets, by its main thread.
    System,
    /// AF_XDP, by a polling thread.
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
        let there = Path::new(SCHEMA).exists();
        (!there).then(|| "the Debian package openvswitch-switch is not installed".to_owned())
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let host = site.host()?;
        let cores = format!("other_config:pmd-cpu-mask={:#x}", 1_u64 << site.core);
        let ovs = Ovs::start(site.lab, &host, &[&cores])?;
        for (member, container) in (0..).zip(&site.containers) {
            let port = format!("port{member}");
            let columns: &[&str] = match self.0 {
                Interface::System => &[],
                Interface::AfXdp => &["--", "set", "interface", &port, "type=afxdp"],
            };
            ovs.connect(&host, container, &port, columns)?;
            let addresses = NETWORK.addresses(member);
            let member = Member { container, device: DEVICE, addresses: &addresses };
            container.netlink(|netlink| bridge::address(netlink, &member, MTU))?;
        }
        site.wait()?;
        Ok(Box::new(Running { ovs, interface: self.0 }))
    }
}

struct Running {
    ovs: Ovs,
    interface: Interface,
}

impl Connection for Running {
    fn worker(&self) -> Option<Worker> {
        let thread = match self.interface {
            Interface::System => "ovs-vswitchd",
            Interface::AfXdp => "pmd-c",
        };
        Some(Worker { pid: self.ovs.pid(), thread })
    }

    fn rest(&mut self, rests: bool) -> Result<(), Error> {
        set_paused(self.ovs.pid(), rests);
        Ok(())
    }
}
