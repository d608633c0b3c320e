//! The expected values: what Docker's overlay does with a stack. The tests with that driver hold
//! this model equal to it, except for requests that IPVS balances, which not every kernel has. For
//! those, Docker's manual says that a VIP and the routing mesh reach all running tasks of a
//! service, the mesh at every node.

use std::ops::Range;

use derive_more::Display;
use tests::prelude::*;

use super::generator::ALIASES;
use super::inventory::{Inventory, Member};
use super::layout::{SITE_ADDRESS, host_name, public_address};
use super::stack::{EndpointMode, PROTOCOLS, Port, Protocol, Stack, TARGETS, qualified};
use super::swarm::{SITE, SITE_NAME};

/// A probe and its expected result.
#[derive(Debug, Clone)]
pub(super) struct Check {
    pub(super) client: Client,
    pub(super) probe: Probe,
    /// For a request, the servers that reply, as `NAME:PORT`. For a query, the owners of the
    /// addresses.
    pub(super) expected: BTreeSet<String>,
    pub(super) needs_ipvs: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Display)]
pub(super) enum Client {
    /// A machine of the site with this address.
    #[display("the site at {_0}")]
    Site(Ipv4Addr),
    #[display("{}", host_name(*_0))]
    Host(usize),
    Member(String),
}

#[derive(Debug, Clone, Display)]
pub(super) enum Probe {
    #[display("resolves {_0}")]
    Query(String),
    #[display("to {_1}, port {_2}/{_0}")]
    Request(Protocol, Destination, u16),
}

#[derive(Debug, Clone, Display)]
pub(super) enum Destination {
    /// All addresses of a name.
    Name(String),
    /// An address of a container or a service, and its description. The site may have the same
    /// address, so its replies do not count.
    #[display("{_1} ({_0})")]
    InStack(Ipv4Addr, String),
    /// An address of a host or of the site.
    Outside(Ipv4Addr),
}

/// What a name resolves to.
#[derive(Clone, Copy)]
enum Record<'a> {
    Vip(&'a str),
    Member(&'a Member),
}

pub(super) struct Model<'a> {
    pub(super) stack: &'a Stack,
    pub(super) inventory: &'a Inventory,
    pub(super) hosts: Range<usize>,
    /// The port numbers that are closed unless the stack publishes them now.
    pub(super) published: Range<u16>,
}

/// The name of a service's VIPs in results.
pub(super) fn vip_name(service: &str) -> String {
    format!("the VIP of {service}")
}

impl<'a> Model<'a> {
    pub(super) fn checks(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for member in &self.inventory.members {
            checks.extend(self.names(member));
            checks.extend(self.addresses(member));
            checks.extend(self.egress(member));
        }
        checks.extend(self.published_ports());
        checks.extend(self.closed_ports());
        checks.extend(self.site_routes());
        checks
    }

    fn names(&self, client: &Member) -> Vec<Check> {
        let services = self.stack.services.iter().map(|service| &service.name);
        let containers = self.stack.containers.iter().map(|container| &container.name);
        let short_names =
            services.clone().chain(containers).cloned().chain(ALIASES.map(String::from));
        let mut checks = Vec::new();
        for name in short_names.chain(services.map(|service| qualified(service))) {
            checks.push(self.query(client, format!("tasks.{name}")));
            if self.stack.undefined_names.contains(&name) {
                continue;
            }
            checks.push(self.query(client, name.clone()));
            let records = self.resolve(client, &name);
            if !records.is_empty() {
                checks.extend(self.requests(
                    client,
                    &Destination::Name(name),
                    TARGETS[0],
                    &records,
                ));
            }
        }
        checks
    }

    fn query(&self, client: &Member, name: String) -> Check {
        let owners = self.resolve(client, &name).into_iter().map(Record::name);
        Check::new(client.into(), Probe::Query(name), owners)
    }

    /// A container reaches an address exactly if it is in that address's network.
    fn addresses(&self, client: &Member) -> Vec<Check> {
        let mut checks = Vec::new();
        for (network, address, record) in self.stack_addresses() {
            let destination =
                Destination::InStack(address, format!("{} in {network}", record.name()));
            let reached = Vec::from_iter(self.is_in(client, network).then_some(record));
            checks.extend(self.requests(client, &destination, TARGETS[1], &reached));
        }
        checks
    }

