//! `heddle upgrade` from a release whose networks all use `heddle-out`.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dataplane::device::netns::Netns;
use perf::lab::Cancel;
use perf::lab::host::Lab;
use perf::lab::overlay::{HostKind, Kind, Plan, Topology};
use perf::lab::underlay::Underlay;
use serde::Deserialize;
use tests::greeter::{connect, greeted, serve, speak};
use tests::{PATIENCE, Turn, eventually, heddle};

use super::interface::output;
use super::release::Release;

const PORT: u16 = 6767;
const BLOCKED: u16 = 6768;
const PUBLISHED: u16 = 8080;
const GATEWAY: &str = "10.200.1.1";

test_each_release! {
    #[ignore = "it needs the released binary: tests/run released"]
    networks_get_their_devices_and_keep_their_connections,
    #[ignore = "it needs the released binary: tests/run released"]
    a_rule_for_the_shared_link_keeps_its_effect_until_it_is_replaced,
}

fn networks_get_their_devices_and_keep_their_connections(release: &Release) {
    for kind in [Kind::Tap, Kind::VethByPacketSockets] {
        let mut site = Site::start(&release.binary(), kind);
        let mut streams = site.connect();
        site.upgrade(&release.binary());
        eventually("the network has its device", PATIENCE, || site.has_device().then_some(()));
        streams.extend(site.connect());
        streams.iter_mut().for_each(speak);
    }
}

fn a_rule_for_the_shared_link_keeps_its_effect_until_it_is_replaced(release: &Release) {
    let mut site = Site::start(&release.binary(), Kind::Tap);
    let rule =
        |device| format!("iptables -w -A FORWARD -i {device} -p tcp --dport {BLOCKED} -j DROP");
    site.run(&rule("heddle-out"));
    let mut streams = site.connect();
    assert!(site.is_blocked());
    site.upgrade(&release.binary());
    let name = "rule 1 of chain FORWARD in iptables-nft table filter matches the device heddle-out";
    eventually("the log names the rule", PATIENCE, || site.log().contains(name).then_some(()));
    let doctor = site.heddle(&heddle(), &["doctor"]);
    let doctor = site.netns(0).run(|| { doctor }.output()).unwrap().unwrap().stdout;
    assert!(
        String::from_utf8_lossy(&doctor).contains(name),
        "{}",
        String::from_utf8_lossy(&doctor)
    );
    output(&mut site.heddle(&heddle(), &["reload"]));
    assert!(site.is_blocked() && !site.has_device());
    streams.extend(site.connect());

    site.run(&rule("br-hd-+"));
    output(&mut site.heddle(&heddle(), &["reload"]));
    eventually("the network has its device", PATIENCE, || site.has_device().then_some(()));
    assert!(site.is_blocked());
    streams.extend(site.connect());
    streams.iter_mut().for_each(speak);
}

/// A host with one endpoint, which has a published port, and a host outside.
struct Site {
    topology: Topology,
    lab: Lab,
    _turn: Turn,
}

impl Site {
    fn start(released: &Path, kind: Kind) -> Self {
        let (turn, lab) = (Turn::take(), Lab::new(Cancel::new()).unwrap());
        let mut plan =
            Plan::new("", Underlay::default()).host(HostKind::Heddle, 1).host(HostKind::Kernel, 0);
        plan.kind = kind;
        plan.settings.more = format!(
            "[[service]]\nname = \"front\"\nnetwork = \"web\"\nvip = \"10.200.1.200\"\n\
             ports = [{{ target = {PORT}, published = {PUBLISHED} }}]\n\
             backends = [{{ address = \"{}\" }}]\n",
            plan.addresses(0)[0]
        );
        let site =
            Self { topology: Topology::start(&lab, released, plan).unwrap(), lab, _turn: turn };
        for netns in [site.topology.container(0).netns(), site.netns(0), site.netns(1)] {
            serve(netns, PORT, 0);
            serve(netns, BLOCKED, 0);
        }
        site
    }

    /// Opens a connection on each path through the host. The first release does not route to containers.
    fn connect(&self) -> Vec<TcpStream> {
        let (plan, inside) = (self.topology.plan(), self.topology.container(0).netns());
        let [host, outside] = [0, 1].map(|host| plan.host_address(host).to_string());
        let own = plan.addresses(0)[0].to_string();
        let mut paths = vec![(inside, &*outside, PORT), (self.netns(1), &host, PUBLISHED)];
        if !self.run(&format!("ip address show to {GATEWAY}")).is_empty() {
            paths.extend([(inside, GATEWAY, PORT), (self.netns(0), &own, PORT)]);
            paths.push((self.netns(0), "127.0.0.1", PUBLISHED));
        }
        let open = |(client, server, port)| {
            let mut stream = eventually(server, PATIENCE, || connect(client, (server, port)).ok());
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            greeted(&mut stream);
            stream
        };
        paths.into_iter().map(open).collect()
    }

    fn is_blocked(&self) -> bool {
        let server = SocketAddr::new(self.topology.plan().host_address(1), BLOCKED);
        let connect = || TcpStream::connect_timeout(&server, Duration::from_millis(400));
        self.topology.container(0).netns().run(connect).unwrap().is_err()
    }

    fn has_device(&self) -> bool {
        self.run(&format!("ip -brief address show to {GATEWAY}")).starts_with("br-hd-web")
    }

    fn upgrade(&mut self, released: &Path) {
        #[derive(Deserialize)]
        struct Report {
            pid: u32,
        }
        let report =
            output(self.heddle(released, &["upgrade", "--json", "--binary"]).arg(heddle()));
        let Report { pid } = serde_json::from_str(&report).unwrap();
        self.topology.switch(0).unwrap().follow(&self.lab, pid).unwrap();
    }

    fn heddle(&self, binary: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary);
        command.arg("--api").arg(self.topology.api(0)).args(arguments);
        command
    }

    fn run(&self, script: &str) -> String {
        self.netns(0).run(|| output(Command::new("sh").args(["-ec", script]))).unwrap()
    }

    fn log(&self) -> String {
        let name = self.topology.plan().host_name(0);
        fs::read_to_string(self.lab.directory().join(name).with_extension("log")).unwrap()
    }

    fn netns(&self, host: usize) -> &Netns {
        self.topology.host(host).netns()
    }
}
