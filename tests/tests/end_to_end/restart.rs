//! heddle dies or stops under load and starts again: containers keep everything, and traffic
//! goes on. Containers come and go under the running heddle.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dataplane::device::netlink::Netlink;
use dataplane::device::netns::Netns;
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction, Watch};
use perf::lab::traffic::{self, Pair};
use tests::{DEVICE, End, Family, Kind, PATIENCE, Paced, Plan, World, eventually};

/// Streams go on until they have been seen to survive. This ends those of a test that has failed.
const LONGEST: Duration = Duration::from_secs(120);

#[test]
fn tcp_survives_a_crash() {
    Kind::ALL.into_iter().for_each(|kind| tcp_survives(End::Killed, kind));
}

#[test]
fn tcp_survives_a_stop() {
    Kind::ALL.into_iter().for_each(|kind| tcp_survives(End::Stopped, kind));
}

#[test]
fn traffic_goes_on_after_a_crash() {
    Kind::ALL.into_iter().for_each(|kind| traffic_goes_on(End::Killed, kind));
}

#[test]
fn traffic_goes_on_after_a_stop() {
    Kind::ALL.into_iter().for_each(|kind| traffic_goes_on(End::Stopped, kind));
}

#[test]
fn a_crash_leaves_nothing_but_state() {
    let mut world = World::start(Plan::pair("").all_of(Kind::Tap));
    let before = traces(&world);
    for end in [End::Killed, End::Stopped] {
        world.restart(end);
        world.wait_until_running();
        assert_eq!(traces(&world), before, "{end:?}");
    }
    world.end(End::Killed);
    let host = world.host().netlink(Netlink::links).unwrap();
    let left: Vec<&str> = host.iter().map(|link| &*link.name).collect();
    assert_eq!(
        left,
        ["lo", "br-hd-web", "heddle-out"],
        "the host's devices stay, as the containers' do"
    );
}

#[test]
fn a_device_of_an_endpoint_that_went_meanwhile_is_removed() {
    let mut world = World::start(Plan::pair(""));
    world.end(End::Killed);
    assert!(world.link("b").is_some(), "containers keep their devices");
    world.launch_with(Plan::new().network("web", "").port("a", ""));
    eventually("the device is gone", PATIENCE, || world.link("b").is_none().then_some(()));
    world.wait_until_running();
}

#[test]
fn a_container_made_anew_is_served_again() {
    let mut world = World::start(Plan::pair(""));
    for _ in 0..3 {
        world.remove_container("b");
        world.make_containers();
        world.wait_until_running();
        for family in Family::BOTH {
            assert_eq!(world.ping("a", "b", family).lost(), 0, "{family:?}");
        }
    }
}

#[test]
fn a_container_that_comes_late_is_served() {
    let mut world = World::start(Plan::pair(""));
    world.remove_container("b");
    world.restart(End::Stopped);
    let log = world.switch().log_tail();
    assert!(log.contains("waiting for its device"), "{log}");
    world.make_containers();
    world.wait_until_running();
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
}

#[test]
fn a_device_deleted_in_its_container_is_made_again() {
    let mut world = World::start(Plan::pair(""));
    let deleted = world.link("b").expect("heddle's device");
    world.netlink("b", |netlink| netlink.delete(deleted.index));
    eventually("there is another device", PATIENCE, || {
        world.link("b").filter(|link| link.index != deleted.index)
    });
    world.wait_until_running();
    let made = world.link("b").expect("heddle's device");
    assert_eq!((made.mac, made.mtu, made.alias), (deleted.mac, deleted.mtu, deleted.alias));
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
}

#[test]
fn a_device_name_that_is_taken_is_named() {
    let mut world = World::start(Plan::pair(""));
    world.end(End::Stopped);
    // What has the name now is not heddle's: it has no alias.
    world.netlink("b", |netlink| {
        let index = netlink.link(DEVICE)?.expect("heddle's device").index;
        netlink.delete(index)?;
        netlink.add_veth(DEVICE, "other", 1, None)
    });
    let plan = world.plan().clone();
    world.launch_with(plan);
    let log = eventually("the log says so", PATIENCE, || {
        let log = world.switch().log_tail();
        log.contains("has a device `eth0` that is not heddle's").then_some(log)
    });
    assert!(log.contains("waiting for its device"), "{log}");
    assert!(log.lines().any(|line| line.contains("port=\"b\"")), "{log}");
    assert_eq!(world.link("b").unwrap().kind.as_deref(), Some("veth"), "it was not touched");
}

fn pair_of(kind: Kind) -> Plan {
    Plan::new().network("web", "").port("a", "").of(kind).port("b", "").of(kind)
}

