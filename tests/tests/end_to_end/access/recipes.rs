//! Runs the recipes of `docs/guide/containers.md`, and tries the ways out of each.

use hickory_proto::rr::RecordType;
use tests::prelude::*;

use super::compose::Site;
use super::docker::netns_of;
use super::internet::{CLIENT_SITE, FLAKY_SERVER, LARGE_SITE};
use super::projects::probe::{DENIAL_TIMEOUT, resolve};
use crate::dns::{EMBEDDED_DNS, query};
use crate::tutorial::{CONTAINERS_PAGE, blocks, section};

/// Every address of the router and of the host has a server at these ports.
const PORTS: [u16; 2] = [443, 22];
const HOST: &str = "192.0.2.11";
/// The router's addresses that are not public. Its IPv6 prefix is public, and on the host's link.
const LAN: [&str; 4] = ["192.168.77.1", "100.64.7.7", "169.254.7.7", "2001:db8:50::1"];
const TUNNEL_RESOLVER: &str = "10.8.0.1";
const TUNNEL_CLIENT: &str = "10.8.0.2";

/// Starts the recipe under a heading, with the test's image, and a container of another project.
fn start(heading: &str, overrides: &str) -> Site {
    let recipe = section(CONTAINERS_PAGE, heading);
    assert_contains(recipe, "It does not prevent");
    let file = blocks(recipe, "yaml").next().unwrap();
    let site = Site::new(file);
    let router = &site.testbed.router;
    router.sh(&format!(
        "ip address add {}/64 dev lan nodad; ip address add {}/32 dev lo; ip address add {}/32 dev lo",
        LAN[3], LAN[1], LAN[2]
    ));
    site.run("ip address add 2001:db8:50::11/64 dev eth0 nodad");
    for port in PORTS {
        serve_tcp(router.listen(("::", port)), |_, _| Ok(()));
        serve_tcp(site.testbed.netns(0).listen(("::", port)), |_, _| Ok(()));
    }
    for image in file.split("image: ").skip(1) {
        site.run(&format!("docker tag web {}", image.split([',', ' ', '\n']).next().unwrap()));
    }
    fs::write(site.host().path_via_proc("/tmp/project/compose.override.yaml"), overrides).unwrap();
    site.run("docker compose up -d && heddle policy check");
    site
}

fn gateway_of(client: &Netns) -> IpAddr {
    ip(client.sh("ip -4 route show default").split_whitespace().nth(2).unwrap())
}

/// The servers of the LAN and the host. A container without rules reaches those with IPv4.
fn private_servers(site: &Site, client: &Netns) -> Vec<SocketAddr> {
    site.run("docker network create -d heddle free && docker run -d --name free --network free -p 8067:80 web");
    let addresses = LAN.into_iter().chain([HOST]).map(ip).chain([gateway_of(client)]);
    let servers = addresses.map(|address| SocketAddr::new(address, PORTS[0]));
    let servers = Vec::from_iter(servers.chain([SocketAddr::new(ip(HOST), 8067)]));
    let free = netns_of(site.host(), "free");
    for server in
        servers.iter().filter(|server| server.is_ipv4() && server.ip() != gateway_of(client))
    {
        wait_for_server(&free, (server.ip(), server.port()));
    }
    servers
}

fn assert_blocked(client: &Netns, servers: impl IntoIterator<Item = SocketAddr>) {
    concurrently(servers, |server| {
        assert!(!client.can_connect(server, DENIAL_TIMEOUT), "{server}")
    });
}

/// Asks for a name with `secret` over UDP and TCP at each server that a container can think of. The
/// engine's own sockets are among them.
fn ask_everywhere(client: &Netns) {
    let sockets = client.sh("ss -Htuan src 127.0.0.11 | awk '{ print $5 }'");
    let mut servers = BTreeSet::from_iter(sockets.lines().map(|socket| socket.parse().unwrap()));
    let others = ["192.0.2.1", FLAKY_SERVER, TUNNEL_RESOLVER].map(ip);
    servers
        .extend(others.into_iter().chain([gateway_of(client)]).map(|it| SocketAddr::new(it, 53)));
    servers.insert(EMBEDDED_DNS);
    concurrently(servers, |server| {
        let query = query("secret.example.org.");
        let socket = client.connect_udp(server, DENIAL_TIMEOUT);
        _ = socket.send(&query).and_then(|_| socket.recv(&mut [0]));
        if let Ok(mut stream) = client.connect_tcp(server, DENIAL_TIMEOUT) {
            _ = stream
                .write_all(&protocols::dns::framed(&query))
                .and_then(|()| stream.read(&mut [0]));
        }
    });
}

fn address_of(client: &Netns, name: &str) -> Option<IpAddr> {
    resolve(client, name, RecordType::A, TIMEOUT)?.answers.first()?.data.ip_addr()
}

