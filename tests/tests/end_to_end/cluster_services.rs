//! Services and networks that belong to a cluster, while its hosts fail.

use tests::prelude::*;

use super::cluster::*;

/// Three managers with a backend each, and an external client. The first manager has created the
/// service.
struct Cluster {
    testbed: Testbed<Overlay>,
}

impl Cluster {
    fn start() -> Self {
        Self::with_network("")
    }

    fn with_network(options: &str) -> Self {
        let cluster = Self::form_cluster();
        promote_all(&cluster.testbed);
        cluster.deploy(options, 3);
        (0..3).for_each(|host| cluster.wait_for_backends(host, &[0, 1, 2]));
        cluster
    }

    /// Starts a cluster of one manager and two workers that has no network yet.
    fn form_cluster() -> Self {
        Self {
            testbed: start_cluster(overlay_hosts(&[1, 1, 1]).with_kernel_host(0), without_objects),
        }
    }

    /// Creates the network, and the service with a backend on each of the first `hosts`.
    fn deploy(&self, network_options: &str, hosts: usize) {
        self.run(0, &format!("network create app --driver overlay {network_options}"));
        let mut create = "service create web --network app --port 8080:80".to_owned();
        for host in 0..hosts {
            wait_for_network(&self.testbed, host, "app");
            add_endpoint(&self.testbed, host, "app");
            serve(self.testbed.container(host), 80, host);
            create = format!("{create} --backend app-{host}");
        }
        self.run(0, &create);
    }

    fn run(&self, host: usize, line: &str) -> String {
        self.testbed.on(host).run(line)
    }

    fn inspect(&self, host: usize, kind: &str, name: &str) -> Value {
        self.testbed.on(host).run_json(&format!("{kind} inspect {name}"))
    }

    /// Connects to a host's published port. Returns the stream and the number of the backend that
    /// serves it.
    fn connect(&self, host: usize) -> Option<(TcpStream, usize)> {
        let mut stream =
            connect(self.testbed.host(3), (self.testbed.host_address(host), 8080)).ok()?;
        let (backend, _) = read_banner(&mut stream);
        Some((stream, backend))
    }

    /// Reconnects to a host's published port until `backend` serves the connection, and returns
    /// that connection.
    fn connect_to(&self, host: usize, backend: usize) -> TcpStream {
        let try_connect = || self.connect(host).filter(|(_, server)| *server == backend);
        eventually(&format!("host {host} selects backend {backend}"), try_connect).0
    }

    /// The backends of the next 30 connections, or `None` if one fails.
    fn backends_reached(&self, host: usize) -> Option<BTreeSet<usize>> {
        (0..30).map(|_| Some(self.connect(host)?.1)).collect()
    }

    fn wait_for_backends(&self, host: usize, expected: &[usize]) {
        eventually(&format!("host {host} serves {expected:?}"), || {
            self.backends_reached(host).filter(|backends| backends.iter().eq(expected))
        });
    }

    /// Sets the `isolated` flag of the hosts' ports on the underlay bridge. Isolated ports cannot
    /// reach each other.
    fn set_isolated(&self, hosts: &[usize], state: &str) {
        let bridge = self.testbed.wire().middle().unwrap();
        for host in hosts {
            bridge.exec(&format!("bridge link set dev port{host} isolated {state}"));
        }
    }

    /// Drops the packets from one host to another that match an nftables expression.
    fn drop_between(&self, from: usize, to: usize, matching: &str) {
        let source = self.testbed.host_address(from);
        self.testbed.host(to).drop_packets("input", &format!("ip saddr {source} {matching}"));
    }

    /// The `reason` that `show peers` gives for a peer.
    fn peer_problem(&self, host: usize, peer: usize) -> Value {
        let row = self.testbed.on(host).row("peers", "name", &self.testbed.plan().host_name(peer));
        row.unwrap_or_default()["reason"].clone()
    }

    fn wait_for_state(&self, host: usize, member: usize, expected: &str) {
        wait_until(expected, || member_state(&self.testbed, host, member) == expected);
    }
}

#[test]
fn a_service_outlives_the_host_that_created_it() {
    let mut cluster = Cluster::start();
    // A service with a host-mode port is owned by the creating host, and not by the cluster.
    cluster.run(0, "service create own --network app --port 9090:80,mode=host --backend app-1");
    let config: toml::Table = cluster.testbed.configuration(2).parse().unwrap();
    let cache_path = format!("{}/cluster-records.json", config["host"]["state"].as_str().unwrap());
    eventually("the service is in the record cache", || {
        fs::read_to_string(&cache_path).ok().filter(|text| text.contains("9090"))
    });
    cluster.testbed.stop(0, Exit::Killed);
    cluster.wait_for_state(1, 0, "dead");
    cluster.run(1, "service update web --backend-rm app-1");
    assert_eq!(cluster.backends_reached(1), Some([2].into()));
    cluster.run(2, "service update web --backend-add app-1");

    cluster.testbed.restart(2, Exit::Killed);
    cluster.testbed.reconfigure(2, |text| without_objects(&text));
    // The restart restores the original configuration file, whose static port displaces the
    // API-created endpoint. The reload brings it back.
    wait_until("its endpoint is back", || cluster.run(2, "show ports").contains("app-2"));
    cluster.wait_for_backends(2, &[1, 2]);
    assert_eq!(cluster.inspect(2, "service", "own")["host"], "host-1");

    cluster.run(1, "cluster rm host-1");
    assert_contains(&cluster.testbed.on(2).error_of("network rm app"), "service `web`");
    [1, 2].into_iter().for_each(|host| cluster.wait_for_backends(host, &[1, 2]));
    cluster.run(2, "service rm web");
    assert!(cluster.connect(2).is_none());
}

