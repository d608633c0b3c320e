//! Real Podman and netavark. The scenarios also run with Podman's bridge driver, which is the
//! expected behaviour.

use tests::prelude::*;

use super::cgroup::Cgroup;
use super::tutorial::{CONTAINERS_PAGE, FAKE_SYSTEMD, run_blocks, section};

/// Installs Podman from `$root`, and imports an image that replies with its host name.
const INSTALL_SCRIPT: &str = r#"
    set -e
    printf '#!/bin/sh\nexec in-cgroup %s "$@"\n' "$root/usr/bin/podman" > /usr/local/bin/podman
    chmod +x /usr/local/bin/podman
    # Podman's locks.
    mount -t tmpfs tmpfs /dev/shm
    rm -rf /etc/containers && mkdir /etc/containers && cd /etc/containers
    echo '{"default": [{"type": "insecureAcceptAnything"}]}' > policy.json
    printf '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n' > storage.conf
    cat > containers.conf <<END
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
pids_limit = 0
[engine]
helper_binaries_dir = ["$root/usr/lib/podman", "/usr/libexec/podman"]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "runc"
END
    mkdir -p /tmp/image/{bin,www/cgi-bin} && cd /tmp/image
    cp /bin/busybox bin
    for tool in sh httpd hostname wget; do ln -s busybox bin/$tool; done
    printf '#!/bin/sh\necho\nhostname\n' > www/cgi-bin/index.cgi
    printf '#!/bin/sh\ntrap exit TERM\nhttpd -f -p 80 -h /www & wait\n' > serve
    chmod +x www/cgi-bin/index.cgi serve
    tar -c . | podman import --change 'CMD ["/serve"]' - busybox
    podman tag busybox nginx
"#;

/// A host with Podman, and a client on its LAN.
struct Podman {
    // Fields are dropped in this order.
    testbed: Testbed<Lan<2>>,
    cgroup: Cgroup,
    driver: &'static str,
}

impl Podman {
    fn install(driver: &'static str) -> Self {
        let root = tests::tool_directory("HEDDLE_PODMAN", "podman");
        let podman = Self { testbed: Testbed::lan(), cgroup: Cgroup::new(), driver };
        podman.cgroup.mount(podman.host());
        podman.run(&format!("root='{root}'\n{INSTALL_SCRIPT}"));
        // Fakes systemd only for heddle's driver: with the bridge driver, netavark would try to
        // start its DNS server through the fake.
        if driver == "heddle" {
            podman.run(FAKE_SYSTEMD);
        }
        podman
    }

    fn start(driver: &'static str) -> Self {
        let podman = Self::install(driver);
        if driver == "heddle" {
            podman.run("heddle setup");
        }
        podman
    }

    fn host(&self) -> &Machine {
        &self.testbed.hosts[0]
    }

    fn run(&self, line: &str) -> String {
        self.host().run(line)
    }

    /// Creates a network, and returns its subnets.
    fn create_network(&self, name: &str, flags: &str) -> String {
        self.run(&format!("podman network create -d {} {flags} {name}", self.driver));
        let template = "{{range .Subnets}}{{.Subnet}} {{end}}";
        self.run(&format!("podman network inspect -f '{template}' {name}"))
    }

    fn run_container(&self, name: &str, flags: &str) {
        self.run(&format!("podman run -d --name {name} --hostname {name} {flags} busybox"));
    }

    /// Fetches the page at `address` from inside a container, with retries. The page is the
    /// server's host name.
    fn fetch(&self, container: &str, address: &str) -> String {
        self.host().retry(&format!("timeout 10 podman exec {container} wget -qO- {address}"))
    }

    fn assert_unresolved(&self, container: &str, name: &str) {
        let line = format!("podman exec {container} wget -qO- {name}.dns.podman.");
        self.host()
            .retry(&format!("! timeout 10 {line} 2> /tmp/error && grep 'bad address' /tmp/error"));
    }

    fn fetch_from_lan(&self, port: u16) -> String {
        self.testbed.hosts[1].retry(&format!("curl -sf -m 3 192.0.2.11:{port}"))
    }
}

#[test]
fn documented_podman_commands_work() {
    let podman = Podman::install("heddle");
    assert_eq!(run_blocks(&podman.testbed.hosts, section(CONTAINERS_PAGE, "Podman")), [10]);
}

test_cases! {
    #[ignore = "slow"] heddle_serves_containers_in_two_networks: check_two_networks("heddle"),
    #[ignore = "slow"] the_bridge_serves_containers_in_two_networks: check_two_networks("bridge"),
    #[ignore = "slow"] heddle_serves_pods: check_pods("heddle"),
    #[ignore = "slow"] the_bridge_serves_pods: check_pods("bridge"),
    #[ignore = "slow"] heddle_assigns_and_reuses_subnets: check_subnets("heddle"),
    #[ignore = "slow"] the_bridge_assigns_and_reuses_subnets: check_subnets("bridge"),
}

