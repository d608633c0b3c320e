//! A VIP moves between two hosts, by keepalived or in a cluster. With direct routing, connections
//! go on.

use std::convert::identity;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use rustix::fs::OFlags;

use super::*;

const KEEPALIVED_CONF: &str = include_str!("../../../../examples/keepalived.conf");

/// Two balancers for three machines.
pub(super) struct Pair {
    pub(super) balancers: [Balancer; 2],
    pub(super) lan: BalancedLan,
    pub(super) testbed: Testbed<()>,
}

impl Pair {
    fn start(failover: &str) -> Self {
        Self::with_mode(Mode::Direct, failover)
    }

    /// In gateway mode, the machines' next hop is a further VIP.
    pub(super) fn with_mode(mode: Mode, keys: &str) -> Self {
        const NEXT_HOP: u8 = 254;
        let (testbed, lan) = lan();
        mode.prepare(&lan, NEXT_HOP);
        let keys = [PORTS_TOML, mode.keys(), keys].join("\n");
        let mut service = balanced_lan::service_toml(machine_addresses(0..3), &keys);
        if mode == Mode::Gateway {
            let [v4, v6] = Site::Lan.addresses(NEXT_HOP);
            service = service.replace("vip = [", &format!("vip = [\"{v4}\", \"{v6}\", "));
        }
        let balancers = [("lb-a", 2), ("lb-b", 3)].map(|(name, gateway)| {
            let host = lan.add_host(testbed.lab(), name, Some(19 + gateway)).unwrap();
            let network = balanced_lan::network_toml(gateway, PARENT);
            let tables = format!("[underlay]\ndevice = \"eth0\"\n{network}{service}");
            Balancer::start(&testbed, host, &tables)
        });
        balancers.iter().for_each(|balancer| balancer.wait_for_ready(6));
        Self { balancers, lan, testbed }
    }

    /// Waits until this host holds the VIPs, and the other does not, if it runs.
    #[track_caller]
    pub(super) fn wait_for_holder(&self, holder: Option<usize>) {
        let running = self.balancers.iter().enumerate().filter(|(_, it)| it.switch.is_some());
        let holds = |(_, balancer): &(_, &Balancer)| balancer.service()["holds_vips"] == true;
        let holders = || Vec::from_iter(running.clone().filter(holds).map(|(index, _)| index));
        wait_for_eq("the hosts that hold the VIPs", &Vec::from_iter(holder), holders);
    }

    /// A connection from each client to each machine, in both IP versions.
    pub(super) fn open_connections(&self) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        for vip in vips() {
            for client in [&self.lan.near, &self.lan.far] {
                streams.extend((0..3).map(|server| connect_to(client, vip, server)));
            }
        }
        streams
    }

    pub(super) fn form_cluster(&self) {
        let [first, second] = self.balancers.each_ref().map(|balancer| &balancer.client);
        first.run("cluster init");
        let token = first.run("cluster token");
        second.run(&format!("cluster join {} 192.0.2.21", token.trim()));
        wait_until("the hosts see each other", || {
            second.run("status").contains("2 of 2 hosts alive")
        });
    }

    /// Connects a host to the LAN or disconnects it, without a change of its carrier.
    fn set_connected(&self, host: usize, is_connected: bool) {
        let master = if is_connected { "master lan" } else { "nomaster" };
        self.lan
            .router
            .exec(&format!("ip link set dev {} {master}", self.balancers[host].host.name()));
    }

    /// Runs the example file, with this host's paths. The first host has the higher priority.
    pub(super) fn start_keepalived(&self, index: usize, edit: fn(String) -> String) -> Keepalived {
        let Balancer { host, client, .. } = &self.balancers[index];
        let file = |extension| self.testbed.directory().join(host.name()).with_extension(extension);
        let fifo = balanced_lan::keepalived_fifo(self.testbed.lab(), host);
        let command = format!("{} --api {}", trusted_heddle(), client.socket().display());
        let config = KEEPALIVED_CONF
            .replace("/var/lib/heddle/keepalived.fifo", fifo.to_str().unwrap())
            .replace("\"heddle service", &format!("\"{command} service"))
            .replace("priority 100", ["priority 150", "priority 100"][index]);
        fs::write(file("conf"), edit(config)).unwrap();
        let mut command = Command::new("keepalived");
        command.args(["--dont-fork", "--log-console", "--vrrp", "--use-file"]).arg(file("conf"));
        command.arg("--pid").arg(file("pid")).arg("--vrrp_pid").arg(file("vrrp-pid"));
        let parent = KillOnDrop(host.spawn_logged(&mut command, &file("keepalived-log")));
        Keepalived { parent, vrrp_pid_file: file("vrrp-pid"), log: file("keepalived-log") }
    }
}

