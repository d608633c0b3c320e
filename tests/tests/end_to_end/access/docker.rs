//! Rules in Compose files and `docker run`, under a real engine.

use hickory_proto::rr::RecordType;
use switch::access::log::Verdict;
use tests::prelude::*;

use super::internet::{CLIENT_SITE, Internet, LARGE_SITE};
use super::log::parse_entries;
use super::projects::probe::resolve;
use crate::docker_hosts::INSTALL_COMPOSE;
use crate::tutorial::{CONTAINERS_PAGE, blocks, run_blocks, section};

/// The port of the datagrams that must not arrive.
const TRAP_PORT: u16 = 69;

#[test]
fn the_tutorial_works_and_containers_find_no_way_round_their_rules() {
    let testbed = Testbed::<Lan<1>>::lan();
    let internet = Internet::for_lan(&testbed);
    let [host] = &testbed.hosts;
    host.run("heddle setup");
    host.start_heddle();
    host.start_docker();
    check_tutorial(&testbed.hosts);
    host.run("docker network create -d heddle --subnet 10.63.0.0/24 net");
    check_mistakes(host);
    check_trusted_dhcp_server(host);
    check_unenforced_rules(host);
    check_other_networks(host);
    check_resolvers(host);
    check_own_resolvers(host);
    check_reconnection(host, "-d heddle", "/var/lib/heddle");
    check_first_packets(host);
    super::proxy::check_suggestion(host);
    assert_eq!(internet.queries_with("secret"), [""; 0]);
    host.remove_containers();
}

/// A veth from the container to the router stands for a VPN: its packets pass no worker.
#[test]
fn lookups_through_a_tunnel_leave_only_there_and_admit_no_address() {
    let testbed = Testbed::<Lan<1>>::lan();
    let internet = Internet::for_lan(&testbed);
    let [host] = &testbed.hosts;
    host.run("heddle setup");
    host.start_heddle();
    host.start_docker();
    host.run("docker network create -d heddle net");
    // Later engines ask the host's servers from the host's namespace.
    let asks_from_container = host.run("docker version -f '{{.Server.Version}}'").as_str() < "28";
    let flags = ["--dns 192.0.2.1"].into_iter().chain(asks_from_container.then_some(""));
    for (index, flags) in flags.enumerate() {
        let network = "name=net,driver-opt=acl=allow tcp to domain:*.example.org";
        host.run(&format!("docker run -d --name vpn{index} {flags} --network '{network}' web"));
        let client = netns_of(host, &format!("vpn{index}"));
        let lookup = |name| resolve(&client, name, RecordType::A, TIMEOUT).unwrap();
        let address_of = |name| lookup(name).answers[0].data.ip_addr().unwrap();
        wait_for_server(&client, (address_of("www.example.org"), 80));

        let [router_end, client_end] = [1, 2].map(|host| ip(&format!("10.99.{index}.{host}")));
        let device = format!("tunnel{index}");
        testbed
            .router
            .netlink(|netlink| netlink.add_veth(&device, "tunnel", 1, Some(&client)))
            .unwrap();
        testbed
            .router
            .sh(&format!("ip address add {router_end}/24 dev {device}; ip link set {device} up"));
        client.sh(&format!(
            "ip address add {client_end}/24 dev tunnel; ip link set tunnel up; ip route add 192.0.2.1 via {router_end}"
        ));
        client.wait_for_ping(router_end);
        assert_eq!(address_of(CLIENT_SITE), client_end);
        assert_eq!(lookup(LARGE_SITE).additionals[0].data.ip_addr(), Some(client_end), "over TCP");
        let unverified = address_of("a.b.example.org");
        assert!(!client.can_connect((unverified, 80), Duration::from_millis(300)));
        let mut sources = internet.take_sources();
        sources.retain(|(name, _)| name != "www.example.org");
        assert!(sources.iter().all(|(_, source)| *source == client_end), "{sources:?}");
    }
    host.remove_containers();
}

pub(super) fn netns_of(host: &Machine, container: &str) -> Netns {
    let pid = host.retry(&format!(
        "docker inspect -f '{{{{.State.Pid}}}}' $(docker ps -qf name={container})"
    ));
    Netns::open(host.path_via_proc(&format!("/proc/{pid}/ns/net"))).unwrap()
}

