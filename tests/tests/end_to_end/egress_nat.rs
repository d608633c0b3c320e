//! What is outside of a host's networks, and between the subnets of one: reached by the gateway, by real kernels.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use dataplane::device::netlink::Netlink;
use dataplane::device::netns::Netns;
use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use perf::lab::switch::Switch;
use perf::lab::traffic::Pair;
use perf::lab::traffic::http::{Clients, Server};
use perf::lab::traffic::ping::ping;
use perf::lab::traffic::tcp::{Bulk, bulk};
use serde_json::json;
use tests::{Api, DEVICE, Family, PATIENCE, Plan, World, eventually, greeter, heddle};

/// The host's addresses outside, and those of the machine there, which has no route back to any network.
const HOST: [&str; 2] = ["192.0.2.1", "2001:db8:67::1"];
const THERE: [&str; 2] = ["192.0.2.2", "2001:db8:67::2"];
const PORT: u16 = 6767;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A machine outside, by a wire to the host.
fn outside(world: &World) -> Container {
    let there = world.lab().container("there").unwrap();
    let assign = |netlink: &mut Netlink, device: &str, addresses: [&str; 2]| {
        let index = netlink.link(device)?.expect("it was made").index;
        netlink.set_up(index)?;
        netlink.add_address(index, (ip(addresses[0]), 24))?;
        netlink.add_address(index, (ip(addresses[1]), 64))
    };
    let near = |netlink: &mut Netlink| {
        netlink.add_veth("wan", DEVICE, 1, Some(there.netns()))?;
        assign(netlink, "wan", HOST)
    };
    world.host().netlink(near).unwrap();
    there.netlink(|netlink| assign(netlink, DEVICE, THERE)).unwrap();
    there
}

/// A host with a way out, and who is there.
fn start(plan: Plan) -> (World, Container) {
    let mut world = World::prepare(plan);
    let there = outside(&world);
    world.launch();
    world.wait_until_running();
    greeter::serve(there.netns(), PORT, 67);
    (world, there)
}

/// Waits until a container reaches an address: some of its own, or of others on the way, are tentative at first.
fn wait_for(world: &World, from: &Container, address: &str) {
    eventually(&format!("{} reaches {address}", from.name()), PATIENCE, || {
        let trips = ping(from.netns(), ip(address), 1, 56, world.cancel()).unwrap();
        (trips.lost() == 0).then_some(())
    });
}

/// Makes an endpoint of a network at run time, with its container.
fn endpoint(world: &World, network: &str, name: &str, addresses: [&str; 2]) -> Container {
    let container = world.lab().container(name).unwrap();
    let body = json!({
        "network": network, "name": name, "kind": "tap", "netns": container.netns_name(),
        "device": DEVICE, "address": addresses,
    });
    world.api().create("endpoints", &body).unwrap();
    container.wait_until_running(DEVICE, PATIENCE, world.cancel()).unwrap();
    container
}

/// What a greeter outside says by UDP.
fn ask(from: &Container, address: &str) -> (usize, IpAddr) {
    let any = if address.contains(':') { "[::]:0" } else { "0.0.0.0:0" };
    let ask = || {
        let socket = UdpSocket::bind(any).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.send_to(b"question", SocketAddr::new(ip(address), PORT)).unwrap();
        let mut answer = [0; 67];
        let length = socket.recv(&mut answer).unwrap();
        greeter::read(&answer[..length])
    };
    from.netns().run(ask).unwrap()
}