test_cases! {
    connections_survive_a_host_that_is_unreachable_for_six_seconds:
        assert_survives_short_partition(&Cluster::start()),
    hosts_avoid_backends_behind_blocked_vxlan:
        assert_avoids_blocked_tunnel(&Cluster::start(), "VXLAN", "udp dport 4789"),
    hosts_avoid_backends_behind_blocked_esp:
        assert_avoids_blocked_tunnel(&Cluster::with_network("--encrypted"), "ESP", "udp dport 4500"),
}

#[test]
#[ignore = "the same with a service of the cluster runs by default"]
fn connections_of_a_file_defined_service_survive_a_short_partition() {
    let mut cluster = Cluster::start();
    let subnets = cluster.inspect(0, "network", "app")["subnets"].clone();
    let vip = subnets.to_string().replace(".0/24", ".250");
    cluster.run(0, "service rm web");
    let objects_toml = format!(
        "[[network]]\nname = 'app'\ndriver = 'overlay'\nsubnets = {subnets}\n\
         [[service]]\nname = 'file'\nnetwork = 'app'\nvip = {vip}\nports = ['8080:80']\n\
         backends = [{{ endpoint = 'app-0' }}, {{ endpoint = 'app-1' }}, {{ endpoint = 'app-2' }}]"
    );
    cluster.testbed.reconfigure(0, |text| format!("{}\n{objects_toml}", without_objects(&text)));
    (0..3).for_each(|host| cluster.wait_for_backends(host, &[0, 1, 2]));
    assert_eq!(cluster.inspect(2, "service", "file")["host"], "host-1");
    assert_survives_short_partition(&cluster);
}

#[test]
#[ignore = "it waits for probes to time out"]
fn hosts_avoid_backends_behind_a_partial_partition() {
    let cluster = Cluster::start();
    let mut stream = cluster.connect_to(1, 2);
    cluster.wait_for_state(1, 2, "alive");
    cluster.wait_for_state(2, 1, "alive");

    cluster.set_isolated(&[1, 2], "on");
    for (host, backends) in [(1, [0, 1]), (2, [0, 2])] {
        wait_until("a backend has no weight", || {
            cluster.run(host, "show services --json").contains("\"weight\": 0")
        });
        assert_eq!(cluster.backends_reached(host), Some(backends.into()));
        assert_eq!(member_state(&cluster.testbed, host, 3 - host), "suspect");
    }
    cluster.wait_for_backends(0, &[0, 1, 2]);

    cluster.set_isolated(&[1, 2], "off");
    round_trip(&mut stream);
    [1, 2].into_iter().for_each(|host| cluster.wait_for_backends(host, &[0, 1, 2]));
}

/// Blocks one direction of the tunnel between the last two hosts.
fn assert_avoids_blocked_tunnel(cluster: &Cluster, protocol: &str, matching: &str) {
    cluster.run(0, "service create only --network app --port 80 --backend app-2");
    let mut streams = [cluster.connect_to(1, 2), cluster.connect_to(2, 1)];

    cluster.drop_between(1, 2, matching);
    streams.iter_mut().for_each(|stream| stream.write_all(b"?").unwrap());
    let reason = format!("no answer over {protocol}: backends avoided");
    for (host, peer) in [(1, 2), (2, 1)] {
        wait_until(&reason, || cluster.peer_problem(host, peer) == reason);
        assert_eq!(cluster.backends_reached(host), Some([0, host].into()));
        assert_eq!(member_state(&cluster.testbed, host, peer), "alive");
        let log = cluster.testbed.log_of(cluster.testbed.host(host));
        assert!(log.contains(&format!("{protocol} tunnel does not answer probes")), "{log}");
        assert_contains(&cluster.testbed.on(host).run("status --json"), &reason);
    }
    cluster.wait_for_backends(0, &[0, 1, 2]);
    let service = cluster.testbed.on(1).row("services", "service", "only").unwrap();
    assert_eq!(service["backends"][0]["weight"], 1, "a service keeps its last backend");

    cluster.testbed.host(2).stop_dropping();
    for (host, peer) in [(1, 2), (2, 1)] {
        wait_until("the tunnel works again", || cluster.peer_problem(host, peer).is_null());
        cluster.wait_for_backends(host, &[0, 1, 2]);
    }
    for stream in &mut streams {
        stream.set_read_timeout(Some(CONVERGENCE_TIMEOUT)).unwrap();
        stream.read_exact(&mut [0]).unwrap();
        round_trip(stream);
    }
}

