//! Hosts on one LAN that share the network `vms`.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use ipnet::IpNet;

use crate::lab::bridge::{self, Member};
use crate::lab::host::{Container, Lab};
use crate::lab::switch::Switch;
use crate::lab::{Error, Result, network, query};

/// What carries a network between hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Fabric {
    /// The LAN itself, with the hosts' cards as parents.
    #[display("LAN")]
    Lan,
    /// VXLAN between the peers of the configuration files.
    #[display("static overlay")]
    StaticOverlay,
    /// VXLAN between the members of a cluster.
    #[display("cluster")]
    Cluster,
}

impl Fabric {
    /// Every kind.
    pub const ALL: &[Self] = &[Self::Lan, Self::StaticOverlay, Self::Cluster];
}

/// The hosts `host-1`, `host-2` and so on, each with heddle and with the card `eth0`.
#[derive(Debug)]
pub struct Site<'a> {
    lab: &'a Lab,
    binary: PathBuf,
    fabric: Fabric,
    /// The heddle process of each host; `None` while it is down.
    pub switches: Vec<Option<Switch>>,
    /// The hosts' namespaces.
    pub hosts: Vec<Container>,
    /// The namespace of the LAN's Linux bridge, `br0`.
    pub lan: Container,
}

impl<'a> Site<'a> {
    /// Starts `count` hosts that have no network yet.
    pub fn start(lab: &'a Lab, binary: &Path, fabric: Fabric, count: usize) -> Result<Self> {
        let hosts = lab.containers("host", count)?;
        let prefixes =
            Vec::from_iter((0..count).map(|host| [IpNet::new_assert(Self::address(host), 24)]));
        let lan = bridge::connect(lab, "lan", 1500, &Member::list(&hosts, "eth0", &prefixes))?;
        let switches = hosts.iter().map(|_| None).collect();
        let mut site = Self { lab, binary: binary.to_owned(), fabric, switches, hosts, lan };
        (0..count).try_for_each(|host| site.start_heddle(host))?;
        if fabric == Fabric::Cluster {
            site.run(0, "cluster init")?;
            let token = site.run(0, "cluster token")?;
            for host in 1..count {
                site.run(host, &format!("cluster join {token} {}", Self::address(0)))?;
            }
        }
        Ok(site)
    }

    /// A host's address on the LAN.
    pub fn address(host: usize) -> IpAddr {
        Ipv4Addr::new(192, 0, 2, u8::try_from(host + 11).unwrap_or(u8::MAX)).into()
    }

    /// Starts the heddle of a host.
    pub fn start_heddle(&mut self, host: usize) -> Result<()> {
        let mut toml = network::host_toml(self.lab, &self.hosts[host], &[]);
        if self.fabric != Fabric::Lan {
            toml += "[underlay]\ndevice = \"eth0\"\n";
        }
        for (peer, name) in self.static_peers(host) {
            toml +=
                &format!("[[peer]]\nname = \"{name}\"\naddress = \"{}\"\n", Self::address(peer));
        }
        self.switches[host] =
            Some(Switch::start(self.lab, &self.hosts[host], &self.binary, &toml)?);
        Ok(())
    }

    /// Creates the network `vms` on all hosts, with these flags of `heddle network create`.
    pub fn create_network(&self, flags: &str) -> Result<()> {
        for host in 0..self.hosts.len() {
            let fabric_flags = match self.fabric {
                Fabric::Lan => "--parent eth0",
                Fabric::Cluster if host > 0 => break,
                Fabric::StaticOverlay | Fabric::Cluster => "--driver overlay --vni 5000",
            };
            let peers: String =
                self.static_peers(host).flat_map(|(_, name)| [" --peer ", name]).collect();
            self.run(host, format!("network create vms {fabric_flags}{peers} {flags}").trim_end())?;
        }
        Ok(())
    }

    /// Prepares the migration of a guest from one host to another.
    pub fn prepare_move(&self, guest: &str, from: usize, to: usize) -> Result<()> {
        let definition = self.run(from, &format!("guest export {guest}"))?;
        match query::request(&self.api_socket(to), "POST", "/v1/endpoints", &definition)? {
            (200..300, _) => Ok(()),
            (_, error) => Err(Error::Shown(error)),
        }
    }

    /// The path of a host's API socket.
    pub fn api_socket(&self, host: usize) -> PathBuf {
        network::api(self.lab, &self.hosts[host])
    }

    /// Runs a heddle command, whose arguments have no spaces, and returns its output.
    pub fn run(&self, host: usize, arguments: &str) -> Result<String> {
        query::run(&self.binary, &self.api_socket(host), arguments)
    }

    fn static_peers(&self, host: usize) -> impl Iterator<Item = (usize, &str)> {
        let names = self.hosts.iter().map(Container::name).enumerate();
        names.filter(move |(peer, _)| *peer != host && self.fabric == Fabric::StaticOverlay)
    }
}
