//! A host's configuration, its random edits, and who reaches whom in it.

use std::fmt::Write;

use tests::prelude::*;

/// The number of ports in the file.
pub(super) const PORTS: usize = 5;
/// The number of the endpoint that a command creates in the first network.
pub(super) const RUN_TIME_PORT: usize = PORTS;
pub(super) const SERVICE_PORT: u16 = 80;

#[derive(Debug, Clone, Default)]
pub(super) struct Layout {
    busy_poll: bool,
    networks: [Network; 2],
    ports: [Port; PORTS],
    /// One for each network.
    services: [Service; 2],
    /// The number of subnets behind a routed link; `None` without the link.
    site_subnets: Option<usize>,
}

#[derive(Debug, Clone, Default)]
struct Network {
    is_renamed: bool,
    is_renumbered: bool,
    is_isolated: bool,
    has_small_mtu: bool,
    ages_quickly: bool,
}

#[derive(Debug, Clone, Default)]
struct Port {
    is_absent: bool,
    is_moved: bool,
    is_tap: bool,
    is_closed: bool,
    has_dscp: bool,
    /// `None` lets heddle allocate the address.
    host_part: Option<usize>,
}

#[derive(Debug, Clone, Default)]
struct Service {
    is_absent: bool,
    is_published: bool,
    has_second_port: bool,
    has_second_backend: bool,
}

impl Layout {
    pub(super) fn edit(&mut self, random: &mut Random) {
        let (index, port_number) = (random.below(2), random.below(PORTS));
        let Self { networks, ports, services, .. } = self;
        let (network, port, service) =
            (&mut networks[index], &mut ports[port_number], &mut services[index]);
        let flag = match random.below(17) {
            0 => &mut self.busy_poll,
            // The run-time endpoint prevents a new name for the first network.
            1 => &mut networks[1].is_renamed,
            2 => &mut network.is_renumbered,
            3 => &mut network.is_isolated,
            4 => &mut network.has_small_mtu,
            5 => &mut network.ages_quickly,
            6 => &mut port.is_absent,
            7 => &mut port.is_moved,
            8 => &mut port.is_tap,
            9 => &mut port.is_closed,
            10 => &mut port.has_dscp,
            11 => &mut service.is_absent,
            12 => &mut service.is_published,
            13 => &mut service.has_second_port,
            14 => &mut service.has_second_backend,
            15 => {
                let own_parts = [None, Some(150 + port_number), Some(160 + port_number)];
                return port.host_part = random.choose(&own_parts);
            }
            _ => return self.site_subnets = random.choose(&[None, Some(1), Some(2)]),
        };
        *flag = !*flag;
    }

    /// The file after the first keys of `[host]`.
    pub(super) fn to_toml(&self, containers: &[Container]) -> String {
        let mut toml = format!("busy_poll = {}\n[underlay]\ndevice = 'eth0'\n", self.busy_poll);
        toml.extend((0..2).flat_map(|index| [self.network_toml(index), self.service_toml(index)]));
        let ports = (0..PORTS).filter(|&port| !self.ports[port].is_absent);
        toml.extend(ports.map(|port| self.port_toml(port, containers[port].netns_name())));
        toml.extend(self.site_subnets.map(link_toml));
        toml
    }

    pub(super) fn network_name(&self, port: usize) -> String {
        self.name(self.network_of(port))
    }