#[test]
#[ignore = "slow"]
fn containers_and_networks_have_access_rules() {
    let podman = Podman::start("heddle");
    podman.create_network("net", "-o 'acl=allow any to service:db'");
    podman.run_container("db", "--network 'net:acl=deny any from cron'");
    podman.run_container("api", "--network net");
    podman.run_container("cron", "--network net");
    assert_eq!(podman.fetch("api", "db"), "db");
    for (client, server) in [("cron", "db"), ("db", "api")] {
        podman
            .host()
            .error_of(&format!("podman exec {client} busybox timeout 1 wget -qO- {server}"));
        podman.host().retry(&format!(
            "heddle observe --recent --denied | grep '{client} *{server} *80/tcp'"
        ));
    }
    for (options, reason) in [
        ("acl=deny form api", "`form`"),
        ("acls=deny any", "write `acl`"),
        ("ACL=deny any", "write `acl`"),
        ("heddle.acl=deny any", "write `acl`"),
        ("acl=deny any to db,api", "a comma ends `acl`"),
    ] {
        let line = format!("podman run --rm --network 'net:{options}' busybox hostname");
        assert_contains(&podman.host().error_of(&line), reason);
    }
    let line = "podman network create -d heddle --label 'heddle.acl=deny any' labelled";
    assert_contains(&podman.host().error_of(line), "-o acl");
}

#[test]
fn podman_reserves_published_ports_in_all_networks() {
    const DROP_IN: &str = "/etc/containers/containers.conf.d/50-heddle.conf";
    let podman = Podman::start("heddle");
    let host = podman.host();
    let written = podman.run(&format!("cat {DROP_IN}"));
    // A stored file that turns the reservation off.
    podman.run(&format!(
        "printf '%s\\n' '# Otherwise Podman binds the ports that heddle is to publish.' \
         'enable_port_reservation = false' >> {DROP_IN} && heddle upgrade"
    ));
    // The new daemon updates the file after the old one has exited, and before it answers.
    assert_eq!(podman.run(&format!("heddle show ports > /dev/null && cat {DROP_IN}")), written);

    podman.create_network("net", "");
    podman.run("podman network create --disable-dns own && echo host > /tmp/index.html");
    host.spawn("server", "busybox httpd -f -p 8067 -h /tmp");
    assert_eq!(podman.fetch_from_lan(8067), "host");
    for network in ["own", "net"] {
        let line = format!("podman run --rm --network {network} -p 8067:80 busybox hostname");
        assert_contains(&host.error_of(&line), "address already in use");
    }

    podman.run_container("web", "--network net -p 8080:80 -p 8090-8091:79-80");
    for event in
        ["true", "podman restart web", "heddle upgrade", "systemctl restart heddle.service"]
    {
        podman.run(event);
        assert_eq!(podman.fetch_from_lan(8080), "web", "{event}");
        // The proxy serves the last two.
        for server in ["127.0.0.1:8080", "[::1]:8080", "[::1]:8091"] {
            assert_eq!(host.retry(&format!("curl -gsf -m 3 {server}")), "web", "{event}");
        }
    }
    let own_ports =
        podman.run("ss -Htlnp | awk '/\"heddle\"/ && $4 ~ /^\\*:/ { print substr($4, 3) }'");
    assert!(own_ports.lines().count() >= 2, "{own_ports}");
    for port in own_ports.lines() {
        podman.testbed.hosts[1].error_of(&format!("curl -sf -m 3 192.0.2.11:{port}"));
    }
}

fn check_two_networks(driver: &'static str) {
    let podman = Podman::start(driver);
    podman.create_network("front", "");
    podman.create_network("back", "--subnet 10.67.0.0/24");
    podman.create_network("vault", "--internal");
    podman.run_container("proxy", "--network front");
    podman.run_container("db", "--network back --network-alias sql");
    podman.run_container("app", "--network front --network back:ip=10.67.0.67 -p 8080:80");
    let assert_is_in_both = || {
        for (name, reply) in [("proxy", "proxy"), ("db.dns.podman", "db"), ("sql", "db")] {
            assert_eq!(podman.fetch("app", name), reply);
        }
        assert_eq!(podman.fetch("db", "app"), "app");
        assert_eq!(podman.fetch_from_lan(8080), "app");
    };
    assert_is_in_both();
    podman.assert_unresolved("proxy", "db");

    let template = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.MacAddress}} {{end}}";
    let read_addresses = || podman.run(&format!("podman inspect -f '{template}' app"));
    let old_addresses = read_addresses();
    podman.run("podman network reload app");
    assert_eq!(read_addresses(), old_addresses);
    assert_is_in_both();

    for (network, lost, kept) in [("front", "proxy", "db"), ("back", "db", "proxy")] {
        podman.run(&format!("podman network disconnect {network} app"));
        podman.assert_unresolved("app", lost);
        assert_eq!(podman.fetch("app", kept), kept);
        assert_eq!(podman.fetch_from_lan(8080), "app");
        podman.run(&format!("podman network connect {network} app"));
        assert_is_in_both();
    }

    podman.run("podman rm -f app");
    podman.run_container("next", "--network vault -p 8080:80");
    podman.run("podman network connect front next");
    assert_eq!(podman.fetch_from_lan(8080), "next");
    assert_eq!(podman.fetch("next", "proxy"), "proxy");
}