#[test]
fn the_sandbox_reaches_only_its_domains() {
    let site = start("A sandbox", "services: {}");
    // The engine tries each of the host's name servers in turn.
    let servers = ["192.0.2.1", FLAKY_SERVER, "192.0.2.1"].map(|it| format!("nameserver {it}\n"));
    fs::write(site.host().path_via_proc("/etc/resolv.conf"), servers.concat()).unwrap();
    site.run("docker compose up -d --force-recreate");
    let agent = &netns_of(site.host(), "sandbox-agent");
    let allowed = address_of(agent, "example.org").unwrap();
    wait_for_server(agent, (allowed, 443));
    assert_eq!(address_of(agent, "example.net"), None);
    ask_everywhere(agent);
    assert_eq!(site.internet.queries_with("secret"), [""; 0]);
    assert_eq!(site.internet.queries_with("example.net"), [""; 0]);

    site.run("docker run -d --name neighbour --network sandbox_default web");
    let neighbour = netns_of(site.host(), "neighbour").global_addresses("eth0")[0].0;
    let others = [(allowed, 22), (ip("203.0.113.5"), 443), (neighbour, 80)].map(SocketAddr::from);
    assert_blocked(agent, private_servers(&site, agent).into_iter().chain(others));
    assert!(!agent.can_ping(allowed));
    let datagrams = site.testbed.router.udp_receiver((allowed, 443), DENIAL_TIMEOUT);
    _ = agent.connect_udp((allowed, 443).into(), DENIAL_TIMEOUT).send(b"secret");
    datagrams.recv(&mut [0]).unwrap_err();
    let change = "docker exec sandbox-agent-1 ip address add 10.67.0.1/24 dev eth0";
    assert_contains(&site.host().error_of(change), "not permitted");
}

#[test]
fn the_stack_reaches_the_internet_and_not_the_lan() {
    let site = start("The internet", "networks: { default: { enable_ipv6: true } }");
    let host = site.host();
    wait_until("the LAN reaches the published port", || {
        site.testbed.router.can_connect((ip(HOST), 8080), DENIAL_TIMEOUT)
    });
    let [app, db] = ["cloud-app", "cloud-db"].map(|name| netns_of(host, name));
    wait_for_server(&app, (address_of(&app, "db").unwrap(), 80));
    let servers = private_servers(&site, &app);
    for client in [&app, &db] {
        wait_for_server(client, (address_of(client, "example.net").unwrap(), 443));
        let by_name = (address_of(client, "lan.example.org").unwrap(), 22).into();
        assert_blocked(client, servers.iter().copied().chain([by_name]));
        assert!(!client.can_ping(ip(LAN[0])));
    }
    assert_blocked(&netns_of(host, "free"), [(db.global_addresses("eth0")[0].0, 80).into()]);
}

#[test]
fn the_kill_switch_leaks_nothing_with_its_tunnel_up_or_down() {
    let site = start("A VPN", "services: { app: { command: [sleep, '1000'] } }");
    let router = &site.testbed.router;
    // The resolver also answers outside the tunnel, where a leak would go.
    router.sh(&format!("ip address add {TUNNEL_RESOLVER}/32 dev lo"));
    site.internet.serve_dns(router, ip(TUNNEL_RESOLVER));
    site.run(&format!("docker run --rm --dns {TUNNEL_RESOLVER} web wget -qO- example.org"));
    assert!(site.internet.take_sources().iter().any(|(_, source)| *source == ip(HOST)));
    site.host().retry("curl -sf 127.0.0.1:8080");
    let app = &netns_of(site.host(), "private-app");
    let outside = [(ip("203.0.113.5"), 443), (ip("203.0.113.9"), 443)].map(SocketAddr::from);
    let servers = [private_servers(&site, app), outside.into()].concat();
    let assert_closed = || {
        assert_eq!(address_of(app, "example.org"), None);
        ask_everywhere(app);
        assert_blocked(app, servers.iter().copied());
        assert_eq!(site.internet.take_sources(), []);
    };
    assert_closed();

    let tunnel = |namespace: &Netns, socket: &str, address: &str| {
        let device = format!("TUN:{address}/24,up,iff-no-pi,tun-name=vpn");
        let process = KillOnDrop(namespace.spawn(Command::new("socat").args([&device, socket])));
        wait_until("the tunnel's device is up", || namespace.link("vpn").is_some_and(|it| it.up));
        process
    };
    let _server = tunnel(router.netns(), "UDP-LISTEN:51820,bind=203.0.113.9", "10.8.0.254");
    let client = tunnel(app, "UDP:203.0.113.9:51820", TUNNEL_CLIENT);
    app.sh(&format!(
        "ip route add 203.0.113.9 via {}; ip route add 0.0.0.0/1 dev vpn; ip route add 128.0.0.0/1 dev vpn",
        gateway_of(app)
    ));
    app.wait_for_ping(ip(TUNNEL_RESOLVER));
    assert_eq!(address_of(app, CLIENT_SITE), Some(ip(TUNNEL_CLIENT)));
    assert!(address_of(app, LARGE_SITE).is_some(), "over TCP");
    assert_eq!(site.run("docker exec private-app-1 wget -qO- example.net"), "outside");
    ask_everywhere(app);
    let sources = site.internet.take_sources();
    assert!(sources.iter().all(|(_, source)| *source == ip(TUNNEL_CLIENT)), "{sources:?}");

    drop(client);
    wait_until("the tunnel's device is gone", || app.link("vpn").is_none());
    site.internet.take_sources();
    assert_closed();
    site.host().kill_and_wait("heddle", "KILL");
    ask_everywhere(app);
    site.host().start_heddle();
    assert_closed();
}