#[test]
fn a_host_without_endpoints_avoids_backends_behind_a_tunnel_that_never_worked() {
    let cluster = Cluster::form_cluster();
    cluster.drop_between(1, 2, "udp dport 4789");
    cluster.deploy("", 2);

    // The blocked tunnel must be detected even though no client has used it.
    wait_until("the tunnel is blocked", || cluster.peer_problem(2, 1).is_string());
    assert_eq!(cluster.backends_reached(2), Some([0].into()));
    assert!(cluster.peer_problem(2, 0).is_null());
    let report = cluster.testbed.on(2).request("POST", "/v1/doctor", "").unwrap();
    let outcomes = [0, 1].map(|peer| &report["paths"][peer]["outcome"]);
    assert_eq!(outcomes, ["full_size", "lost"], "the probes of `heddle doctor`");
    cluster.testbed.host(2).stop_dropping();
    cluster.wait_for_backends(2, &[0, 1]);

    // Tunnel liveness probes and their replies must not trigger further probes.
    wait_within("the tunnels are idle", CONVERGENCE_TIMEOUT, || {
        let old_peers = cluster.run(2, "show peers");
        thread::sleep(Duration::from_secs(3));
        cluster.run(2, "show peers") == old_peers
    });
}

fn assert_survives_short_partition(cluster: &Cluster) {
    // Connections to a dead host's backends are kept for this long.
    const GRACE_PERIOD: Duration = Duration::from_secs(15);
    // On a busy machine the checks can outlast that, which is not the case under test.
    let mut streams = within("the partition is a short one", 3 * CONVERGENCE_TIMEOUT, || {
        let streams = [cluster.connect_to(0, 2), cluster.connect_to(2, 0)];
        (partition_third_host(cluster) < GRACE_PERIOD).then_some(streams)
    });
    streams.iter_mut().for_each(round_trip);
}

/// Cuts the third host off for at least 6 s. Returns the time until the others had it back.
fn partition_third_host(cluster: &Cluster) -> Duration {
    cluster.wait_for_state(0, 2, "alive");
    let started = Instant::now();
    cluster.testbed.wire().part(&[2]).unwrap();
    cluster.wait_for_state(0, 2, "dead");
    cluster.wait_for_state(2, 0, "dead");
    assert_eq!(cluster.backends_reached(0), Some([0, 1].into()));
    thread::sleep(Duration::from_secs(6).saturating_sub(started.elapsed()));
    cluster.testbed.wire().part(&[]).unwrap();
    cluster.wait_for_state(0, 2, "alive");
    cluster.wait_for_state(2, 0, "alive");
    let duration = started.elapsed();
    [0, 2].into_iter().for_each(|host| cluster.wait_for_backends(host, &[0, 1, 2]));
    duration
}

#[test]
fn a_network_update_reaches_every_host_including_one_that_was_stopped() {
    let mut cluster = Cluster::start();
    let mut stream = cluster.connect_to(0, 1);
    cluster.testbed.stop(2, Exit::Stopped);
    cluster.run(1, "network update app --mac-limit 67");
    cluster.testbed.launch(2);
    cluster.testbed.reconfigure(2, |text| without_objects(&text));
    for host in 0..3 {
        wait_until("the host has the update", || {
            cluster.inspect(host, "network", "app")["mac_limit"] == 67
        });
    }
    round_trip(&mut stream);
    let error = cluster.testbed.on(0).error_of("network update app --subnet 10.67.0.0/24");
    assert!(error.contains("cannot be modified"), "{error}");
}

#[test]
fn a_dns_round_robin_service_without_ports_resolves_on_every_host() {
    let cluster = Cluster::start();
    let create = "service create names --network app --mode dnsrr --backend app-0 --backend app-1";
    cluster.run(0, create);
    let address = |host| endpoint_address(&cluster.testbed, host, host).to_string();
    let wait_for_names = |expected: &[String]| {
        for host in 0..3 {
            wait_until("the name resolves to the backends", || {
                let records = resolve(cluster.testbed.container(host), "127.0.0.11", "names");
                records == expected.iter().cloned().collect()
            });
        }
    };
    wait_for_names(&[address(0), address(1)]);
    assert_eq!(cluster.inspect(2, "service", "names")["host"], "*");
    let listing = cluster.run(2, "show services --all");
    let rows: Vec<_> = listing.lines().filter(|line| line.contains("names")).collect();
    assert!(rows.len() == 2 && rows[0].contains(&format!(" {} ", address(0))), "{listing}");

    // Adds a health check on port 81, where no backend listens yet, so only the backend that starts
    // to listen stays in DNS.
    cluster.run(2, "service update names --health tcp,port=81,interval=100ms");
    serve(cluster.testbed.container(1), 81, 1);
    wait_for_names(&[address(1)]);
}
