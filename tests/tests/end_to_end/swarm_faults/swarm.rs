//! Three hosts with heddle and Docker Engine in one swarm, whose power and links a test controls.

use tests::prelude::*;

pub(super) const HOSTS: [usize; 3] = [0, 1, 2];

pub(super) struct Swarm {
    /// Each host's machine and network namespace, or `None` while the host is powered off.
    hosts: [Option<(Machine, Container)>; 3],
    pub(super) router: Container,
    disks: TempDir,
    testbed: Testbed<()>,
}

pub(super) fn host_name(host: usize) -> String {
    format!("host-{host}")
}

pub(super) fn address(host: usize) -> String {
    format!("192.0.2.{}", 11 + host)
}

impl Swarm {
    /// Installs heddle and Docker on all hosts. None is in a swarm yet.
    pub(super) fn install() -> Self {
        let (testbed, disks) = (Testbed::empty(), tempfile::tempdir().unwrap());
        let router = testbed.add_namespace("router");
        let mut swarm = Self { hosts: Default::default(), router, disks, testbed };
        swarm.run_ip("link add lan address 02:00:00:00:02:01 up type bridge");
        swarm.run_ip("address add 192.0.2.1/24 dev lan");
        HOSTS.into_iter().for_each(|host| swarm.boot(host));
        swarm.on_each(&HOSTS, install_on);
        swarm
    }

    /// Like [`Swarm::install`], and then joins the other hosts to the swarm of the first, with this
    /// role.
    pub(super) fn start(role: &str) -> Self {
        let swarm = Self::install();
        swarm.host(0).run("docker swarm init --dispatcher-heartbeat 2s");
        [1, 2].into_iter().for_each(|host| swarm.join(host, role, 0));
        swarm.wait_for_cluster(0, 3, if role == "manager" { 3 } else { 1 });
        swarm
    }

    pub(super) fn host(&self, host: usize) -> &Machine {
        &self.hosts[host].as_ref().expect("the host has power").0
    }

    pub(super) fn join(&self, host: usize, role: &str, manager: usize) {
        let token = self.host(manager).retry(&format!("docker swarm join-token --quiet {role}"));
        self.host(host).run(&format!("docker swarm join --token {token} {}", address(manager)));
    }

    /// Waits until heddle's cluster has exactly `members` members, all alive, and `voters` voters.
    pub(super) fn wait_for_cluster(&self, host: usize, members: usize, voters: usize) {
        let expected =
            [("\"fingerprint\"", members), ("\"alive\"", members), ("\"decides\": true", voters)];
        let checks =
            expected.map(|(text, count)| format!("[ $(grep -c '{text}' <<< $all) = {count} ]"));
        let checks = checks.join(" && ").replace("$all", "\"$all\"");
        self.host(host).retry(&format!("all=$(heddle cluster status --json) && {checks}"));
    }

    pub(super) fn power_off(&mut self, host: usize) {
        self.run_ip(&format!("link delete {}", host_name(host)));
        let (machine, container) = self.hosts[host].take().expect("the host has power");
        drop(machine);
        Netns::remove(container.netns_name()).unwrap();
    }

    pub(super) fn power_on(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| self.boot(*host));
        self.on_each(hosts, |machine| {
            machine.start_heddle();
            machine.start_docker();
        });
    }

    /// Replaces a host by a new installation with the same name and address.
    pub(super) fn reinstall(&mut self, host: usize) {
        self.power_off(host);
        fs::remove_dir_all(self.disks.path().join(host_name(host))).unwrap();
        self.boot(host);
        install_on(self.host(host));
    }

    /// Connects the hosts to a second LAN by `eth1`, with an MTU of 1,400 and the addresses
    /// fd00:67::1 and up.
    pub(super) fn add_private_lan(&self) {
        self.run_ip("link add private up type bridge");
        for host in HOSTS {
            let (machine, container) = self.hosts[host].as_ref().expect("the host has power");
            let peer = format!("eth1 netns {}", container.netns_name());
            self.run_ip(&format!("link add p{host} up master private type veth peer name {peer}"));
            machine.run("ip link set eth1 up mtu 1400");
            machine.run(&format!("ip address add fd00:67::{}/64 dev eth1 nodad", host + 1));
        }
    }

    pub(super) fn set_connected(&self, host: usize, is_connected: bool) {
        let master = if is_connected { "master lan" } else { "nomaster" };
        self.run_ip(&format!("link set {} {master}", host_name(host)));
    }

    fn boot(&mut self, host: usize) {
        let (name, container) = (host_name(host), self.testbed.add_namespace(&host_name(host)));
        let peer = format!("eth0 address 02:00:00:00:02:1{host} netns {}", container.netns_name());
        self.run_ip(&format!("link add {name} up master lan type veth peer name {peer}"));
        let machine = Machine::boot(&container, &self.disks.path().join(name));
        machine.run(&format!(
            "ip link set eth0 up && ip address add {}/24 dev eth0 && ip route add default via 192.0.2.1",
            address(host)
        ));
        self.hosts[host] = Some((machine, container));
    }

    fn on_each(&self, hosts: &[usize], work: impl Fn(&Machine) + Sync) {
        concurrently(hosts.iter().map(|host| self.host(*host)), work);
    }

    /// Runs `ip` on the router.
    fn run_ip(&self, arguments: &str) {
        self.router.exec(&format!("ip {arguments}"));
    }
}

fn install_on(machine: &Machine) {
    machine.run("heddle setup");
    machine.start_heddle();
    machine.start_docker();
    machine.retry("docker plugin ls | grep true");
}

impl Drop for Swarm {
    fn drop(&mut self) {
        if !thread::panicking() {
            let running: Vec<_> = HOSTS.into_iter().filter(|h| self.hosts[*h].is_some()).collect();
            self.on_each(&running, Machine::remove_containers);
        }
    }
}
