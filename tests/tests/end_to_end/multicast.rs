//! Multicast reaches those who have asked for it, and nobody else: on one host, across hosts, and
//! with the kernel's bridge and VXLAN on the other side.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use dataplane::device::netns::Netns;
use perf::lab::host::Container;
use perf::lab::overlay;
use perf::lab::underlay::{self, Underlay};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use serde_json::Value;
use tests::{DEVICE, End, Family, PATIENCE, Plan, Sites, World, eventually};

const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 67, 67, 67);
/// Of the site: no group of the link.
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0x67, 0x67);
/// Datagrams of one run.
const DATAGRAMS: u16 = 1031;
/// Bytes of each. Many may lie in one packet, so that bytes are counted and not packets.
const LENGTH: usize = 100;
/// Bytes of all.
const ALL: u64 = 1031 * 100;
/// Bytes that a device may see beside them, of neighbour discovery and the like.
const OTHERS: u64 = 30_000;
/// How long a datagram may be on its way.
const ARRIVAL: Duration = Duration::from_millis(500);

/// A container as a sender or listener.
#[derive(Clone, Copy)]
struct Station<'a> {
    netns: &'a Netns,
    device: u32,
    address: IpAddr,
}

impl<'a> Station<'a> {
    fn new(container: &'a Container, address: IpAddr) -> Self {
        let link = container.netlink(|netlink| netlink.link(DEVICE)).unwrap();
        Self { netns: container.netns(), device: link.expect("the device").index, address }
    }

    fn group(&self) -> IpAddr {
        if self.address.is_ipv4() { GROUP_V4.into() } else { GROUP_V6.into() }
    }

    /// A socket that has joined the group.
    fn join(&self) -> UdpSocket {
        let any: IpAddr = match self.address {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let open = || {
            let socket = UdpSocket::bind((any, port(any)))?;
            match self.address {
                IpAddr::V4(address) => socket.join_multicast_v4(&GROUP_V4, &address)?,
                IpAddr::V6(_) => socket.join_multicast_v6(&GROUP_V6, self.device)?,
            }
            socket.set_read_timeout(Some(ARRIVAL))?;
            // A whole run fits, so a reader that is not scheduled loses nothing.
            set_socket_recv_buffer_size_force(&socket, 4 << 20)?;
            io::Result::Ok(socket)
        };
        self.netns.run(open).unwrap().unwrap()
    }

    /// A socket that sends to the group, over routers, if there were any.
    fn sender(&self) -> impl Fn(u16) + Send + use<> {
        let group = match self.address {
            IpAddr::V4(_) => SocketAddr::from((GROUP_V4, port(self.address))),
            IpAddr::V6(_) => SocketAddrV6::new(GROUP_V6, port(self.address), 0, self.device).into(),
        };
        let socket = self.netns.run(|| UdpSocket::bind((self.address, 0))).unwrap().unwrap();
        move |number| {
            // A device without carrier is what some of the tests are about.
            let _ = socket.send_to(&[number.to_be_bytes()[1]; LENGTH], group);
        }
    }

    /// Sends one run, which is read meanwhile, so that sockets have room for it.
    fn flood(&self, listener: Option<&UdpSocket>) -> u16 {
        let send = self.sender();
        thread::scope(|scope| {
            let reading = listener.map(|listener| scope.spawn(|| arrivals(listener)));
            for number in 0..DATAGRAMS {
                send(number);
                if number % 32 == 0 {
                    thread::sleep(Duration::from_millis(1));
                }
            }
            reading.map_or(0, |reading| reading.join().unwrap())
        })
    }
}

/// One for each family, since a socket of IPv6 is one of both.
fn port(address: IpAddr) -> u16 {
    if address.is_ipv4() { 6767 } else { 6768 }
}

/// How many datagrams of one run arrive.
fn arrivals(listener: &UdpSocket) -> u16 {
    let mut arrived = 0;
    while arrived < DATAGRAMS && listener.recv(&mut [0; 8]).is_ok() {
        arrived += 1;
    }
    arrived
}

/// Of the rows of `show groups`, those of a group or, for `None`, of all groups: ports and why.
fn listeners(shown: &Value, group: Option<IpAddr>) -> Vec<(String, String)> {
    let rows = shown["groups"].as_array().unwrap().iter();
    let group = group.map(|group| group.to_string());
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    rows.filter(|row| row["group"].as_str() == group.as_deref())
        .map(|row| (text(&row["port"]), text(&row["why"])))
        .collect()
}

/// Waits until it is known what everybody wants.
fn wait_until_known(what: &str, show: impl Fn() -> Value) {
    eventually(what, PATIENCE, || listeners(&show(), None).is_empty().then_some(()));
}

/// Waits until these listen to a group, and nobody else.
fn wait_for(show: impl Fn() -> Value, group: IpAddr, ports: &[&str]) {
    let expected: Vec<_> = ports.iter().map(|p| ((*p).to_owned(), "member".to_owned())).collect();
    eventually(&format!("{ports:?} listen to {group}"), PATIENCE, || {
        (listeners(&show(), Some(group)) == expected).then_some(())
    });
}

fn station<'a>(world: &'a World, port: &str, family: Family) -> Station<'a> {
    Station::new(world.container(port), world.plan().address(port, family))
}