/// The binary at a path of which only root can change any part, as `enable_script_security` needs.
fn trusted_heddle() -> &'static str {
    const PATH: &str = "/run/keepalived-heddle";
    if !Path::new(PATH).exists() {
        fs::copy(heddle(), PATH).unwrap();
        fs::set_permissions(PATH, Permissions::from_mode(0o700)).unwrap();
    }
    PATH
}

pub(super) struct Keepalived {
    parent: KillOnDrop,
    vrrp_pid_file: PathBuf,
    log: PathBuf,
}

impl Keepalived {
    /// Reloads, and waits for a further line of the log that has `text`.
    fn reload_until(&self, text: &str) {
        let count = || fs::read_to_string(&self.log).unwrap().matches(text).count();
        let old_count = count();
        send_signal(self.parent.0.id(), Signal::HUP);
        wait_until(&format!("keepalived logs: {text}"), || count() > old_count);
    }

    /// Kills both processes, so that neither says anything to heddle or to the other host.
    fn kill(self) {
        let vrrp = fs::read_to_string(&self.vrrp_pid_file).unwrap().trim().parse().unwrap();
        send_signal(self.parent.0.id(), Signal::STOP);
        send_signal(vrrp, Signal::KILL);
    }
}

#[test]
fn keepalived_moves_the_vips_when_heddle_keepalived_or_the_link_fails() {
    let mut pair = Pair::start("keepalived = \"web\"");
    pair.wait_for_holder(None);
    assert_contains(&pair.balancers[0].client.run("status"), "keepalived is not running");
    let [master, backup] = [0, 1].map(|host| pair.start_keepalived(host, identity));
    pair.wait_for_holder(Some(0));
    let mut streams = pair.open_connections();

    pair.balancers[0].upgrade(&pair.testbed);
    assert_eq!(pair.balancers[0].service()["holds_vips"], true);
    assert_connected(&mut streams);

    pair.balancers[0].kill();
    pair.wait_for_holder(Some(1));
    assert_connected(&mut streams);
    pair.balancers[0].launch(&pair.testbed);
    pair.wait_for_holder(Some(0));
    assert_connected(&mut streams);

    pair.set_connected(0, false);
    assert_connected(&mut streams);
    pair.set_connected(0, true);
    pair.wait_for_holder(Some(0));
    assert_connected(&mut streams);

    master.kill();
    pair.wait_for_holder(Some(1));
    assert_connected(&mut streams);

    backup.kill();
    pair.wait_for_holder(None);
    wait_until("the last holder stops finishing its connections", || {
        streams[0].write_all(b"?").unwrap();
        pair.balancers[1].client.drops("vip_standby") > 0
    });
}

/// With a weighted script, a master writes `BACKUP_PRIORITY` in each reload.
fn with_priority_events(config: String) -> String {
    let config = config.replace("    timeout 3\n", "    timeout 3\n    weight 20\n");
    config.replace("global_defs {", "global_defs {\nvrrp_notify_priority_changes true")
}

#[test]
fn reloads_of_keepalived_keep_the_vips() {
    let pair = Pair::start("keepalived = \"web\"");
    let keepalived = pair.start_keepalived(0, with_priority_events);
    pair.wait_for_holder(Some(0));
    let mut streams = pair.open_connections();
    let fifo = balanced_lan::keepalived_fifo(pair.testbed.lab(), &pair.balancers[0].host);
    let fifo = rustix::fs::open(fifo, OFlags::RDONLY | OFlags::NONBLOCK, rustix::fs::Mode::empty())
        .unwrap();
    for _ in 0..short_or_full(10, 300) {
        keepalived.reload_until("Changing effective priority");
        wait_until("heddle has read the FIFO", || rustix::io::ioctl_fionread(&fifo) == Ok(0));
        assert_eq!(pair.balancers[0].service()["holds_vips"], true);
        assert_connected(&mut streams);
    }
    pair.balancers[0].client.assert_no_drops(&["vip_standby"]);
    keepalived.kill();
    pair.wait_for_holder(None);
}

