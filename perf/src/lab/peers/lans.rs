//! Connects two machines that are no containers of the switch: behind two LAN ports, behind the LAN
//! ports of an overlay's two hosts, or as a guest on a trunk and a machine in one of its VLANs.

use super::heddle::{Instance, Variant};
use super::{ConnectResult, Connection, MTU, Subject, Testbed};
use crate::document::HEDDLE;
use crate::lab::Result;
use crate::lab::bridge::{self, BRIDGE};
use crate::lab::guests::{Hypervisor, Tap};
use crate::lab::host::Container;
use crate::lab::network::DEVICE;

const CARDS: [&str; 2] = ["lan0", "lan1"];
const GUEST_TAP: &str = "firewall";
const VLAN: u16 = 20;
const VNI: u32 = 5000;
const OVERLAY_MTU: u32 = MTU - 50;

/// How the two machines are attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Layout {
    LanPorts,
    Trunk,
    Overlay,
}

/// A layout on heddle, or without a variant on the kernel's devices.
pub(crate) struct Machines(pub(crate) Layout, pub(crate) Option<Variant>);

/// The processes and threads of a layout.
#[derive(Default)]
struct Running {
    hypervisors: Vec<Hypervisor>,
    daemons: Vec<Instance>,
}

impl Connection for Running {}

impl Subject for Machines {
    fn name(&self) -> &'static str {
        match *self {
            Self(_, Some(Variant::Default)) => HEDDLE,
            Self(_, Some(variant)) => variant.name(),
            Self(Layout::Overlay, None) => "kernel VXLAN",
            Self(_, None) => "Linux bridge",
        }
    }

    fn connect(&self, testbed: &Testbed<'_>) -> ConnectResult {
        let mut running = Running::default();
        match self.0 {
            Layout::LanPorts => self.connect_lan_ports(testbed, &mut running)?,
            Layout::Trunk => self.connect_trunk(testbed, &mut running)?,
            Layout::Overlay => self.connect_overlay(testbed, &mut running)?,
        }
        for (member, machine) in (0..).zip(&testbed.containers) {
            testbed.configure_device(member)?;
            if self.0 == Layout::Overlay {
                machine.run("ip", &format!("link set {DEVICE} mtu {OVERLAY_MTU}"))?;
            }
        }
        testbed.wait()?;
        Ok(Box::new(running))
    }
}

impl Machines {
    fn connect_lan_ports(&self, testbed: &Testbed<'_>, running: &mut Running) -> Result<()> {
        let host = self.create_host(testbed, &testbed.name)?;
        for (card, machine) in CARDS.iter().zip(&testbed.containers) {
            host.add_veth(card, machine)?;
        }
        let toml = network("bridge", "") + &CARDS.map(lan_port).concat();
        self.switch(testbed, host, &toml, &CARDS, running)
    }

    /// Threads add and remove the tags at both machines, since the kernel may lack 802.1Q.
    fn connect_trunk(&self, testbed: &Testbed<'_>, running: &mut Running) -> Result<()> {
        let host = self.create_host(testbed, &testbed.name)?;
        let [guest, machine] = &testbed.containers;
        let plug = |machine, host: &Container, tap| {
            let ends = [Tap::with_offloads(machine, DEVICE, 1)?, Tap::with_offloads(host, tap, 1)?];
            host.run("ip", &format!("link set {tap} up"))?;
            Hypervisor::start(ends, Some(VLAN))
        };
        running.hypervisors.push(plug(machine, &host, CARDS[0])?);
        // heddle creates the guest's TAP, and a bridge needs it beforehand.
        if self.1.is_none() {
            running.hypervisors.push(plug(guest, &host, GUEST_TAP)?);
        }
        let toml = network("vlan", &format!("parent = \"{}\"\ntrunk = [{VLAN}]\n", CARDS[0]))
            + &port(GUEST_TAP, "guest", "mac = \"52:54:00:00:00:67\"\n");
        self.switch(testbed, host, &toml, &[CARDS[0], GUEST_TAP], running)?;
        if let [daemon] = &running.daemons[..] {
            running.hypervisors.push(plug(guest, &daemon.host, GUEST_TAP)?);
        }
        Ok(())
    }

    fn connect_overlay(&self, testbed: &Testbed<'_>, running: &mut Running) -> Result<()> {
        let [first, second] =
            [1, 2].map(|it| self.create_host(testbed, &format!("{}-host{it}", testbed.name)));
        let hosts = [first?, second?];
        hosts[0].add_veth(DEVICE, &hosts[1])?;
        let numbers = [(1, 2), (2, 1)];
        for ((host, machine), (own, other)) in
            hosts.into_iter().zip(&testbed.containers).zip(numbers)
        {
            host.add_veth(CARDS[0], machine)?;
            host.run(
                "ip",
                &format!("address add 203.0.113.{own}/24 dev {DEVICE}; link set {DEVICE} up"),
            )?;
            if self.1.is_none() {
                let tunnel = format!("id {VNI} remote 203.0.113.{other} dstport 4789");
                host.run("ip", &format!("link add vxlan mtu {OVERLAY_MTU} type vxlan {tunnel}"))?;
            }
            let toml = format!(
                "[underlay]\ndevice = \"{DEVICE}\"\n[[peer]]\nname = \"other\"\naddress = \"203.0.113.{other}\"\n{}{}",
                network("overlay", &format!("vni = {VNI}\npeers = [\"other\"]\n")),
                lan_port(CARDS[0]),
            );
            self.switch(testbed, host, &toml, &[CARDS[0], "vxlan"], running)?;
        }
        Ok(())
    }

    fn create_host(&self, testbed: &Testbed<'_>, name: &str) -> Result<Container> {
        match self.1 {
            Some(_) => testbed.lab.container(name),
            None => bridge::connect(testbed.lab, name, MTU, &[]),
        }
    }

    /// Starts heddle with these tables, or adds these members to the host's bridge.
    fn switch(
        &self,
        testbed: &Testbed<'_>,
        host: Container,
        toml: &str,
        members: &[&str],
        running: &mut Running,
    ) -> Result<()> {
        let Some(variant) = self.1 else {
            let add = |member| host.run("ip", &format!("link set {member} up master {BRIDGE}"));
            return members.iter().try_for_each(add);
        };
        let toml = variant.host_setting().to_owned() + toml;
        running.daemons.push(Instance::spawn(testbed, host, &[], &toml)?);
        Ok(())
    }
}

fn network(driver: &str, keys: &str) -> String {
    format!("[[network]]\nname = \"lan\"\ndriver = \"{driver}\"\n{keys}")
}

fn lan_port(card: &str) -> String {
    port(card, "device", "lan = true\n")
}

fn port(device: &str, kind: &str, keys: &str) -> String {
    format!(
        "[[port]]\nnetwork = \"lan\"\nname = \"{device}\"\nkind = \"{kind}\"\ndevice = \"{device}\"\n{keys}"
    )
}