#[test]
fn groups_reach_their_members_only() {
    let world = World::start(Plan::pair("").port("c", "").port("d", ""));
    groups(&world);
}

fn groups(world: &World) {
    let show = || world.show("groups");
    wait_until_known("all have been asked", show);
    for family in Family::BOTH {
        let (a, b) = (station(world, "a", family), station(world, "b", family));
        let group = a.group();
        let member = b.join();
        wait_for(show, group, &["b"]);
        let counted = |port| world.device_counters(port).rx_bytes;
        let before = counted("c");
        assert_eq!(a.flood(Some(&member)), DATAGRAMS, "{family:?}");
        assert!(counted("c") - before < OTHERS, "{family:?}: {}", counted("c") - before);
        let second = station(world, "d", family).join();
        wait_for(show, group, &["b", "d"]);
        drop(member);
        wait_for(show, group, &["d"]);
        let before = counted("b");
        assert_eq!(a.flood(Some(&second)), DATAGRAMS, "{family:?}");
        assert!(counted("b") - before < OTHERS, "{family:?}: {}", counted("b") - before);
        drop(second);
        wait_for(show, group, &[]);
    }
}

#[test]
fn without_snooping_groups_reach_everybody() {
    let plan = Plan::new().network("web", "multicast_snooping = false").port("a", "").port("b", "");
    let world = World::start(plan.port("c", ""));
    assert!(world.show("groups")["groups"].as_array().unwrap().is_empty());
    for family in Family::BOTH {
        let member = station(&world, "b", family).join();
        let before = world.device_counters("c").rx_bytes;
        let arrived = station(&world, "a", family).flood(Some(&member));
        assert_eq!(arrived, DATAGRAMS);
        let counted = world.device_counters("c").rx_bytes - before;
        assert!(counted >= ALL, "{family:?}: {counted}");
    }
}

/// A stream to a group goes on when heddle dies and another one takes its place, which knows of no
/// member, and still does when that has asked for them.
#[test]
fn a_stream_goes_on_after_a_crash() {
    let mut world = World::start(Plan::pair("").port("c", ""));
    wait_until_known("all have been asked", || world.show("groups"));
    let members: Vec<_> =
        Family::BOTH.iter().map(|family| station(&world, "b", *family).join()).collect();
    let senders = Family::BOTH.map(|family| station(&world, "a", family).sender());
    let (stop, known) = (AtomicBool::new(false), AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| stream(&senders, &stop));
        let _stops = [Stop(&stop), Stop(&known)];
        world.restart(End::Killed);
        world.wait_until_running();
        for member in &members {
            assert!(arrives_within(member, PATIENCE), "nothing arrives");
        }
        let is_known = &known;
        let watch = |member| scope.spawn(move || gaps(member, is_known));
        let watching: Vec<_> = members.iter().map(watch).collect();
        let show = || world.show("groups");
        wait_until_known("all have been asked again", show);
        for group in [GROUP_V4.into(), GROUP_V6.into()] {
            wait_for(show, group, &["b"]);
        }
        let [before, later] = [Duration::ZERO, Duration::from_millis(500)].map(|wait| {
            thread::sleep(wait);
            world.device_counters("c").rx_bytes
        });
        assert!(later - before < OTHERS, "{} at a port that has not asked", later - before);
        known.store(true, Ordering::Relaxed);
        for watcher in watching {
            assert_eq!(watcher.join().unwrap(), 0, "gaps in the stream");
        }
    });
}

/// Sends to groups every 5 ms.
fn stream(senders: &[impl Fn(u16)], stop: &AtomicBool) {
    for number in (0..=u16::MAX).cycle() {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        senders.iter().for_each(|send| send(number));
        thread::sleep(Duration::from_millis(5));
    }
}

/// Ends a thread, also when the test has failed meanwhile.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn arrives_within(member: &UdpSocket, patience: Duration) -> bool {
    // What came before is no news.
    member.set_nonblocking(true).unwrap();
    while member.recv(&mut [0; 8]).is_ok() {}
    member.set_nonblocking(false).unwrap();
    let deadline = Instant::now() + patience;
    while Instant::now() < deadline {
        if member.recv(&mut [0; 8]).is_ok() {
            return true;
        }
    }
    false
}

