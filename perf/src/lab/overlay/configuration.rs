//! Generates the heddle configuration file for each host of a topology.

use std::fmt::Write;

use dataplane::ids::Vni;

use super::{OPEN, OPEN_VNI, Plan, Topology, VNI, WEB, number};
use crate::lab::host::Container;
use crate::lab::network::{self, Network};
use crate::lab::underlay;

impl Topology {
    /// What a user would write for a host.
    pub fn configuration(&self, host: usize) -> String {
        let Plan { port, settings, .. } = &self.plan;
        let mut text = format!("{}{}", self.sites[host].heading, settings.host);
        // Writing to a string can't fail.
        let _ = writeln!(text, "\n[underlay]\ndevice = \"{}\"", underlay::DEVICE);
        if !settings.finds_address {
            let _ = writeln!(text, "address = \"{}\"", self.plan.host_address(host));
        }
        let _ = write!(text, "vxlan_port = {port}\n{}", settings.underlay);
        text.push_str(&overlay(&WEB, VNI));
        text.push_str(&settings.network);
        if self.keys.is_some() || !self.fingerprints.is_empty() {
            text.push_str("encrypted = true\n");
        }
        if self.plan.has_open {
            text.push_str(&overlay(&OPEN, OPEN_VNI));
        }
        for (network, containers) in self.networks() {
            for member in self.plan.members_of(host) {
                let container = &containers[member];
                text.push_str(&network::port(network, self.plan.kind, number(member), container));
            }
        }
        self.plan.others(host).for_each(|peer| self.write_peer(&mut text, host, peer));
        text.push_str(&settings.more);
        text
    }

    fn write_peer(&self, text: &mut String, host: usize, peer: usize) {
        let (name, address) = (self.plan.host_name(peer), self.plan.host_address(peer));
        // Writing to a string can't fail.
        let _ = write!(text, "\n[[peer]]\nname = \"{name}\"\naddress = \"{address}\"\n");
        if let Some(fingerprint) = self.fingerprints.get(peer) {
            let _ = writeln!(text, "fingerprint = \"{fingerprint}\"");
        }
        if let Some(keys) = &self.keys {
            text.push_str(&keys.tables([host, peer], &name));
        }
        for (network, _) in self.networks() {
            for member in self.plan.members_of(peer) {
                let [four, six] = network.addresses(number(member));
                let _ = write!(
                    text,
                    "\n[[remote]]\nnetwork = \"{}\"\npeer = \"{name}\"\naddress = [\"{four}\", \"{six}\"]\n",
                    network.name
                );
            }
        }
    }

    /// The networks that there are, with their containers.
    fn networks(&self) -> impl Iterator<Item = (&'static Network, &[Container])> {
        let open = self.plan.has_open.then_some((&OPEN, &*self.open));
        [(&WEB, &*self.containers)].into_iter().chain(open)
    }
}

/// The table of a network.
fn overlay(network: &Network, vni: Vni) -> String {
    let (name, subnets) = (network.name, network.subnets());
    format!(
        "\n[[network]]\nname = \"{name}\"\ndriver = \"overlay\"\nvni = {vni}\nsubnets = {subnets}\n"
    )
}
