//! Generates the heddle configuration file for each host of a topology.

use dataplane::ids::Vni;

use super::{CLEARTEXT_NET, CLEARTEXT_VNI, Plan, Topology, VNI, WEB, member_number};
use crate::lab::host::Container;
use crate::lab::network::{self, Network};
use crate::lab::underlay;

impl Topology {
    /// Generates a host's configuration file.
    pub fn configuration(&self, host: usize) -> String {
        let Plan { port, settings, .. } = &self.plan;
        let mut toml = format!("{}{}", self.nodes[host].host_toml, settings.host);
        toml += &format!("\n[underlay]\ndevice = \"{}\"\n", underlay::DEVICE);
        if !settings.finds_address {
            toml += &format!("address = \"{}\"\n", self.plan.host_address(host));
        }
        toml += &format!("vxlan_port = {port}\n{}", settings.underlay);
        toml.push_str(&overlay_toml(&WEB, VNI));
        toml.push_str(&settings.network);
        if self.static_keys.is_some() || !self.fingerprints.is_empty() {
            toml.push_str("encrypted = true\n");
        }
        if self.plan.has_open {
            toml.push_str(&overlay_toml(&CLEARTEXT_NET, CLEARTEXT_VNI));
        }
        for (network, containers) in self.networks() {
            for member in self.plan.members_of(host) {
                let (number, container) = (member_number(member), &containers[member]);
                toml.push_str(&network::port(network, self.plan.kind, number, container));
            }
        }
        self.plan.peers_of(host).for_each(|peer| self.write_peer(&mut toml, host, peer));
        toml.push_str(&settings.more);
        toml
    }

    fn write_peer(&self, text: &mut String, host: usize, peer: usize) {
        let (name, address) = (self.plan.host_name(peer), self.plan.host_address(peer));
        *text += &format!("\n[[peer]]\nname = \"{name}\"\naddress = \"{address}\"\n");
        if let Some(fingerprint) = self.fingerprints.get(peer) {
            *text += &format!("fingerprint = \"{fingerprint}\"\n");
        }
        if let Some(keys) = &self.static_keys {
            text.push_str(&keys.sa_toml([host, peer], &name));
        }
        for (network, _) in self.networks() {
            for member in self.plan.members_of(peer) {
                let [ipv4, ipv6] = network.addresses(member_number(member));
                *text += &format!(
                    "\n[[remote]]\nnetwork = \"{}\"\npeer = \"{name}\"\naddress = [\"{ipv4}\", \"{ipv6}\"]\n",
                    network.name
                );
            }
        }
    }

    fn networks(&self) -> impl Iterator<Item = (&'static Network, &[Container])> {
        let cleartext = self.plan.has_open.then_some((&CLEARTEXT_NET, &*self.cleartext));
        [(&WEB, &*self.containers)].into_iter().chain(cleartext)
    }
}

fn overlay_toml(network: &Network, vni: Vni) -> String {
    network::network_toml(network.name, "overlay", &network.subnets_toml())
        + &format!("vni = {vni}\n")
}