/// Counts the gaps in the stream's sequence numbers until the members are known.
fn gaps(member: &UdpSocket, known: &AtomicBool) -> usize {
    member.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut numbers = Vec::new();
    while !known.load(Ordering::Relaxed) {
        let mut number = [0];
        member.recv(&mut number).expect("the stream continues");
        numbers.push(number[0]);
    }
    numbers.windows(2).filter(|pair| pair[0].wrapping_add(1) != pair[1]).count()
}

/// Three hosts with a heddle each: what the third has no member for does not come to it.
#[test]
fn hosts_without_members_get_nothing() {
    let by = overlay::HostKind::Heddle;
    let plan = overlay::Plan::new("", Underlay::default()).host(by, 1).host(by, 2).host(by, 1);
    let sites = Sites::start(plan);
    for host in 0..3 {
        wait_until_known("all have been asked", || sites.show(host, "groups"));
    }
    let station = |member: usize, family: Family| {
        let address = sites.topology().plan().addresses(member)[usize::from(family == Family::V6)];
        Station::new(sites.container(member), address)
    };
    for family in Family::BOTH {
        let (from, to) = (station(0, family), station(1, family));
        let group = from.group();
        let member = to.join();
        wait_for(|| sites.show(1, "groups"), group, &["web-2"]);
        for host in [0, 2] {
            wait_for(|| sites.show(host, "groups"), group, &["host-2"]);
        }
        let before = received(&sites, 2);
        assert_eq!(from.flood(Some(&member)), DATAGRAMS, "{family:?}");
        assert!(received(&sites, 2) - before < OTHERS, "{family:?}");
        assert!(device_received(&sites, 2) < ALL, "{family:?}: beside a member");
        drop(member);
        for host in [0, 1, 2] {
            wait_for(|| sites.show(host, "groups"), group, &[]);
        }
        let before = received(&sites, 1);
        from.flood(None);
        eventually("what nobody has asked for goes nowhere", PATIENCE, || {
            (sites.drops(0, "no_receiver") >= u64::from(DATAGRAMS)).then_some(())
        });
        assert!(received(&sites, 1) - before < OTHERS, "{family:?}: nobody is left");
    }
}

/// Bytes that a host's underlay has received.
fn received(sites: &Sites, host: usize) -> u64 {
    counted(sites.topology().host(host).netns(), underlay::DEVICE)
}

/// Those of a container's device.
fn device_received(sites: &Sites, member: usize) -> u64 {
    counted(sites.container(member).netns(), DEVICE)
}

fn counted(netns: &Netns, device: &str) -> u64 {
    let read = || std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let text = netns.run(read).unwrap();
    let mut lines = text.lines().filter_map(|line| line.trim().split_once(':'));
    let (_, values) = lines.find(|(name, _)| *name == device).expect("the device");
    values.split_whitespace().next().unwrap().parse().unwrap()
}

/// The kernel's bridge and VXLAN on the other side: its listeners say themselves what they want, and
/// it hears from heddle what others want.
#[test]
fn the_kernel_is_the_other_host() {
    let hosts = [overlay::HostKind::Heddle, overlay::HostKind::Kernel];
    let sites = Sites::start(overlay::Plan::pair("", Underlay::default(), hosts));
    let show = || sites.show(0, "groups");
    // The kernel's bridge may ask as well.
    eventually("all have been asked", PATIENCE, || {
        let open = listeners(&show(), None);
        open.iter().all(|(_, why)| why != "not_yet_known").then_some(())
    });
    let station = |member: usize, family: Family| {
        let address = sites.topology().plan().addresses(member)[usize::from(family == Family::V6)];
        Station::new(sites.container(member), address)
    };
    for family in Family::BOTH {
        for ([from, to], port) in [([0, 1], "host-2"), ([1, 0], "web-1")] {
            let (from, to) = (station(from, family), station(to, family));
            let member = to.join();
            wait_for(show, from.group(), &[port]);
            // The other side has heard of it a moment later.
            eventually("one arrives", PATIENCE, || {
                from.sender()(67);
                member.recv(&mut [0; 8]).ok()
            });
            while member.recv(&mut [0; 8]).is_ok() {}
            assert_eq!(from.flood(Some(&member)), DATAGRAMS, "{family:?} to {port}");
            drop(member);
            wait_for(show, from.group(), &[]);
        }
        let before = received(&sites, 1);
        station(0, family).flood(None);
        eventually("what nobody has asked for goes nowhere", PATIENCE, || {
            (sites.drops(0, "no_receiver") >= u64::from(DATAGRAMS)).then_some(())
        });
        assert!(received(&sites, 1) - before < OTHERS, "{family:?}: nobody is left");
    }
}