    /// A container with a default route reaches the site, except in the subnets of its own
    /// networks.
    fn egress(&self, client: &Member) -> Vec<Check> {
        let has_gateway = self.stack.has_gateway(&client.owner);
        let query = Probe::Query(SITE_NAME.to_owned());
        let mut checks =
            vec![Check::new(client.into(), query, has_gateway.then(|| SITE.to_owned()))];
        let mut destinations = PROTOCOLS.map(|protocol| (protocol, SITE_ADDRESS)).to_vec();
        for (network, address) in self.site_machines() {
            if !self.is_in(client, network) {
                destinations.push((Protocol::Tcp, address));
            }
        }
        for (protocol, address) in destinations {
            let probe = Probe::Request(protocol, Destination::Outside(address), TARGETS[0]);
            checks.push(Check::new(
                client.into(),
                probe,
                has_gateway.then(|| reply(SITE, TARGETS[0])),
            ));
        }
        checks
    }

    fn published_ports(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for host in self.hosts.clone() {
            for (service, ports) in &self.inventory.ingress_ports {
                let tasks: Vec<_> = self.inventory.members_of(service).collect();
                let mut paths = self.paths_to(host);
                // The mesh masquerades its clients, so a task's own subnets do not hide them.
                let site_machines = self.site_machines().map(|(_, address)| Client::Site(address));
                paths.extend(site_machines.map(|client| (client, public_address(host), true)));
                for port in ports {
                    let mesh = port_checks(&paths, port, &tasks);
                    checks.extend(mesh.map(|check| Check { needs_ipvs: true, ..check }));
                }
            }
            for member in self.inventory.members.iter().filter(|member| member.host == host) {
                for port in &member.host_ports {
                    checks.extend(port_checks(&self.paths_to(host), port, &[member]));
                }
            }
        }
        checks
    }

    /// The numbers of removed ports, of the other protocol, and of ports in host mode that a host
    /// does not publish.
    fn closed_ports(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for host in self.hosts.clone() {
            let local = self.inventory.members.iter().filter(|member| member.host == host);
            let open = local.flat_map(|member| &member.host_ports);
            let open = open.chain(self.inventory.ingress_ports.values().flatten());
            let open: BTreeSet<_> =
                open.map(|port| (port.protocol, port.published.unwrap())).collect();
            for protocol in PROTOCOLS {
                for number in
                    self.published.clone().filter(|number| !open.contains(&(protocol, *number)))
                {
                    let probe = Probe::Request(
                        protocol,
                        Destination::Outside(public_address(host)),
                        number,
                    );
                    checks.push(Check::new(Client::Site(SITE_ADDRESS), probe, None));
                }
            }
        }
        checks
    }

    /// A subnet that the swarm chose takes no route of a host, in either direction and for none of
    /// its addresses.
    fn site_routes(&self) -> Vec<Check> {
        let mut addresses = vec![SITE_ADDRESS];
        for (network, address) in self.site_machines() {
            let gateway = self.inventory.subnets[network].hosts().next().unwrap();
            let used = self.stack_addresses().filter(|(other, ..)| *other == network);
            addresses.extend(used.map(|(_, address, _)| address).chain([gateway, address]));
        }
        let check = |client, address, server: &str| {
            let probe = Probe::Request(Protocol::Tcp, Destination::Outside(address), TARGETS[0]);
            Check::new(client, probe, [reply(server, TARGETS[0])])
        };
        let mut checks = Vec::new();
        for host in self.hosts.clone() {
            for address in &addresses {
                checks.push(check(Client::Host(host), *address, SITE));
                checks.push(check(Client::Site(*address), public_address(host), &host_name(host)));
            }
        }
        checks
    }

    /// The clients of a host's published ports, each with the address that it uses and whether it
    /// has a route there.
    fn paths_to(&self, host: usize) -> Vec<(Client, Ipv4Addr, bool)> {
        let address = public_address(host);
        let mut paths = vec![
            (Client::Site(SITE_ADDRESS), address, true),
            (Client::Host(host), Ipv4Addr::LOCALHOST, true),
        ];
        paths.extend(self.hosts.clone().map(|client| (Client::Host(client), address, true)));
        for member in &self.inventory.members {
            paths.push((member.into(), address, self.stack.has_gateway(&member.owner)));
        }
        paths
    }