#[test]
fn endpoints_reach_what_is_outside_as_their_host() {
    let (world, there) = start(Plan::pair(""));
    let twin = json!({
        "name": "twin", "driver": "bridge", "subnets": ["10.200.1.0/24", "fd00:200:1::/64"],
    });
    world.api().create("networks", &twin).unwrap();
    let same = Family::BOTH.map(|family| world.plan().address("a", family).to_string());
    let twin = endpoint(&world, "twin", "t", [&same[0], &same[1]]);
    for (own, address) in HOST.into_iter().zip(THERE) {
        for container in [world.container("a"), world.container("b"), &twin] {
            wait_for(&world, container, address);
            let trips = ping(container.netns(), ip(address), 3, 4_000, world.cancel()).unwrap();
            assert_eq!(trips.lost(), 0, "in fragments to {address}");
            let mut stream = greeter::connect(container.netns(), (address, PORT)).unwrap();
            assert_eq!(greeter::greeted(&mut stream), (67, ip(own)));
            let sent: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
            let mut got = vec![0; sent.len()];
            let mut writer = stream.try_clone().unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| writer.write_all(&sent).unwrap());
                stream.read_exact(&mut got).unwrap();
            });
            assert!(got == sent, "every byte came back");
            assert_eq!(ask(container, address), (67, ip(own)));
        }
        let pair = Pair { client: world.netns("a"), server: there.netns(), address: ip(address) };
        let plan = Bulk::throughput(2, Duration::from_secs(1));
        let transfer = bulk(&pair, &plan, world.cancel()).unwrap();
        println!("{address}: {:.2} Gbit/s", transfer.bits_per_second() / 1e9);
        assert_eq!(transfer.checksum_errors(), 0);
    }
    // Who is outside reaches nobody who has not asked.
    assert!(ping(there.netns(), ip(&same[0]), 1, 56, world.cancel()).unwrap().lost() > 0);
}

/// Where [`ask_often`] asks.
pub(crate) const OFTEN: u16 = 8067;

/// Has a container ask a host outside again and again, by a connection each time, until all of its ports have come again.
/// The server closes them, and so knows of each for another minute: as those of `seen`.
pub(crate) fn ask_often(client: &Netns, there: &Netns, [seen, address]: [IpAddr; 2]) {
    let server = Server::start(there, OFTEN, "there").unwrap();
    eventually("there is a way", PATIENCE, || {
        greeter::connect(client, (&address.to_string(), OFTEN)).ok()
    });
    let clients = Clients::start(client, seen, (address, OFTEN).into(), 2).unwrap();
    // The timeout bounds a stall, and not the rate.
    for sent in (1_000..=20_000).step_by(1_000) {
        let outcome = eventually("more connections are made", PATIENCE * 3, || {
            Some(clients.outcome()).filter(|outcome| outcome.sent() > sent || outcome.failed > 0)
        });
        assert_eq!((outcome.failed, outcome.mistaken), (0, 0), "of {}", outcome.sent());
    }
    drop((clients, server));
}

#[test]
fn who_opens_thousands_of_connections_to_one_server_loses_none() {
    let (world, there) = start(Plan::pair(""));
    for (own, address) in HOST.into_iter().zip(THERE) {
        wait_for(&world, world.container("a"), address);
        ask_often(world.netns("a"), there.netns(), [ip(own), ip(address)]);
    }
}

#[test]
fn internal_networks_have_no_way_out() {
    let plan = Plan::new().network("web", "").port("a", "").network("db", "internal = true");
    let (mut world, _there) = start(plan.port("d", ""));
    wait_for(&world, world.container("a"), THERE[0]);
    // Its endpoints have no default route; with one, the gateway refuses.
    for (family, address) in Family::BOTH.into_iter().zip(THERE) {
        let gateway = world.plan().gateway(2, family);
        world.netlink("d", |netlink| {
            let index = netlink.link(DEVICE)?.expect("the device").index;
            netlink.add_default_route(gateway, index)
        });
        assert!(ping(world.netns("d"), ip(address), 1, 56, world.cancel()).unwrap().lost() > 0);
    }
    // The device goes with the last network that the host is a member of.
    let device = |world: &World| {
        world.host().netlink(|netlink| netlink.link("heddle-out")).unwrap().is_some()
    };
    assert!(device(&world));
    world.reload(Plan::new());
    eventually("the way out goes", PATIENCE, || (!device(&world)).then_some(()));
}

