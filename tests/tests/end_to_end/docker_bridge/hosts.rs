//! Three hosts with the same addresses, each with a Docker Engine and a neighbour outside. The
//! first uses Docker's bridge driver, the second heddle with flow offload, and the third heddle
//! without it.

use tests::prelude::*;

/// An IPv4 and an IPv6 address.
pub(super) type Addresses = [&'static str; 2];

pub(super) const HOST_IPS: Addresses = ["198.51.100.1", "2001:db8:67::1"];
pub(super) const SECOND_HOST_ADDRESSES: Addresses = ["198.51.100.11", "2001:db8:67::11"];
pub(super) const OUTSIDE_IPS: Addresses = ["198.51.100.2", "2001:db8:67::2"];
pub(super) const SUBNET: Addresses = ["172.19.0.0/24", "fd00:19::/64"];
pub(super) const GATEWAY: Addresses = ["172.19.0.1", "fd00:19::1"];
pub(super) const CONTAINER_IPS: [Addresses; 2] =
    [["172.19.0.4", "fd00:19::4"], ["172.19.0.5", "fd00:19::5"]];
/// Every server listens at these ports.
pub(super) const PORTS: [u16; 2] = [80, 443];
/// Container `n` publishes `PORTS[n]` at `PUBLISHED_PORTS[n]`.
pub(super) const PUBLISHED_PORTS: [u16; 2] = [8080, 8443];

const DRIVER_NAMES: [&str; 3] = ["Docker's bridge", "heddle", "heddle without offload"];
const NETWORK: &str = "own";
/// How long a first attempt waits for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_millis(300);
/// Round trips per connection: enough for the later ones to be offloaded.
const ROUND_TRIPS: usize = 4;

pub(super) struct DriverComparison {
    pub(super) hosts: Vec<Host>,
    testbed: Testbed<Overlay>,
}

pub(super) struct Host {
    engine: Engine,
    driver: String,
    netns: Netns,
    outside: Container,
    containers: Vec<Netns>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Client {
    Outside,
    Host,
    Container(usize),
}

/// A connection to attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flow {
    client: Client,
    server: SocketAddr,
    is_tcp: bool,
}

/// The source address that the server saw, if the connection carried data both ways.
pub(super) type Outcome = Option<IpAddr>;

/// The flows to a destination, by TCP and UDP over both IP versions.
pub(super) fn flows(client: Client, server: Addresses, port: u16) -> Vec<Flow> {
    let servers = server.map(|address| SocketAddr::new(address.parse().unwrap(), port));
    let tcp_and_udp = |server| [true, false].map(|is_tcp| Flow { client, server, is_tcp });
    servers.into_iter().flat_map(tcp_and_udp).collect()
}

impl DriverComparison {
    pub(super) fn start() -> Self {
        let plan = overlay_hosts(&[]).with_kernel_host(0);
        let mut testbed = Testbed::start(plan.host(HostKind::Heddle, 0).host(HostKind::Heddle, 0));
        let mut plan = testbed.plan().clone();
        plan.settings.host = "offload = \"off\"\n".to_owned();
        testbed.stop(2, Exit::Stopped);
        testbed.launch_with(2, plan);
        let hosts = concurrently(0..DRIVER_NAMES.len(), |number| Host::start(&testbed, number));
        Self { hosts, testbed }
    }

    /// Creates the network and its containers on each host, after removing those of a previous
    /// call.
    pub(super) fn create_networks(&mut self, options: &str) {
        concurrently(&mut self.hosts, |host| host.create_network(options));
    }

    /// Tries each flow on all hosts, asserts that the outcomes are equal, and returns them. A slow
    /// flow on a busy machine looks blocked, so a flow that fails on one host and passes on another
    /// is retried.
    #[track_caller]
    pub(super) fn compare(&self, flows: &[Flow], situation: &str) -> Vec<Outcome> {
        let outcomes = concurrently(flows, |flow| {
            let attempts =
                concurrently(&self.hosts, |host| host.try_flow(flow, REPLY_TIMEOUT).ok());
            let any_passed = attempts.iter().any(Option::is_some);
            let retry = |(host, outcome): (&Host, Outcome)| outcome.or_else(|| host.retry(flow));
            if any_passed { concurrently(self.hosts.iter().zip(attempts), retry) } else { attempts }
        });
        let mismatches =
            flows.iter().zip(&outcomes).filter(|(_, results)| results[1..] != [results[0]; 2]);
        let describe = |(flow, results): (_, &Vec<Outcome>)| {
            format!("{flow:?}: {:?}\n", DRIVER_NAMES.iter().zip(results).collect::<Vec<_>>())
        };
        let differences: String = mismatches.map(describe).collect();
        assert!(differences.is_empty(), "{situation}\n{differences}");
        outcomes.iter().map(|results| results[0]).collect()
    }

    #[track_caller]
    pub(super) fn wait_for_flows(&self, flows: &[Flow]) {
        for (name, outcomes) in DRIVER_NAMES.iter().zip(self.outcomes_per_host(flows)) {
            for (flow, outcome) in flows.iter().zip(outcomes) {
                assert!(outcome.is_some(), "{name}: {flow:?}");
            }
        }
    }

    /// The outcomes of flows that must pass. Unlike [`Self::compare`], it also waits for a flow
    /// that is slow on all hosts.
    pub(super) fn outcomes_per_host(&self, flows: &[Flow]) -> Vec<Vec<Outcome>> {
        self.hosts.iter().map(|host| concurrently(flows, |flow| host.retry(flow))).collect()
    }

    pub(super) fn offloaded_flow_count(&self, host: usize) -> usize {
        self.testbed.on(host).show("flows")["flows"].as_array().map_or(0, Vec::len)
    }
}

impl Host {
    fn start(testbed: &Testbed<Overlay>, number: usize) -> Self {
        let netns = testbed.host(number).reopen();
        let outside = testbed.add_namespace(&format!("outside-{number}"));
        let peer = outside.netns_name();
        netns.set_sysctl("ipv6/conf/default/disable_ipv6", "0");
        netns.set_sysctl("ipv6/conf/lo/disable_ipv6", "0");
        netns.sh(&format!("ip link set lo up; ip link add wan type veth peer wan netns {peer}"));
        for (netns, addresses, router) in [
            (&netns, &[HOST_IPS, SECOND_HOST_ADDRESSES][..], OUTSIDE_IPS),
            (outside.netns(), &[OUTSIDE_IPS], HOST_IPS),
        ] {
            netns.sh("echo 0 >/proc/sys/net/ipv6/conf/wan/accept_dad; ip link set wan up");
            for [ipv4, ipv6] in addresses {
                let lifetime =
                    if *ipv6 == SECOND_HOST_ADDRESSES[1] { "preferred_lft 0" } else { "" };
                netns.sh(&format!("ip address add {ipv4}/24 dev wan"));
                netns.sh(&format!("ip address add {ipv6}/64 dev wan nodad {lifetime}"));
            }
            for router in router {
                netns.sh(&format!("ip route replace default via {router}"));
            }
        }
        serve(outside.netns(), OUTSIDE_IPS);
        serve(&netns, HOST_IPS);
        let engine = Engine::start(testbed, number);
        let driver = if number == 0 { "bridge".to_owned() } else { engine.driver_name() };
        Self { engine, driver, netns, outside, containers: Vec::new() }
    }

    fn create_network(&mut self, options: &str) {
        let run = |command: &str| self.engine.run(command);
        if !std::mem::take(&mut self.containers).is_empty() {
            run("rm --force container-0 container-1");
            run(&format!("network rm {NETWORK}"));
        }
        let ([ipv4, ipv6], driver) = (SUBNET, &self.driver);
        run(&format!(
            "network create --driver {driver} --ipv6 --subnet {ipv4} --subnet {ipv6} {options} {NETWORK}"
        ));
        for (number, addresses @ [ipv4, ipv6]) in CONTAINER_IPS.into_iter().enumerate() {
            let ports = format!("{}:{}", PUBLISHED_PORTS[number], PORTS[number]);
            let name = format!("container-{number}");
            run(&format!(
                "run --detach --name {name} --network {NETWORK} --ip {ipv4} --ip6 {ipv6} \
                 --publish {ports}/tcp --publish {ports}/udp busybox sleep 3600"
            ));
            let netns = self.engine.netns(&name);
            serve(&netns, addresses);
            self.containers.push(netns);
        }
    }

    #[track_caller]
    pub(super) fn sh(&self, script: &str) -> String {
        self.netns.sh(script)
    }

    pub(super) fn serve_at_gateway(&self) {
        serve(&self.netns, GATEWAY);
    }

    pub(super) fn gateway_device(&self) -> String {
        let line = self.sh(&format!("ip -brief address show to {}", GATEWAY[0]));
        line.split(' ').next().unwrap().to_owned()
    }

    fn retry(&self, flow: &Flow) -> Outcome {
        let deadline = Instant::now() + TIMEOUT;
        let attempts = std::iter::repeat_with(|| {
            self.try_flow(flow, REPLY_TIMEOUT * 4).inspect_err(|_| thread::sleep(REPLY_TIMEOUT / 4))
        });
        attempts.take_while(|_| Instant::now() < deadline).find_map(Result::ok)
    }

    fn try_flow(&self, flow: &Flow, timeout: Duration) -> io::Result<IpAddr> {
        let netns = match flow.client {
            Client::Outside => self.outside.netns(),
            Client::Host => &self.netns,
            Client::Container(number) => &self.containers[number],
        };
        flow.exchange(netns, timeout)
    }
}

impl Flow {
    fn exchange(&self, netns: &Netns, timeout: Duration) -> io::Result<IpAddr> {
        let mut reply = [0; REPLY_LEN];
        if self.is_tcp {
            let mut stream = netns.connect_tcp(self.server, timeout)?;
            for _ in 0..ROUND_TRIPS {
                stream.write_all(b"?")?;
                stream.read_exact(&mut reply)?;
            }
        } else {
            let wildcard = if self.server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let socket = netns.udp_receiver(wildcard, timeout);
            socket.connect(self.server)?;
            for _ in 0..ROUND_TRIPS {
                socket.send(b"?")?;
                socket.recv(&mut reply)?;
            }
        }
        Ok(String::from_utf8_lossy(&reply).trim().parse().unwrap())
    }
}

/// The length of a server's reply, which is the client's address with padding.
const REPLY_LEN: usize = 40;

fn serve(netns: &Netns, addresses: Addresses) {
    let reply = |client: SocketAddr| format!("{:REPLY_LEN$}", client.ip().to_string());
    for local in addresses.into_iter().flat_map(|address| PORTS.map(|port| (address, port))) {
        let bind = || netns.run(|| TcpListener::bind(local).ok().zip(UdpSocket::bind(local).ok()));
        let (listener, socket) = eventually("the address is usable", || bind().ok()?);
        serve_tcp(listener, move |mut stream, client| {
            loop {
                stream.read_exact(&mut [0])?;
                _ = stream.write_all(reply(client).as_bytes());
            }
        });
        serve_udp(socket, move |_, client| Some(reply(client).into()));
    }
}