fn tcp_survives(end: End, kind: Kind) {
    let mut world = World::start(pair_of(kind));
    let before = ["a", "b"].map(|port| identity(&world, port));
    let transfers = Family::BOTH.map(|family| Streams::start(&world, family));
    for _ in 0..2 {
        transfers.iter().for_each(Streams::wait_for_each);
        world.restart(end);
        world.wait_until_running();
    }
    transfers.iter().for_each(Streams::wait_for_each);
    for transfer in transfers {
        transfer.is_enough.store(true, Ordering::Relaxed);
        let done = transfer.thread.join().unwrap();
        assert_eq!(done.unwrap_or_else(|error| panic!("{kind:?}: {error}")).checksum_errors(), 0);
    }
    assert_eq!(["a", "b"].map(|port| identity(&world, port)), before, "{kind:?}");
}

/// Streams of TCP from `a` to `b`, with what each has received.
struct Streams {
    received: Arc<[AtomicU64; 3]>,
    is_enough: Arc<AtomicBool>,
    thread: JoinHandle<Result<tcp::Transfer, traffic::Error>>,
}

impl Streams {
    fn start(world: &World, family: Family) -> Self {
        let is_enough = Arc::<AtomicBool>::default();
        let received = Arc::<[AtomicU64; 3]>::default();
        let [client, server] = ["a", "b"].map(|port| world.netns(port).path().to_owned());
        let address = world.plan().address("b", family);
        let (cancel, watched, ends) = (world.cancel().clone(), received.clone(), is_enough.clone());
        let thread = thread::spawn(move || {
            let [client, server] = [client, server].map(|path| Netns::open(path).unwrap());
            let pair = Pair { client: &client, server: &server, address };
            let (amount, direction) = (Amount::Time(LONGEST), Direction::ClientSends);
            let plan = Bulk { streams: watched.len(), amount, direction, verify: Some(67) };
            let note = |stream: usize, bytes| watched[stream].store(bytes, Ordering::Relaxed);
            // An outage of a second, and one retransmission that the other streams push out of a full
            // receive queue, silence a stream for over 3 s.
            let watch = Watch { is_enough: &ends, received: &note, stall: PATIENCE };
            tcp::bulk_with(&pair, &plan, &cancel, watch)
        });
        Self { received, is_enough, thread }
    }

    /// Waits until some 100 KB more have arrived on each stream: TCP doubles its patience with each
    /// start that it meets before.
    fn wait_for_each(&self) {
        let read = || self.received.each_ref().map(|stream| stream.load(Ordering::Relaxed));
        let before = read();
        eventually("every stream goes on", PATIENCE, || {
            let went_on = |(now, before)| now > before + (1 << 17);
            read().into_iter().zip(before).all(went_on).then_some(())
        });
    }
}

fn traffic_goes_on(end: End, kind: Kind) {
    let mut world = World::start(pair_of(kind));
    let flows = Family::BOTH
        .map(|family| Paced::start(&world.pair("a", "b", family), Duration::from_millis(1)));
    for _ in 0..3 {
        world.end(end);
        // Only now has the kernel forgotten its neighbours: the worst moment for a start.
        eventually("the kernel notices", PATIENCE, || {
            let ready = |port: &&str| kind != Kind::Tap || !world.link(port).unwrap().running;
            ["a", "b"].iter().all(ready).then_some(())
        });
        let plan = world.plan().clone();
        world.launch_with(plan);
        for family in Family::BOTH {
            eventually("traffic goes on", PATIENCE, || {
                world.answers("b", "a", family).then_some(())
            });
        }
        flows.iter().for_each(Paced::wait_for_arrival);
    }
}

/// What must be the same before and after: the device, its addresses, and all routes.
fn identity(world: &World, port: &str) -> impl PartialEq + std::fmt::Debug + use<> {
    let (link, mut addresses) = world.netlink(port, |netlink| {
        let link = netlink.link(DEVICE)?.expect("the device");
        let addresses = netlink.addresses(link.index)?;
        Ok(((link.index, link.mac, link.mtu, link.alias), addresses))
    });
    addresses.retain(|(address, _)| !address.to_string().starts_with("fe80"));
    addresses.sort();
    let routes = || {
        let read = |file| fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap();
        // Metrics and reference counts of IPv6 routes change by use, and the kernel's own to its
        // link-local address come late (RFC 4862, 5.4).
        let six = read("ipv6_route");
        let six = six.lines().filter(|line| !line.starts_with("fe80")).map(|line| &line[..70]);
        let six: Vec<String> = six.map(str::to_owned).collect();
        (read("route"), six)
    };
    (link, addresses, world.netns(port).run(routes).unwrap())
}

/// Everything that a heddle could leave: devices in all namespaces, and files.
fn traces(world: &World) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let containers = [world.host(), world.container("a"), world.container("b")];
    for container in containers {
        let links = container.netlink(Netlink::links).unwrap();
        found.extend(links.iter().map(|link| format!("{}: {}", container.name(), link.name)));
    }
    let mut directories = vec![world.lab().directory().to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap().flatten() {
            let path = entry.path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_none_or(|extension| extension != "pid") {
                found.insert(path.display().to_string());
            }
        }
    }
    found
}
