//! Devices under a running heddle are set down and up, changed, renamed, deleted and made again: it
//! notices, serves what is there, and is quiet afterwards.

use std::fs;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dataplane::device::ethtool::{self, Queues};
use dataplane::device::netlink::{self, Link, Netlink};
use dataplane::device::netns::Netns;
use dataplane::ids::PortId;
use dataplane::memory::{Arena, Geometry, Ledger, Pool};
use dataplane::port::Port;
use dataplane::port::af_xdp::{AfXdp, Peer, Queue, Settings};
use perf::lab::Cancel;
use perf::lab::process::cpu_time;
use perf::lab::traffic::ping;
use serde_json::Value;
use tests::{DEVICE, End, Family, Kind, PATIENCE, Plan, World, eventually, near_end, plug};

/// heddle says this when it serves a device that was gone.
const THERE: &str = "device is available";

#[test]
fn links_go_down_and_up() {
    for kind in Kind::ALL {
        let mut world = World::start(plan(kind));
        down_and_up(&world, world.netns("b"), DEVICE);
        if kind != Kind::Tap {
            let (netns, near) = near(&world, kind);
            down_and_up(&world, &netns, &near.name);
        }
        is_quiet(&mut world, kind, 0);
    }
}

#[test]
fn mtus_change_and_are_compared_with_the_networks() {
    const NARROW: &str = "its MTU is 1280, its network's is 1500: larger packets are dropped";
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let mut world = World::start(plan(kind));
        for (mtu, reason) in [(9000, None), (1280, Some(NARROW)), (1500, None)] {
            world.set_mtu("b", mtu);
            eventually("heddle has compared", PATIENCE, || {
                (row(&world, "b")["reason"].as_str() == reason).then_some(())
            });
            assert_eq!(state(&world, "b"), "serving");
            answers(&world);
        }
        world.set_mtu("b", 1280);
        eventually("heddle warns again", PATIENCE, || {
            (log(&world).matches(NARROW).count() == 2).then_some(())
        });
        // The network gives way instead.
        let text = world.call(&["show", "ports"]).unwrap();
        assert!(text.contains(&format!(", but {NARROW}")), "{text}");
        world.reload(plan_with(kind, "mtu = 1280"));
        eventually("the reload is applied", PATIENCE, || {
            row(&world, "b")["reason"].as_str().is_none().then_some(())
        });
        is_quiet(&mut world, kind, 0);
        // One that is narrow from the start.
        world.set_mtu("b", 1279);
        world.restart(End::Stopped);
        eventually("the port says so", PATIENCE, || {
            let row = row(&world, "b");
            row["reason"].as_str()?.starts_with("its MTU is 1279").then_some(())
        });
    }
}

/// The name counts: a device with another one is not heddle's, whatever it was before.
#[test]
fn devices_are_known_by_their_names() {
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let mut world = World::start(plan(kind));
        let (netns, near) = near(&world, kind);
        let rename = |name: &str| change(&netns, |netlink| netlink.rename(near.index, name));
        rename("renamed");
        eventually("heddle waits", PATIENCE, || (state(&world, "b") == "waiting").then_some(()));
        let reason = row(&world, "b")["reason"].as_str().unwrap().to_owned();
        assert_eq!(reason, format!("there is no device `{}` here", near.name));
        assert!(log(&world).contains("its device was renamed"));
        let program = netns.run(|| Netlink::open()?.xdp(near.index)).unwrap().unwrap();
        assert_eq!(program, None, "the host has it back");
        assert!(!world.answers("b", "a", Family::V4));
        rename(&near.name);
        eventually("heddle serves it", PATIENCE, || {
            (state(&world, "b") == "serving").then_some(())
        });
        answers(&world);
        is_quiet(&mut world, kind, 1);
    }
}

#[test]
fn another_device_may_get_the_name() {
    let mut world = World::start(plan(Kind::DeviceXdp));
    let (netns, old) = near(&world, Kind::DeviceXdp);
    change(&netns, |netlink| netlink.rename(old.index, "old"));
    change(&netns, |netlink| netlink.add_veth(&old.name, "other", 1, None));
    eventually("heddle serves the other one", PATIENCE, || {
        let new = netns.run(|| Netlink::open()?.link(&old.name)).unwrap().unwrap().unwrap();
        netns.run(|| Netlink::open()?.xdp(new.index)).unwrap().unwrap()
    });
    assert_eq!(netns.run(|| Netlink::open()?.xdp(old.index)).unwrap().unwrap(), None);
    is_quiet(&mut world, Kind::DeviceXdp, 1);
}