fn check_pods(driver: &'static str) {
    let podman = Podman::start(driver);
    podman.create_network("front", "");
    podman.run("podman pod create --name shop --network front -p 8080:80");
    podman.run("podman run -d --pod shop --name server busybox");
    podman.run_container("client", "--network front");
    for _ in 0..2 {
        assert_eq!(podman.fetch("client", "shop"), "shop");
        assert_eq!(podman.fetch("server", "client.dns.podman"), "client");
        assert_eq!(podman.fetch_from_lan(8080), "shop");
        podman.run("podman pod restart shop");
    }
}

fn check_subnets(driver: &'static str) {
    let podman = Podman::start(driver);
    podman.run("ip address add 10.89.0.1/24 dev eth0 && podman network create -d bridge idle");
    assert_eq!(podman.create_network("first", ""), "10.89.2.0/24");
    assert_eq!(podman.create_network("second", ""), "10.89.3.0/24");
    let assert_works = |network: &str| {
        podman.run_container("web", &format!("--network {network} -p 8080:80"));
        assert_eq!(podman.fetch_from_lan(8080), "web");
        let address = podman.run("podman exec web hostname -i");
        assert_eq!(podman.host().retry(&format!("curl -sf -m 3 {address}")), "web");
    };
    assert_works("first");
    podman.run("podman network rm -f first second");
    assert_eq!(podman.create_network("first", "--subnet 10.66.0.0/24"), "10.66.0.0/24");
    podman.create_network("third", "--subnet 10.89.2.0/24");
    assert_works("third");
    podman.host().retry("podman network create -d bridge --subnet 10.89.3.0/24 fourth");
}

#[test]
#[ignore = "slow"]
fn networks_that_were_removed_while_heddle_was_stopped_are_replaced() {
    let podman = Podman::start("heddle");
    podman.run("heddle network create --subnet 10.68.0.0/24 own");
    podman.create_network("own", "");
    podman.create_network("kept", "--subnet 10.65.0.0/24");
    podman.create_network("name", "--subnet 10.66.0.0/24");
    podman.create_network("subnet", "--subnet 10.67.0.0/24");
    podman.run("heddle stop && podman network rm own name subnet");
    podman.host().retry("! pidof heddle");
    podman.run("systemctl restart heddle.service");
    assert_eq!(podman.create_network("name", "--subnet 10.64.0.0/14"), "10.64.0.0/14");
    assert_eq!(podman.create_network("own", ""), "10.68.0.0/24");
    let names = podman.run("heddle show networks --all | awk '$2 == \"api\" { print $1 }'");
    assert_eq!(names, "kept\nname\nown");
}

test_cases! {
    heddle_honours_podmans_flags_and_options: check_options("heddle"),
    #[ignore = "slow"] the_bridge_honours_podmans_flags_and_options: check_options("bridge"),
}

fn check_options(driver: &'static str) {
    let podman = Podman::start(driver);
    let long_name = "long".repeat(20);
    podman.create_network(
        "backup",
        "--subnet 10.66.0.0/24 --ip-range 10.66.0.67-10.66.0.70 -o metric=200 --disable-dns",
    );
    podman.create_network("side", "--subnet 10.67.0.0/24 -o no_default_route=1 -o isolate=true --interface-name brside --disable-dns");
    let subnets = podman.create_network(&long_name, "--ipv6 --subnet fd00:68::/64 --disable-dns");
    assert_contains_all(&subnets, &["fd00:68::/64", "10.89.0.0/24"]);
    podman.run_container("web", &format!("--network backup,side,{long_name} --dns 192.0.2.53"));
    if driver == "heddle" {
        podman.run("systemctl restart heddle.service");
    }
    let inside = |line: &str| podman.run(&format!("podman exec web busybox {line}"));
    assert_contains(&inside("ip address"), "10.66.0.67/24 brd 10.66.0.255");
    assert_eq!(
        inside("ip route | awk '/default/ { print $3, $NF }'"),
        "10.89.0.1 100\n10.66.0.1 200"
    );
    // With its own driver, Podman repeats the line for each network.
    assert_eq!(inside("grep nameserver /etc/resolv.conf | uniq"), "nameserver 192.0.2.53");
    assert_contains(&podman.run("ip address show brside"), "10.67.0.1/24");
    let overlap = podman.run(&format!(
        "podman network create -d {driver} --subnet 10.66.0.0/24 -o vlan=7 twin 2>&1 || true"
    ));
    assert_contains(&overlap, "10.66.0.0/24 is already used");
}