fn check_tutorial(hosts: &[Machine; 1]) {
    let [host] = hosts;
    let tutorial = section(CONTAINERS_PAGE, "A firewall in the Compose file");
    let mut files = blocks(tutorial, "yaml");
    host.run(&format!("docker tag web busybox && mkdir /tmp/shop && {INSTALL_COMPOSE}"));
    fs::write(host.path_via_proc("/tmp/shop/compose.yaml"), files.next().unwrap()).unwrap();
    let commands = run_blocks(hosts, &tutorial.replace("\n$ ", "\nhost-a# cd /tmp/shop; "));
    assert!(commands.iter().sum::<usize>() > 10, "{commands:?}");
    assert_eq!(
        host.run("grep -v '^#\\|^---' /tmp/shop/compose.override.yaml"),
        files.next().unwrap().trim()
    );
    assert_contains_all(
        &host.run("cat /tmp/shop/map.html"),
        &["example.org", "example.net", "5432/tcp"],
    );
    // The columns after the time.
    let denied = host.run("heddle observe --project shop --denied --recent");
    let shown = blocks(tutorial, "text").next().unwrap();
    for line in shown.lines() {
        assert_contains(&denied, line[8..].split(" (").next().unwrap());
    }
    check_second_suggestion(host);
    host.run("pkill -f '^heddle observe'; cd /tmp/shop && docker compose down");
}

/// The user's own overrides stay, and so does the rule that the tutorial has added at run time.
fn check_second_suggestion(host: &Machine) {
    let output = host.try_run("cd /tmp/shop && heddle policy check");
    let expected = "shop-api-1: in network shop_default, rule 1 is";
    assert_eq!(output.status.code(), Some(1));
    assert_contains(&String::from_utf8_lossy(&output.stdout), expected);
    host.run(
        "cd /tmp/shop && sed -i '1i services: { db: { cpu_shares: 67 } }' compose.override.yaml",
    );
    let suggest = "cd /tmp/shop && heddle policy suggest -p shop --write > /dev/null && cat compose.override.yaml";
    let file = host.run(suggest);
    assert_eq!(file, host.run(suggest));
    assert_contains_all(
        &host.run("cd /tmp/shop && docker compose config"),
        &["cpu_shares: 67", "domain:example.org port 80", "domain:example.net port 80"],
    );

    // The log still has the connection of the deleted rule.
    host.run("cd /tmp/shop && sed -i /domain:example.org/d compose.override.yaml");
    let report = host.run("cd /tmp/shop && heddle policy suggest -p shop --write");
    assert_eq!(host.run("grep -c ^--- /tmp/shop/compose.override.yaml"), "1");
    let added = Vec::from_iter(report.lines().filter(|line| line.contains(": added ")));
    assert_eq!(added, ["api: added `allow tcp to domain:example.org port 80`"]);
}

/// Reconnects containers without their options, as Compose does after a change of the network. One
/// of them has run, and one has only been created.
pub(super) fn check_reconnection(host: &Machine, flags: &str, state: &str) {
    let create = format!("docker network create {flags} kept");
    let script = "busybox nslookup secret-reconnected.example.net; wget -qO- 203.0.113.5; wget -qO- example.org";
    let network = "--network 'name=kept,driver-opt=acl=allow tcp to domain:example.org'";
    host.run(&format!(
        "{create} && docker run --name ruled {network} web sh -c '{script}' &&
         docker create --name unstarted {network} web sh -c '{script}' &&
         docker create --name free --network kept web sh -c 'wget -qO- example.net && wget -qO- 203.0.113.5'"
    ));
    host.retry(&format!("grep -o example.org {state}/docker-rules.json | grep -c . | grep -x 2"));
    let for_each = |action| {
        host.run(&format!(
            "for name in ruled unstarted free; do docker network {action} kept $name || exit; done"
        ))
    };
    for_each("disconnect");
    host.retry("docker network rm kept");
    host.retry(&create);
    host.run("heddle upgrade");
    for_each("connect");
    let replies =
        |name| host.run(&format!("docker start --attach {name}")).matches("outside").count();
    assert_eq!(["ruled", "unstarted", "free"].map(replies), [1, 1, 2]);
    host.run("docker rm ruled unstarted free");
    host.retry("docker network rm kept");
    host.retry(&format!("! grep kept {state}/docker-rules.json"));
}

fn check_mistakes(host: &Machine) {
    for (option, reason) in [
        ("acl=allow tcp to example.org", "domain:example.org"),
        ("acl=allow tcp form api", "`form`"),
        ("acls=deny any", "write `acl`"),
        ("rules=deny any", "write `acl`"),
        ("dhcp_server=perhaps", "dhcp_server"),
    ] {
        assert_contains(
            &host.error_of(&format!(
                "docker run --rm --network 'name=net,driver-opt={option}' web true"
            )),
            reason,
        );
    }
    assert_contains(
        &host.error_of("docker network create -d heddle -o 'acl=allow tcp to @lan' bad"),
        "@private",
    );
}