/// What a dead heddle has left drops what was its own until the next one can go on with it.
#[test]
fn a_device_whose_queue_is_busy_stays_silent() {
    let kind = Kind::DeviceXdp;
    let mut world = World::start(plan(kind));
    let (netns, near) = near(&world, kind);
    // Without heddle the host would answer for it.
    let host = Plan::address_of(1, 201, Family::V4);
    change(&netns, |netlink| netlink.add_address(near.index, (host, 24)));
    for goes_on in [true, false] {
        let asks = Asks::start(&world, host);
        world.end(End::Killed);
        let busy = Busy::take(&netns, near.index);
        world.launch();
        eventually("heddle waits", PATIENCE, || {
            let row = row(&world, "b");
            row["reason"].as_str()?.contains("queue 0").then_some(())
        });
        let before = asks.lost();
        eventually("heddle tries some times more", PATIENCE, || {
            (asks.lost() > before + 6).then_some(())
        });
        assert_eq!(state(&world, "b"), "waiting");
        if goes_on {
            busy.give_back();
            answers(&world);
            assert_eq!(asks.end(), 0, "the host was silent");
        } else {
            assert_eq!(asks.end(), 0, "the host was silent");
            world.call(&["stop", "--detach"]).unwrap();
            let asks = Asks::start(&world, host);
            eventually("the host has it back", PATIENCE, || asks.answered().then_some(()));
            asks.end();
            busy.give_back();
        }
    }
}

#[test]
fn what_a_container_has_renamed_goes_with_its_endpoint() {
    for kind in [Kind::Tap, Kind::VethPacket, Kind::VethXdp] {
        let mut world = World::start(plan(kind));
        let index = world.link("b").expect("heddle's device").index;
        world.netlink("b", |netlink| netlink.rename(index, "renamed"));
        answers(&world);
        let alone = Plan::new().host("workers = [0, 1]").network("web", "").port("a", "");
        world.reload(alone);
        eventually("the device goes", PATIENCE, || {
            world.netlink("b", |netlink| netlink.link("renamed")).is_none().then_some(())
        });
    }
}

#[test]
fn veths_that_are_deleted_are_made_again() {
    for kind in [Kind::VethPacket, Kind::VethXdp] {
        let mut world = World::start(plan(kind));
        let (netns, near) = near(&world, kind);
        change(&netns, |netlink| netlink.delete(near.index));
        is_made_again(&mut world);
        world.netlink("b", |netlink| {
            let index = netlink.link(DEVICE)?.expect("heddle's device").index;
            netlink.delete(index)
        });
        is_made_again(&mut world);
        is_quiet(&mut world, kind, 2);
    }
}

#[test]
fn existing_devices_that_are_deleted_are_waited_for() {
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let mut world = World::start(plan(kind));
        for _ in 0..2 {
            let (netns, near) = near(&world, kind);
            change(&netns, |netlink| netlink.delete(near.index));
            eventually("heddle waits", PATIENCE, || {
                (state(&world, "b") == "waiting").then_some(())
            });
            let addresses = Family::BOTH.map(|family| world.plan().address("b", family));
            plug(world.host(), "b", world.container("b"), &addresses);
            answers(&world);
        }
        is_quiet(&mut world, kind, 2);
    }
}

/// A device may have more queues than it uses, and use more of them later, also more than there are
/// workers. The kernel refuses fewer while they have AF_XDP sockets.
#[test]
fn queues_that_come_into_use_are_served() {
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let mut world = World::start(plan(kind));
        let (netns, near) = near(&world, kind);
        let mut served = 0;
        let counts: &[u32] = if kind == Kind::DeviceXdp { &[2, 3] } else { &[2, 3, 2] };
        for &queues in counts {
            // What a program is on receives by as many queues as the other end sends by.
            let both = [(&netns, &*near.name), (world.netns("b"), DEVICE)];
            let grows = queues_of(&netns, &near.name) < queues;
            for (netns, name) in if grows { both } else { [both[1], both[0]] } {
                let queues = Queues { receive: queues, send: queues };
                netns.run(|| ethtool::set_queues(name, queues)).unwrap().unwrap();
            }
            served += usize::from(kind == Kind::DeviceXdp);
            eventually("heddle serves all queues", PATIENCE, || {
                (log(&world).matches(THERE).count() == served).then_some(())
            });
            // Both ends lose their carrier for a moment, and the kernel may lose a question by that.
            answers(&world);
            // Of so many flows some use the last queue.
            let lost = [(); 17].map(|()| world.ping("b", "a", Family::V4).lost());
            assert_eq!(lost, [0; 17], "{kind:?}, {queues}");
        }
        is_quiet(&mut world, kind, served);
        assert_eq!(world.upgrade(&[]).unwrap()["anew"], serde_json::json!([]), "{kind:?}");
        assert_eq!([(); 17].map(|()| world.ping("b", "a", Family::V4).lost()), [0; 17], "{kind:?}");
    }
}

fn plan(kind: Kind) -> Plan {
    plan_with(kind, "")
}

fn plan_with(kind: Kind, settings: &str) -> Plan {
    let plan = Plan::new().host("workers = [0, 1]").network("web", settings);
    plan.port("a", "").port("b", "").of(kind)
}

/// Queue 0 of a device, held by somebody else's AF_XDP socket.
struct Busy {
    socket: AfXdp,
    pool: Pool,
}