#[test]
fn status_names_a_dropped_fifo_and_an_instance_that_keepalived_lacks() {
    let pair = Pair::start("keepalived = \"web\"");
    let late_user = |config: String| {
        let fifo_line = config.lines().find(|line| line.contains("vrrp_notify_fifo")).unwrap();
        config
            .replace(fifo_line, "")
            .replace("script_user root", &format!("{fifo_line}\nscript_user root"))
    };
    let first = pair.start_keepalived(0, late_user);
    let _second =
        pair.start_keepalived(1, |config| config.replace("instance web", "instance VI_1"));
    pair.wait_for_holder(Some(0));
    first.reload_until("Reloading");
    pair.balancers[0].wait_for_problem("precedes `script_user`");
    pair.balancers[1].wait_for_problem("has not reported the instance `web` (reported: `VI_1`)");
}

#[test]
fn the_first_live_member_of_a_cluster_holds_the_vips() {
    let mut pair = Pair::start(HOSTS);
    assert_contains(&pair.balancers[1].client.run("status"), "is no member of a cluster");
    pair.form_cluster();
    pair.wait_for_holder(Some(0));
    let mut streams = pair.open_connections();
    assert!(!pair.balancers[1].problems().contains("another device"), "the holder is no conflict");

    pair.balancers[0].kill();
    pair.wait_for_holder(Some(1));
    assert_connected(&mut streams);
    pair.balancers[1].upgrade(&pair.testbed);
    assert_eq!(pair.balancers[1].service()["holds_vips"], true);
    assert_connected(&mut streams);
    pair.balancers[0].launch(&pair.testbed);
    pair.wait_for_holder(Some(0));
    assert_connected(&mut streams);

    pair.set_connected(0, false);
    assert_connected(&mut streams);
    pair.set_connected(0, true);
    pair.wait_for_holder(Some(0));
    assert_connected(&mut streams);
}

test_cases! {
    a_returning_member_waits_for_its_checks: assert_returns_without_harm(false),
    a_returning_master_waits_for_its_checks: assert_returns_without_harm(true),
}

/// The preferred host loses its link. When that is back, one machine still ignores the host.
fn assert_returns_without_harm(uses_keepalived: bool) {
    let failover = match uses_keepalived {
        true => "keepalived = \"web\"",
        false => HOSTS,
    };
    let pair = Pair::start(&format!("{failover}\n{FAST_CHECK}"));
    let hosts = (0..2).filter(|_| uses_keepalived);
    let _programs = Vec::from_iter(hosts.map(|host| pair.start_keepalived(host, identity)));
    if !uses_keepalived {
        pair.form_cluster();
    }
    pair.wait_for_holder(Some(0));
    let mut streams = pair.open_connections();
    let [preferred, other] = &pair.balancers;

    pair.lan.router.exec("ip link set dev lb-a down");
    pair.wait_for_holder(Some(1));
    preferred.wait_for_ready(0);
    let gauge = |balancer: &Balancer| balancer.metric(&["service_vip_held", "192.0.2.100"]);
    assert_eq!([preferred, other].map(gauge), [0, 1]);
    assert_eq!(other.metric(&["service_vip_routed", "192.0.2.100"]), 0);
    let held = |balancer: &Balancer| u8::from(balancer.service()["holds_vips"] == true);
    assert_contains(&preferred.client.error_of("service ready web"), "has no link");

    pair.lan.machines[2].drop_packets("input", "ip saddr 192.0.2.2");
    pair.lan.router.exec("ip link set dev lb-a up");
    let mut stays_with_the_other_host = || {
        assert_connected(&mut streams);
        assert_eq!([preferred, other].map(held), [0, 1]);
    };
    wait_until("the preferred host knows its backends", || {
        stays_with_the_other_host();
        let refusal = preferred.client.try_run("service ready web").unwrap_err();
        refusal.contains("the holder has other healthy backends")
    });
    stays_with_the_other_host();

    pair.lan.machines[2].stop_dropping();
    wait_until("the preferred host holds the VIPs", || {
        assert_connected(&mut streams);
        open(&pair.lan.far, (vips()[0], TCP_PORT));
        [preferred, other].map(held) == [1, 0]
    });
    assert_connected(&mut streams);
}