    /// The neighbouring ports of each network, and whether the first reaches the second.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (usize, usize, bool)> {
        (0..2).flat_map(move |index| {
            let ports = self.members(index);
            let with_verdict = move |(from, to)| (from, to, self.allows(index, &[from, to]));
            ports.clone().into_iter().zip(ports.into_iter().skip(1)).map(with_verdict)
        })
    }

    /// An open port of each network, with the host's address there.
    pub(super) fn clients_of_host(&self) -> impl Iterator<Item = (usize, IpAddr)> {
        (0..2).filter_map(|index| {
            let port = self.members(index).into_iter().find(|&port| self.is_open(port))?;
            Some((port, ip(&format!("{}.1", self.prefix(index)))))
        })
    }

    /// Each service that works, with a client and its backends.
    pub(super) fn clients_of_services(&self) -> impl Iterator<Item = (String, usize, Vec<usize>)> {
        (0..2).filter(|&index| self.has_service(index)).filter_map(|index| {
            let (client, backends) = (*self.members(index).last()?, self.backends(index));
            let works = !backends.contains(&client)
                && self.is_open(client)
                && self.allows(index, &backends);
            works.then(|| (format!("s{index}"), client, backends))
        })
    }

    fn network_of(&self, port: usize) -> usize {
        self.ports.get(port).map_or(0, |it| usize::from((port > 1) != it.is_moved))
    }

    fn members(&self, index: usize) -> Vec<usize> {
        let is_present = |port: &usize| self.ports.get(*port).is_none_or(|it| !it.is_absent);
        (0..=PORTS).filter(is_present).filter(|&port| self.network_of(port) == index).collect()
    }

    fn has_service(&self, index: usize) -> bool {
        !self.services[index].is_absent && !self.networks[index].is_isolated
    }

    fn backends(&self, index: usize) -> Vec<usize> {
        let count = 1 + usize::from(self.services[index].has_second_backend);
        self.members(index).into_iter().take(count).collect()
    }

    fn is_open(&self, port: usize) -> bool {
        self.ports.get(port).is_none_or(|it| !it.is_closed)
    }

    fn allows(&self, index: usize, ports: &[usize]) -> bool {
        !self.networks[index].is_isolated && ports.iter().all(|&port| self.is_open(port))
    }

    fn name(&self, index: usize) -> String {
        format!("{}{index}", if self.networks[index].is_renamed { "m" } else { "n" })
    }

    /// The first three numbers of a network's addresses.
    fn prefix(&self, index: usize) -> String {
        format!("10.{}.{index}", 200 + u8::from(self.networks[index].is_renumbered))
    }

    fn network_toml(&self, index: usize) -> String {
        let Network { is_isolated, has_small_mtu, ages_quickly, .. } = self.networks[index];
        let (name, prefix) = (self.name(index), self.prefix(index));
        let mtu = if has_small_mtu { 1400 } else { 1500 };
        let ageing = if ages_quickly { 100 } else { 300 };
        format!(
            "[[network]]\nname = '{name}'\ndriver = 'bridge'\nsubnets = ['{prefix}.0/24']\n\
             ip_range = '{prefix}.0/25'\nisolated = {is_isolated}\nmtu = {mtu}\nageing = '{ageing}s'\n"
        )
    }

    fn port_toml(&self, number: usize, netns: &str) -> String {
        let (port, index) = (&self.ports[number], self.network_of(number));
        let (network, kind) = (self.name(index), if port.is_tap { "tap" } else { "veth" });
        let mut toml = format!(
            "[[port]]\nname = 'p{number}'\nnetwork = '{network}'\nkind = '{kind}'\nnetns = '{netns}'\n"
        );
        if let Some(host_part) = port.host_part {
            writeln!(toml, "address = '{}.{host_part}'", self.prefix(index)).unwrap();
        }
        toml.extend(port.is_closed.then_some("acl = ['deny any']\n"));
        toml.extend(port.has_dscp.then_some("dscp = 10\n"));
        toml
    }

    fn service_toml(&self, index: usize) -> String {
        let service = &self.services[index];
        if !self.has_service(index) {
            return String::new();
        }
        let published = if service.is_published { ", published = 'auto'" } else { "" };
        let second_port = if service.has_second_port { ", 81" } else { "" };
        let backends = self.backends(index).into_iter();
        let backends =
            String::from_iter(backends.map(|port| format!("{{ endpoint = 'p{port}' }},")));
        format!(
            "[[service]]\nname = 's{index}'\nnetwork = '{}'\nbackends = [{backends}]\n\
             ports = [{{ target = {SERVICE_PORT}{published} }}{second_port}]\n",
            self.name(index)
        )
    }
}

fn link_toml(subnets: usize) -> String {
    let subnets = Vec::from_iter((0..subnets).map(|number| format!("192.168.{number}.0/24")));
    format!(
        "[[peer]]\nname = 'office'\naddress = '192.0.2.12'\nlink_address = '10.99.0.2'\n\
         subnets = {subnets:?}\n\
         [[network]]\nname = 'link'\ndriver = 'overlay'\nvni = 5000\npeers = ['office']\n\
         [[port]]\nname = 'sites'\nnetwork = 'link'\nkind = 'host'\naddress = '10.99.0.1/24'\n"
    )
}