impl Busy {
    fn take(netns: &Netns, device: u32) -> Self {
        let pool = Arena::create(Geometry { small: 257, runs: 1, owners: 1 }).unwrap().remove(0);
        let ledger = Arc::new(Ledger::new(Arc::clone(pool.arena())));
        let queue = Queue { device, number: 0 };
        let settings = Settings { port: PortId(0), queue, frames: 1, peer: Peer::Wire };
        // heddle's own is closed some time after its end.
        let socket = eventually("the queue is free", PATIENCE, || {
            netns.run(|| AfXdp::open_native(&ledger, &[settings])).unwrap().ok()
        });
        Self { socket: { socket }.remove(0), pool }
    }

    fn give_back(mut self) {
        let mut frames = Vec::new();
        Box::new(self.socket).close(&mut frames);
        frames.into_iter().for_each(|frame| self.pool.give(frame));
    }
}

/// Echo requests from a container to the host, one after the other.
struct Asks {
    tally: Arc<Tally>,
    client: JoinHandle<()>,
}

#[derive(Default)]
struct Tally {
    ends: AtomicBool,
    answered: AtomicU64,
    lost: AtomicU64,
}

impl Asks {
    fn start(world: &World, host: IpAddr) -> Self {
        let netns = Netns::open(world.netns("b").path()).unwrap();
        let tally = Arc::<Tally>::default();
        let shared = Arc::clone(&tally);
        let client = thread::spawn(move || {
            while !shared.ends.load(Relaxed) {
                let lost = ping::ping(&netns, host, 1, 56, &Cancel::new()).unwrap().lost();
                let counter = if lost == 0 { &shared.answered } else { &shared.lost };
                counter.fetch_add(1, Relaxed);
            }
        });
        Self { tally, client }
    }

    fn lost(&self) -> u64 {
        self.tally.lost.load(Relaxed)
    }

    fn answered(&self) -> bool {
        self.tally.answered.load(Relaxed) > 0
    }

    /// How many were answered.
    fn end(self) -> u64 {
        self.tally.ends.store(true, Relaxed);
        self.client.join().unwrap();
        self.tally.answered.load(Relaxed)
    }
}

/// heddle's end of the device of port `b`, and where it is.
fn near(world: &World, kind: Kind) -> (Netns, Link) {
    let place = if kind.is_existing() {
        world.host().netns_name().to_owned()
    } else {
        world.host().own_netns()
    };
    let netns = Netns::open(place).unwrap();
    let links = netns.run(|| Netlink::open()?.links()).unwrap().unwrap();
    let ours = |link: &Link| {
        link.name == near_end("b") || link.alias.as_deref().is_some_and(|a| a.ends_with(":b"))
    };
    (netns, links.into_iter().find(ours).expect("heddle's end"))
}

fn queues_of(netns: &Netns, name: &str) -> u32 {
    netns.run(|| ethtool::queues(name)).unwrap().unwrap().expect("a veth can say").receive
}

fn change(netns: &Netns, work: impl FnOnce(&mut Netlink) -> Result<(), netlink::Error> + Send) {
    netns.run(|| work(&mut Netlink::open()?)).unwrap().unwrap();
}

fn down_and_up(world: &World, netns: &Netns, name: &str) {
    change(netns, |netlink| {
        let index = netlink.link(name)?.expect("the device").index;
        netlink.set_down(index)
    });
    assert!(!world.answers("b", "a", Family::V4));
    change(netns, |netlink| {
        let index = netlink.link(name)?.expect("the device").index;
        netlink.set_up(index)
    });
    answers(world);
}

fn answers(world: &World) {
    eventually("traffic goes on", PATIENCE, || world.answers("b", "a", Family::V4).then_some(()));
}

fn is_made_again(world: &mut World) {
    eventually("the device is gone and there again", PATIENCE, || {
        world.link("b").is_some_and(|link| link.running).then_some(())
    });
    answers(world);
}

fn state(world: &World, port: &str) -> String {
    row(world, port)["state"].as_str().expect("a word").to_owned()
}

/// What `show ports` says of a port.
fn row(world: &World, port: &str) -> Value {
    let ports = world.show("ports");
    let found = ports["ports"].as_array().unwrap().iter().find(|row| row["name"] == port);
    found.expect("the port").clone()
}

fn log(world: &World) -> String {
    fs::read_to_string(world.lab().directory().join("host.log")).unwrap()
}

/// heddle has served a device again as often as that was needed, and has nothing to do now: what it
/// does to devices itself is no news.
fn is_quiet(world: &mut World, kind: Kind, served_again: usize) {
    const WINDOW: Duration = Duration::from_secs(1);
    let before = eventually("heddle says that it serves it", PATIENCE, || {
        Some(log(world)).filter(|log| log.matches(THERE).count() >= served_again)
    });
    assert_eq!(before.matches(THERE).count(), served_again, "{kind:?}: {before}");
    let pid = world.switch().pid();
    let spent = cpu_time(pid).unwrap();
    thread::sleep(WINDOW);
    let spent = cpu_time(pid).unwrap() - spent;
    assert!(spent < WINDOW / 20, "{kind:?}: {spent:?} of {WINDOW:?}");
    assert_eq!(log(world), before, "{kind:?}");
}