#[test]
fn subnets_of_one_network_reach_each_other() {
    let (world, _there) = start(Plan::pair(""));
    let wide = json!({
        "name": "wide", "driver": "bridge",
        "subnets": ["10.201.1.0/24", "10.201.2.0/24", "fd00:201:1::/64", "fd00:201:2::/64"],
    });
    world.api().create("networks", &wide).unwrap();
    let one = endpoint(&world, "wide", "one", ["10.201.1.67", "fd00:201:1::67"]);
    let two = endpoint(&world, "wide", "two", ["10.201.2.67", "fd00:201:2::67"]);
    greeter::serve(two.netns(), PORT, 2);
    for (own, address) in [("10.201.1.67", "10.201.2.67"), ("fd00:201:1::67", "fd00:201:2::67")] {
        wait_for(&world, &one, address);
        let mut stream = greeter::connect(one.netns(), (address, PORT)).unwrap();
        assert_eq!(greeter::greeted(&mut stream), (2, ip(own)), "it sees who asks");
        assert_eq!(ask(&one, address), (2, ip(own)));
    }
}

/// A container in two networks goes outside by the first, unless it has a better way of its own, and by the second when that is gone.
#[test]
fn a_second_network_leaves_the_first_its_default_route() {
    let (world, _there) = start(Plan::pair(""));
    let second = json!({ "name": "second", "driver": "bridge", "subnets": ["10.201.1.0/24"] });
    world.api().create("networks", &second).unwrap();
    let container = world.container("a");
    let way = || {
        let route = container.netlink(|netlink| netlink.route(ip(THERE[0]), None)).unwrap();
        route.unwrap().hops[0].gateway
    };
    let before = way();
    assert_eq!(before, Some(world.plan().gateway(1, Family::V4)));
    let body = json!({
        "network": "second", "name": "other", "kind": "tap", "netns": container.netns_name(),
        "device": "eth1", "address": ["10.201.1.67"],
    });
    world.api().create("endpoints", &body).unwrap();
    container.wait_until_running("eth1", PATIENCE, world.cancel()).unwrap();
    assert_eq!(way(), before);
    world.api().update("networks", "second", &json!({ "mtu": 1400 })).unwrap();
    assert_eq!(way(), before);
    let first = world.link("a").expect("heddle's device").index;
    container.netlink(|netlink| netlink.set_down(first)).unwrap();
    assert_eq!(way(), Some(ip("10.201.1.1")));
    wait_for(&world, container, THERE[0]);
}

/// The table by which a host masquerades, as `nft` shows it; empty if there is none.
fn table(world: &World) -> String {
    let mut command = Command::new("nft");
    command.args(["--stateless", "list", "table", "inet", "heddle-out"]);
    let output = world.host().netns().run(|| command.output()).unwrap().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// In one network namespace, with one name for the device: the second heddle waits until the first has gone.
#[test]
fn the_way_out_belongs_to_one_heddle() {
    let (world, _there) = start(Plan::pair(""));
    wait_for(&world, world.container("a"), THERE[0]);
    let before = table(&world);
    assert!(before.contains("snat ip to 169.254.104.2"), "{before}");
    let lab = Lab::new(Cancel::new()).unwrap();
    let (directory, own) = (lab.directory().to_owned(), lab.container("own").unwrap().own_netns());
    let api = directory.join("api.sock");
    let text = format!(
        "[host]\nname = \"other\"\nmemory = \"64MiB\"\nstate = \"{}\"\napi = \"{}\"\n\
         netns = \"{own}\"\n[outside]\nsubnets = [\"169.254.105.0/30\"]\n\
         [[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.201.1.0/24\"]\n",
        directory.join("state").display(),
        api.display(),
    );
    let run = || Switch::start(&lab, world.host(), &heddle(), &text).unwrap();
    let detach = |api: &Api| {
        let mut command = Command::new(heddle());
        let done = command.arg("--api").arg(&api.0).args(["stop", "--detach"]).output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    };
    let api = Api(api);
    for _ in 0..2 {
        // Also what it has noted of an earlier run is not the other's.
        let other = run();
        assert_eq!(table(&world), before);
        drop(other);
    }
    let _other = run();
    detach(&api);
    assert_eq!(table(&world), before);
    wait_for(&world, world.container("b"), THERE[0]);
    let _other = run();
    detach(&world.api());
    eventually("the other one has it", PATIENCE, || {
        table(&world).contains("snat ip to 169.254.105.2").then_some(())
    });
    detach(&api);
    assert_eq!(table(&world), "");
}
