//! A heddle cluster in the lab. Each daemon starts with only an underlay configured, and is then
//! set up by CLI commands.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::host::{Container, Lab};
use super::switch::Switch;
use super::{Error, Result, network, query};
use crate::threads::parallel_map;

pub(crate) struct Cluster<'a> {
    lab: &'a Lab,
    binary: &'a Path,
    device: &'static str,
    pub(crate) hosts: Vec<Container>,
    /// The heddle process of each host; `None` while it is down.
    pub(crate) switches: Vec<Option<Switch>>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn start(
        lab: &'a Lab,
        binary: &'a Path,
        hosts: Vec<Container>,
        device: &'static str,
    ) -> Result<Self> {
        let switches = hosts.iter().map(|_| None).collect();
        let mut cluster = Self { lab, binary, device, hosts, switches };
        (0..cluster.hosts.len()).try_for_each(|host| cluster.start_heddle(host))?;
        Ok(cluster)
    }

    pub(crate) fn start_heddle(&mut self, host: usize) -> Result<()> {
        let host_toml = network::host_toml(self.lab, &self.hosts[host], &[]);
        let toml = format!("{host_toml}\n[underlay]\ndevice = \"{}\"\n", self.device);
        self.switches[host] = Some(Switch::start(self.lab, &self.hosts[host], self.binary, &toml)?);
        Ok(())
    }

    /// Initialises the cluster on host 0, which has `address`. The others join `batch` at a time;
    /// the first `managers` hosts are managers.
    pub(crate) fn form(&self, address: IpAddr, managers: usize, batch: usize) -> Result<()> {
        self.run(0, "cluster init")?;
        let hosts = Vec::from_iter(0..self.hosts.len());
        for (role, hosts) in [("manager", &hosts[1..managers]), ("worker", &hosts[managers..])] {
            let token = self.run(0, &format!("cluster token {role}"))?;
            let join_command = format!("cluster join {token} {address}");
            for hosts in hosts.chunks(batch) {
                parallel_map(hosts, |&host| self.run(host, &join_command))?;
            }
        }
        Ok(())
    }

    pub(crate) fn api_socket(&self, host: usize) -> PathBuf {
        network::api(self.lab, &self.hosts[host])
    }

    pub(crate) fn run(&self, host: usize, arguments: &str) -> Result<String> {
        query::run(self.binary, &self.api_socket(host), arguments)
    }

    pub(crate) fn show(&self, host: usize, topic: &str) -> Result<Value> {
        query::show_json(self.binary, &self.api_socket(host), topic)
    }

    /// How many items of a list in `heddle show TOPIC` satisfy `is_match`.
    pub(crate) fn count_matching(
        &self,
        host: usize,
        [topic, list]: [&str; 2],
        is_match: impl Fn(&Value) -> bool,
    ) -> Result<usize> {
        let report = self.show(host, topic)?;
        Ok(report[list].as_array().into_iter().flatten().filter(|item| is_match(item)).count())
    }

    /// Runs a heddle command that prints a JSON object, and returns the first IP address in its
    /// field `key`.
    pub(crate) fn query_address(&self, host: usize, arguments: &str, key: &str) -> Result<IpAddr> {
        let text = self.run(host, arguments)?;
        let object: Value = serde_json::from_str(&text).unwrap_or_default();
        let address = object[key][0].as_str().and_then(|net| net.split('/').next()?.parse().ok());
        address.ok_or(Error::Shown(text))
    }

    /// Gives a container an endpoint on a host, and returns its address.
    pub(crate) fn attach(
        &self,
        host: usize,
        container: &Container,
        network: &str,
    ) -> Result<IpAddr> {
        let (name, netns) = (container.name(), container.netns_name());
        let create_command = format!("endpoint create {name} --network {network} --netns {netns}");
        self.query_address(host, &create_command, "address")
    }
}