    /// Requests of both protocols to a destination that stands for `records`.
    fn requests(
        &self,
        client: &Member,
        destination: &Destination,
        port: u16,
        records: &[Record],
    ) -> [Check; 2] {
        let mut expected = BTreeSet::new();
        for record in records {
            match record {
                Record::Vip(service) => {
                    expected.extend(
                        self.inventory.members_of(service).map(|task| reply(&task.name, port)),
                    );
                }
                Record::Member(member) => expected.extend([reply(&member.name, port)]),
            }
        }
        PROTOCOLS.map(|protocol| Check {
            client: client.into(),
            probe: Probe::Request(protocol, destination.clone(), port),
            expected: expected.clone(),
            needs_ipvs: records.iter().any(|record| matches!(record, Record::Vip(_))),
        })
    }

    /// The records in the first of the client's networks that has the name. Internal networks come
    /// last, and otherwise the order is by name (libnetwork's `Sandbox.ResolveName` and
    /// `Endpoint.Less`).
    fn resolve(&self, client: &Member, name: &str) -> Vec<Record<'a>> {
        let mut networks: Vec<_> = self.stack.networks.iter().collect();
        networks.retain(|network| self.is_in(client, &network.name));
        networks.sort_by_key(|network| (network.is_internal, &network.name));
        let mut records = networks.iter().map(|network| self.records(&network.name, name));
        records.find(|records| !records.is_empty()).unwrap_or_default()
    }

    /// The records of a name in one network (libnetwork's `addEndpointNameResolution`). A service
    /// without tasks has none.
    fn records(&self, network: &str, name: &str) -> Vec<Record<'a>> {
        let mut records = Vec::new();
        for member in &self.inventory.members {
            let mut attachments = self.stack.attachments_of(&member.owner).iter();
            let Some(attachment) = attachments.find(|attachment| attachment.network == network)
            else {
                continue;
            };
            let is_alias = |name: &str| attachment.aliases.iter().any(|alias| alias == name);
            let Some(service) = self.stack.service(&member.owner) else {
                records.extend(
                    (name == member.name || is_alias(name)).then_some(Record::Member(member)),
                );
                continue;
            };
            let is_service = |name: &str| name == qualified(&service.name) || is_alias(name);
            if is_service(name) && service.endpoint_mode == EndpointMode::Vip {
                records.push(Record::Vip(&service.name));
            } else if is_service(name.trim_start_matches("tasks.")) {
                records.push(Record::Member(member));
            }
        }
        records
    }

    /// The addresses of all containers and VIPs, each with its network.
    fn stack_addresses(&self) -> impl Iterator<Item = (&'a str, Ipv4Addr, Record<'a>)> {
        let members = self.inventory.members.iter().flat_map(|member| {
            let addresses = member.addresses.iter();
            addresses.map(|(network, address)| (network.as_str(), *address, Record::Member(member)))
        });
        let vips = self.inventory.vips.iter();
        members
            .chain(vips.map(|vip| (vip.network.as_str(), vip.address, Record::Vip(&vip.service))))
    }

    /// For each network whose subnet the swarm chose, an address of the site in that subnet that no
    /// container has.
    fn site_machines(&self) -> impl Iterator<Item = (&'a str, Ipv4Addr)> {
        let subnets = &self.inventory.subnets;
        let networks = self.stack.networks.iter().filter(|network| network.subnet.is_none());
        networks
            .map(|network| (network.name.as_str(), subnets[&network.name].hosts().last().unwrap()))
    }

    fn is_in(&self, member: &Member, network: &str) -> bool {
        let attachments = self.stack.attachments_of(&member.owner);
        attachments.iter().any(|attachment| attachment.network == network)
    }
}

impl Check {
    fn new(client: Client, probe: Probe, expected: impl IntoIterator<Item = String>) -> Self {
        Self { client, probe, expected: expected.into_iter().collect(), needs_ipvs: false }
    }
}

impl Record<'_> {
    fn name(self) -> String {
        match self {
            Self::Vip(service) => vip_name(service),
            Self::Member(member) => member.name.clone(),
        }
    }
}

impl From<&Member> for Client {
    fn from(member: &Member) -> Self {
        Self::Member(member.name.clone())
    }
}

fn port_checks(
    paths: &[(Client, Ipv4Addr, bool)],
    port: &Port,
    servers: &[&Member],
) -> impl Iterator<Item = Check> {
    paths.iter().map(|(client, address, has_route)| {
        let probe =
            Probe::Request(port.protocol, Destination::Outside(*address), port.published.unwrap());
        let servers = servers.iter().filter(|_| *has_route);
        Check::new(client.clone(), probe, servers.map(|server| reply(&server.name, port.target)))
    })
}

fn reply(server: &str, port: u16) -> String {
    format!("{server}:{port}")
}