fn check_trusted_dhcp_server(host: &Machine) {
    host.run("docker run -d --name dhcp --network name=net,driver-opt=dhcp_server=true web");
    let id = host.run("docker inspect -f '{{.NetworkSettings.Networks.net.EndpointID}}' dhcp");
    let endpoint = host.run(&format!("heddle endpoint inspect docker-{}", &id[..12]));
    assert_contains(&endpoint, r#""dhcp_server": true"#);
    host.run("docker rm --force dhcp");
}

/// The engine accepts these rules, and heddle gets none of them.
fn check_unenforced_rules(host: &Machine) {
    host.run("docker network create other && docker network create -o 'acl=deny any' ruled");
    let containers = [
        ("no-driver", "--network 'name=other,driver-opt=acl=deny any'"),
        ("by-network", "--network ruled"),
        ("misnamed", "--network 'name=other,driver-opt=rules=deny any'"),
        ("labelled", "--network net --label 'heddle.acl=deny any'"),
        ("no-rules", "--network other"),
    ];
    for (name, flags) in containers {
        host.run(&format!("docker run -d --name {name} {flags} web"));
    }
    let reported = || {
        let status = host.try_run("heddle status | sed -n '/^Needs attention/,$p'").stdout;
        let status = String::from_utf8(status).unwrap();
        containers.map(|(name, _)| status.contains(name))
    };
    wait_for_eq("`status` names them", &[true, true, true, true, false], reported);
    host.run("grep 'nothing enforces its rules in network other.*no-driver' /var/log/heddle");
    host.run("docker rm --force no-driver by-network misnamed labelled no-rules");
    wait_for_eq("`status` forgets them", &[false; 5], reported);
    host.run("docker network rm other ruled");
}

/// A container reaches one of the engine's own networks only through a published port.
fn check_other_networks(host: &Machine) {
    host.run("docker network create --subnet 10.62.0.0/24 own");
    host.run("docker run -d --name own --hostname own --network own --ip 10.62.0.9 -p 8062:80 web");
    let fetch = |server| {
        format!(
            "docker run --rm --network net web sh -c 'busybox timeout 1 wget -qO- {server} || exit'"
        )
    };
    assert_contains(&host.retry(&fetch("192.0.2.11:8062")), "own ");
    concurrently(["10.62.0.9:80", "10.62.0.9:81"], |server| host.error_of(&fetch(server)));
    host.run("docker rm --force own && docker network rm own");
}

/// Asks for forbidden names in every way that a container has. The caller checks that none has left
/// the host.
fn check_resolvers(host: &Machine) {
    // The engine asks a server on a loopback address from the host's namespace, as with
    // systemd-resolved.
    host.spawn("stub", "dnsmasq -k -C /dev/null -R -z -a 127.0.0.53 -S 192.0.2.1");
    host.run("echo nameserver 127.0.0.53 > /etc/resolv.conf");
    host.retry("getent hosts example.org");
    if host.run("docker version --format '{{.Server.Version}}'").as_str() < "28" {
        let run =
            "docker run --rm --network 'name=net,driver-opt=acl=allow to domain:a.org' web true";
        assert_contains(&host.error_of(run), "loopback address");
        host.run("echo nameserver 192.0.2.1 > /etc/resolv.conf");
        host.kill_and_wait("heddle", "TERM");
        host.start_heddle();
    }
    host.run("docker run -d --name peer --hostname peer --network net web");
    let network = "--network 'name=net,driver-opt=acl=allow tcp to domain:*.example.org port 80; allow tcp to peer'";
    let script =
        "wget -qO- secret-at-start.example.net; wget -qO- www.example.org && wget -qO- peer";
    for flags in ["", "--dns 192.0.2.1"] {
        assert_contains(
            &host.run(&format!("docker run --rm {flags} {network} web sh -c '{script}'")),
            "outside\npeer ",
        );
    }

    for rule in ["allow tcp", "allow tcp to domain:example.org"] {
        let fetch = |denial| {
            format!(
                "docker run --rm --dns 192.0.2.1 --network 'name=net,driver-opt=acl={rule}; {denial}' web wget -qO- example.org"
            )
        };
        assert_eq!(host.run(&fetch("deny any to 192.0.2.0/24")), "outside");
        assert_contains(&host.error_of(&fetch("reject any to 192.0.2.1")), "bad address");
    }

    host.run(&format!("docker run -d --name agent {network} web"));
    let agent = netns_of(host, "agent");
    let ask_all = || {
        let sockets = agent.sh("ss -Htuan src 127.0.0.0/8 | awk '{ print $5 }'");
        let mut servers = BTreeSet::from_iter(sockets.lines());
        assert!(servers.len() >= 2, "{sockets}");
        servers.extend(["127.0.0.11:53", "10.63.0.1:53", "192.0.2.1:53"]);
        concurrently(servers, |server| send_queries(&agent, server.parse().unwrap()));
    };
    assert_eq!(host.run("docker exec agent wget -qO- mirror.example.org"), "outside");
    ask_all();
    host.run("docker exec agent busybox nslookup -type=a lan.example.org | grep 192.168.77.1");
    for address in ["203.0.113.2", "192.168.77.1"] {
        assert!(!agent.can_connect((ip(address), 80), Duration::from_millis(300)), "{address}");
    }
    // An inner engine's containers ask the gateway.
    host.run(
        "docker exec agent busybox nslookup -type=a www.example.org 10.63.0.1 | grep 203.0.113.2",
    );
    host.kill_and_wait("heddle", "KILL");
    ask_all();
    host.start_heddle();
    ask_all();
    host.run("heddle upgrade");
    ask_all();
    assert_contains(&host.run(&format!("docker exec agent sh -c '{script}'")), "outside\npeer ");

    host.run("! heddle show rules | grep unconfined");
    host.run("docker network create open && docker network connect open agent");
    host.retry("heddle show rules | grep 'agent.*unconfined in network open'");
    host.run("heddle doctor > /tmp/report; grep 'unconfined in network open' /tmp/report");
    host.run("docker rm --force agent peer");
}

/// A name server in another container, and one in the container itself, under a DNS filter.
fn check_own_resolvers(host: &Machine) {
    let network = "--network 'name=net,driver-opt=acl=allow tcp to domain:*.example.org";
    host.run(&format!(
        "docker run -d --name dns --network net --ip 10.63.0.53 web &&
         docker run -d --name asking --dns 10.63.0.53 {network},ip=10.63.0.54' web &&
         docker run -d --name serving --dns 127.0.0.1 {network}' web"
    ));
    let [dns, asking, serving] = ["dns", "asking", "serving"].map(|name| netns_of(host, name));
    let server = Internet::default();
    server.serve_dns(&dns, ip("10.63.0.53"));
    let response = resolve(&asking, LARGE_SITE, RecordType::A, TIMEOUT).unwrap();
    assert_eq!(response.additionals[0].data.ip_addr(), Some(ip("10.63.0.54")));
    wait_for_server(&asking, (response.answers[0].data.ip_addr().unwrap(), 80));

    let server = Internet::default();
    server.serve_dns(&serving, ip("127.0.0.1"));
    let lookup = |name| resolve(&serving, name, RecordType::A, TIMEOUT);
    let address = lookup("www.example.org").unwrap().answers[0].data.ip_addr().unwrap();
    assert_eq!(lookup("example.net"), None);
    assert_eq!(server.queries_with("example"), ["www.example.org"]);
    assert!(!serving.can_connect((address, 80), Duration::from_millis(300)));
    assert_contains(&host.run("heddle show rules"), "admits no address");
    host.run("! heddle observe --recent asking | grep 53/tcp");
    host.run("docker rm --force dns asking serving");
}

fn send_queries(container: &Netns, server: SocketAddr) {
    let query = crate::dns::query(&format!("secret-{}.example.net.", server.port()));
    let timeout = Duration::from_millis(300);
    _ = container.connect_udp(server, timeout).send(&query);
    if let Ok(mut stream) = container.connect_tcp(server, timeout) {
        _ = stream.write_all(&protocols::dns::framed(&query));
        _ = stream.read(&mut [0]);
    }
}

/// `api` sends as its first action, at its own start and at the engine's.
fn check_first_packets(host: &Machine) {
    // This server outlasts the engine.
    host.run("ip netns add vault && heddle endpoint create vault --network net --netns vault --address 10.63.0.99 \
         --acl 'deny any from container:api; allow any'");
    let vault = Netns::open(host.path_via_proc("/run/netns/vault")).unwrap();
    let trap = vault.udp_receiver(("0.0.0.0", TRAP_PORT), TIMEOUT);
    for name in ["api", "friend"] {
        host.run(&format!(
            "docker run -d --name {name} --network net --restart always --stop-signal KILL web \
             sh -c 'while true; do busybox tftp -g -r {name} 10.63.0.99; done'"
        ));
    }
    let mut starts = BTreeSet::new();
    let mut check_start = || {
        wait_until("`api` is denied by name", || {
            let entries = parse_entries(&host.run("heddle observe --recent --denied --json vault"));
            let mut denied =
                entries.iter().filter(|entry| entry.relation.verdict == Verdict::Denied);
            denied.next_back().is_some_and(|entry| {
                entry.relation.from.name == "api" && starts.insert(entry.source)
            })
        });
        let mut request = [0; 64];
        trap.set_nonblocking(false).unwrap();
        trap.peek(&mut request).unwrap();
        trap.set_nonblocking(true).unwrap();
        while trap.recv(&mut request).is_ok() {
            assert_contains(&String::from_utf8_lossy(&request), "friend");
        }
    };
    check_start();
    host.kill_and_wait("dockerd", "TERM");
    host.start_docker();
    check_start();
    host.run("heddle endpoint rm vault");
}