#[test]
fn a_host_without_a_daemon_answers_no_arp_for_a_vip() {
    let mut pair = Pair::start(HOSTS);
    pair.form_cluster();
    pair.wait_for_holder(Some(0));
    let mut streams = vips().map(|vip| connect_to(&pair.lan.near, vip, 0));
    assert_connected(&mut streams);
    pair.balancers.iter_mut().for_each(Balancer::kill);
    pair.lan.near.exec("ip neighbour flush dev eth0");
    for vip in vips() {
        assert!(!pair.lan.near.can_ping(vip));
        let entry = pair.lan.near.exec(&format!("ip neighbour show {vip}"));
        assert!(!entry.contains("lladdr"), "{entry}");
    }
}

#[test]
fn the_backends_default_route_moves_with_the_vip_of_the_other_card() {
    let (testbed, lan) = lan();
    let inner = testbed.add_namespace("inner");
    inner.sh("ip link set lo up; ip link add back up address 02:00:00:00:51:01 type bridge
         ip address add 10.0.1.13/24 dev back; ip route add default via 10.0.1.254");
    serve(&inner, TCP_PORT, 13);
    let balancers = [("lb-a", 2), ("lb-b", 3)].map(|(name, gateway)| {
        let host = lan.add_host(testbed.lab(), name, Some(19 + gateway)).unwrap();
        inner.exec(&format!("ip link add {name} up master back type veth peer name eth1 netns {}", host.netns_name()));
        host.exec("ip link set eth1 up");
        let service = |name, keys| {
            format!("[[service]]\nname = \"{name}\"\nports = [80]\nbackends = [\"10.0.1.13\"]\n{HOSTS}\n{FAST_CHECK}\n{keys}\n")
        };
        let tables = [
            "[underlay]\ndevice = \"eth0\"\n".to_owned(),
            balanced_lan::network_toml(gateway, PARENT),
            format!(
                "[[network]]\nname = \"back\"\ndriver = \"bridge\"\nparent = \"eth1\"\n\
                 subnets = [\"10.0.1.0/24\"]\ngateway = \"10.0.1.{gateway}\"\n"
            ),
            service("front", "network = \"lan\"\nvip = \"192.0.2.100\"\nbackend_network = \"back\""),
            service("inner", "network = \"back\"\nvip = \"10.0.1.254\""),
        ];
        Balancer::start(&testbed, host, &tables.concat())
    });
    let pair = Pair { balancers, lan, testbed };
    pair.form_cluster();
    let assert_served_by = |holder: usize| {
        let holds = |it: &Balancer| {
            [0, 1].map(|index| it.client.show("status")["services"][index]["holds_vips"] == true)
        };
        wait_until("the host holds both VIPs", || holds(&pair.balancers[holder]) == [true; 2]);
        let mut stream = wait_for_server(&pair.lan.far, (vips()[0], TCP_PORT));
        assert_eq!(read_banner(&mut stream), (13, Site::FarClient.addresses(7)[0]));
        stream
    };
    let mut stream = assert_served_by(0);
    let [first, second] = pair.balancers.each_ref().map(|balancer| &balancer.client);
    assert_contains(&first.run("drain --timeout 1s"), "still serves open connections");
    round_trip(&mut stream);
    assert_eq!(second.rows("connections"), [Value::Null; 0], "both directions are passed on");
    first.run("activate");
    assert_served_by(0);
    for (side, ready) in [(&pair.lan.router, 1), (&inner, 0)] {
        side.exec("ip link set dev lb-a down");
        assert_served_by(1);
        wait_until("the checks have their result", || {
            pair.balancers[0].client.show("status")["services"][0]["ready"] == ready
        });
        round_trip(&mut stream);
        side.exec("ip link set dev lb-a up");
        assert_served_by(0);
        round_trip(&mut stream);
    }
}
