//! Generates a Compose project, and what its containers and clients try to do.

use hickory_proto::rr::RecordType;
use tests::prelude::*;

use super::probe::Probe;
use crate::access::internet::{CLIENT_SITE, LARGE_SITE, SRV_NAME};

pub(super) const RESOLVER: &str = "resolver";
const NAMES: [&str; 3] = ["api", "db", "jobs"];
const FIRST_PUBLISHED: u16 = 8080;

#[derive(Debug)]
pub(super) struct Project {
    pub(super) name: String,
    number: u64,
    has_ipv6: bool,
    pub(super) services: Vec<Service>,
}

#[derive(Debug)]
pub(super) struct Service {
    pub(super) name: &'static str,
    /// The last byte of its addresses.
    host: u16,
    name_server: NameServer,
    /// Its network beside `front`.
    second_network: Option<SecondNetwork>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum NameServer {
    OfHost,
    InLan,
    OfProject,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum SecondNetwork {
    Heddle,
    Bridge,
}

/// A change of the file after its rules are in force.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Edit {
    Mtu,
    Command,
    Driver,
}

impl Project {
    pub(super) fn generate(number: u64, random: &mut Random) -> Self {
        let kind =
            random.choose(&[SecondNetwork::Heddle, SecondNetwork::Heddle, SecondNetwork::Bridge]);
        let mut name_servers = [NameServer::OfHost, NameServer::InLan, NameServer::OfProject];
        name_servers.rotate_left(random.below(NAMES.len()));
        let mut services = Vec::new();
        for ((name, name_server), host) in NAMES.into_iter().zip(name_servers).zip(10..) {
            let second_network = random.choose(&[None, Some(kind)]);
            services.push(Service { name, host, name_server, second_network });
        }
        services.push(Service {
            name: RESOLVER,
            host: 53,
            name_server: NameServer::OfHost,
            second_network: None,
        });
        Self { name: format!("p{number}"), number, has_ipv6: random.below(2) == 0, services }
    }

    pub(super) fn resolver_address(&self) -> IpAddr {
        ip(&format!("10.64.{}.53", self.number))
    }

    pub(super) fn container(&self, service: &str) -> String {
        format!("{}-{service}-1", self.name)
    }

    /// Whether a service is in a network of Docker's own driver.
    pub(super) fn is_unconfined(&self, name: &str) -> bool {
        let mut services = self.services.iter();
        services.any(|service| {
            service.name == name && service.second_network == Some(SecondNetwork::Bridge)
        })
    }

    /// All that could be tried. No rule for one of them allows another connection.
    pub(super) fn probes(&self) -> Vec<Probe> {
        let mut probes = Vec::new();
        for Service { name: client, host, .. } in &self.services[..NAMES.len()] {
            for server in NAMES.into_iter().filter(|name| name != client) {
                probes.extend([80, 81].map(|port| Probe::Connect { client, server, port }));
            }
            for server in ["example.org", "www.example.org", "example.net", "lan.example.org"] {
                probes.push(Probe::Connect { client, server, port: 80 });
            }
            let lookups = [
                (CLIENT_SITE, RecordType::A),
                (LARGE_SITE, RecordType::A),
                (SRV_NAME, RecordType::SRV),
                ("badexample.org", RecordType::MX),
            ];
            probes.extend(lookups.map(|(name, kind)| Probe::Lookup { client, name, kind }));
            probes.push(Probe::Published { server: client, port: FIRST_PUBLISHED + host });
        }
        probes
    }

    /// `acl` is for every service in each of heddle's networks.
    pub(super) fn to_yaml(&self, acl: Option<&str>, edit: Option<Edit>) -> String {
        let mut lines = vec![format!("name: {}", self.name), "services:".to_owned()];
        for service in &self.services {
            lines.extend(self.service_lines(service, acl, edit));
        }
        let number = self.number;
        let mtu = if edit == Some(Edit::Mtu) { 1400 } else { 1500 };
        let ipv6_subnet = if self.has_ipv6 {
            format!(", {{ subnet: 'fd00:64:{number}::/64' }}")
        } else {
            String::new()
        };
        lines.extend([
            "networks:".to_owned(),
            "  front:".to_owned(),
            format!("    name: {}-named", self.name),
            "    driver: heddle".to_owned(),
            format!("    driver_opts: {{ mtu: {mtu} }}"),
            format!("    enable_ipv6: {}", self.has_ipv6),
            format!("    ipam: {{ config: [{{ subnet: 10.64.{number}.0/24 }}{ipv6_subnet}] }}"),
        ]);
        if let Some(kind) = self.services.iter().find_map(|service| service.second_network) {
            let driver = if kind == SecondNetwork::Heddle { "heddle" } else { "bridge" };
            lines.push(format!("  second: {{ driver: {driver}, ipam: {{ config: [{{ subnet: 10.65.{number}.0/24 }}] }} }}"));
        }
        lines.join("\n") + "\n"
    }

    fn service_lines(
        &self,
        service: &Service,
        acl: Option<&str>,
        edit: Option<Edit>,
    ) -> Vec<String> {
        let Service { name, host, name_server, second_network } = service;
        let mut lines = vec![
            format!("  {name}:"),
            "    image: web".to_owned(),
            "    stop_signal: KILL".to_owned(),
            format!("    hostname: {name}"),
            format!("    ports: ['{}:80']", FIRST_PUBLISHED + host),
        ];
        match name_server {
            NameServer::OfHost => {}
            NameServer::InLan => lines.push("    dns: 192.0.2.1".to_owned()),
            NameServer::OfProject => lines.push(format!("    dns: {}", self.resolver_address())),
        }
        if edit == Some(Edit::Command) && *name != RESOLVER {
            lines.push("    command: [sh, /serve]".to_owned());
        }
        let attachment = |key, prefix, acl: Option<&str>| {
            let options =
                acl.map(|acl| format!(", driver_opts: {{ acl: '{acl}' }}")).unwrap_or_default();
            format!("      {key}: {{ ipv4_address: 10.{prefix}.{}.{host}{options} }}", self.number)
        };
        lines.extend(["    networks:".to_owned(), attachment("front", 64, acl)]);
        if let Some(kind) = second_network {
            lines.push(attachment("second", 65, acl.filter(|_| *kind == SecondNetwork::Heddle)));
        }
        lines
    }
}
