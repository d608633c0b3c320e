//! IGMP and MLD snooping: on one host, across hosts, and with a Linux bridge and VXLAN as the peer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use netdev::netns::Netns;
use perf::lab::host::Container;
use perf::lab::overlay;
use perf::lab::underlay::{self, Underlay};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use serde_json::Value;
use tests::{
    DEVICE, DeviceCounters, Exit, Family, Namespace, Overlay, Plan, TIMEOUT, Testbed, eventually,
    overlay_hosts, wait_until,
};

const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 67, 67, 67);
/// A site-local group. Link-local groups are always flooded.
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0x67, 0x67);
/// The number of datagrams in one run.
const DATAGRAMS: u16 = 1031;
/// The payload size. GRO may merge datagrams, so the tests count bytes and not packets.
const PAYLOAD_LEN: usize = 100;
const RUN_BYTES: u64 = 1031 * 100;
/// The allowance for other traffic on a device, such as neighbour discovery.
const BACKGROUND_BYTES: u64 = 30_000;
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(500);

/// A container as a sender or listener.
#[derive(Clone, Copy)]
struct Member<'a> {
    netns: &'a Netns,
    device: u32,
    address: IpAddr,
}

impl<'a> Member<'a> {
    fn new(container: &'a Container, address: IpAddr) -> Self {
        let link = container.netlink(|netlink| netlink.link(DEVICE)).unwrap();
        Self { netns: container.netns(), device: link.expect("the device").index, address }
    }

    fn group(&self) -> IpAddr {
        if self.address.is_ipv4() { GROUP_V4.into() } else { GROUP_V6.into() }
    }

    /// A socket that has joined the group.
    fn join(&self) -> UdpSocket {
        let wildcard: IpAddr = match self.address {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let open = || {
            let socket = UdpSocket::bind((wildcard, port(wildcard)))?;
            match self.address {
                IpAddr::V4(address) => socket.join_multicast_v4(&GROUP_V4, &address)?,
                IpAddr::V6(_) => socket.join_multicast_v6(&GROUP_V6, self.device)?,
            }
            socket.set_read_timeout(Some(ARRIVAL_TIMEOUT))?;
            // A whole run fits, so a reader that is not scheduled loses nothing.
            set_socket_recv_buffer_size_force(&socket, 4 << 20)?;
            io::Result::Ok(socket)
        };
        self.netns.run(open).unwrap().unwrap()
    }

    /// Returns a function that sends a numbered datagram to the group.
    fn sender(&self) -> impl Fn(u16) + Send + use<> {
        let group = match self.address {
            IpAddr::V4(_) => SocketAddr::from((GROUP_V4, port(self.address))),
            IpAddr::V6(_) => SocketAddrV6::new(GROUP_V6, port(self.address), 0, self.device).into(),
        };
        let socket = self.netns.bind_udp((self.address, 0));
        move |number| {
            // Some tests send while the device has no carrier.
            let _ = socket.send_to(&[number.to_be_bytes()[1]; PAYLOAD_LEN], group);
        }
    }

    /// Sends one run while `listener` is read concurrently, so that it does not overflow. Returns the number received.
    fn flood(&self, listener: Option<&UdpSocket>) -> u16 {
        let send = self.sender();
        thread::scope(|scope| {
            let reader = listener.map(|listener| scope.spawn(|| arrivals(listener)));
            for number in 0..DATAGRAMS {
                send(number);
                if number % 32 == 0 {
                    thread::sleep(Duration::from_millis(1));
                }
            }
            reader.map_or(0, |reader| reader.join().unwrap())
        })
    }
}

/// Each IP version has its own port, because an IPv6 socket also binds the IPv4 port.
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

/// The port and reason of each row of `show groups` for a group. `None` selects the ports that receive all groups.
fn listeners(report: &Value, group: Option<IpAddr>) -> Vec<(String, String)> {
    let rows = report["groups"].as_array().unwrap().iter();
    let group = group.map(|group| group.to_string());
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    rows.filter(|row| row["group"].as_str() == group.as_deref())
        .map(|row| (text(&row["port"]), text(&row["why"])))
        .collect()
}

/// Waits until the initial queries are over, and no port receives all groups any more.
fn wait_for_snooping(what: &str, show: impl Fn() -> Value) {
    wait_until(what, || listeners(&show(), None).is_empty());
}

/// Waits until exactly these ports are members of a group.
fn wait_for(show: impl Fn() -> Value, group: IpAddr, ports: &[&str]) {
    let expected: Vec<_> = ports.iter().map(|p| ((*p).to_owned(), "member".to_owned())).collect();
    wait_until(&format!("{ports:?} listen to {group}"), || {
        listeners(&show(), Some(group)) == expected
    });
}

fn member_at<'a>(bed: &'a Testbed, port: &str, family: Family) -> Member<'a> {
    Member::new(bed.container(port), bed.address(port, family))
}

fn overlay_member(bed: &Testbed<Overlay>, container: usize, family: Family) -> Member<'_> {
    Member::new(bed.container(container), bed.pair(0, container, family).address)
}

#[test]
fn multicast_reaches_only_group_members() {
    let bed = &Testbed::start(Plan::pair("").port("c", "").port("d", ""));
    let show = || bed.show("groups");
    wait_for_snooping("the initial queries are over", show);
    for family in Family::BOTH {
        let (a, b) = (member_at(bed, "a", family), member_at(bed, "b", family));
        let group = a.group();
        let member = b.join();
        wait_for(show, group, &["b"]);
        let rx_bytes = |port| bed.device_counters(port).rx_bytes;
        let before = rx_bytes("c");
        assert_eq!(a.flood(Some(&member)), DATAGRAMS, "{family:?}");
        let leaked_bytes = rx_bytes("c") - before;
        assert!(leaked_bytes < BACKGROUND_BYTES, "{family:?}: {leaked_bytes}");
        let second = member_at(bed, "d", family).join();
        wait_for(show, group, &["b", "d"]);
        drop(member);
        wait_for(show, group, &["d"]);
        let before = rx_bytes("b");
        assert_eq!(a.flood(Some(&second)), DATAGRAMS, "{family:?}");
        let leaked_bytes = rx_bytes("b") - before;
        assert!(leaked_bytes < BACKGROUND_BYTES, "{family:?}: {leaked_bytes}");
        drop(second);
        wait_for(show, group, &[]);
    }
}

#[test]
fn without_snooping_multicast_is_flooded() {
    let plan = Plan::pair("multicast_snooping = false");
    let bed = Testbed::start(plan.port("c", ""));
    assert!(bed.rows("groups").is_empty());
    for family in Family::BOTH {
        let member = member_at(&bed, "b", family).join();
        let before = bed.device_counters("c").rx_bytes;
        let arrived = member_at(&bed, "a", family).flood(Some(&member));
        assert_eq!(arrived, DATAGRAMS);
        let rx_bytes = bed.device_counters("c").rx_bytes - before;
        assert!(rx_bytes >= RUN_BYTES, "{family:?}: {rx_bytes}");
    }
}

/// After a crash, the new process knows no members. The stream must continue while it queries them, and afterwards.
#[test]
fn a_multicast_stream_resumes_after_a_crash() {
    let mut bed = Testbed::start(Plan::pair("").port("c", ""));
    wait_for_snooping("the initial queries are over", || bed.show("groups"));
    let members: Vec<_> =
        Family::BOTH.iter().map(|family| member_at(&bed, "b", *family).join()).collect();
    let senders = Family::BOTH.map(|family| member_at(&bed, "a", family).sender());
    let (stop, is_learned) = (AtomicBool::new(false), AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| stream(&senders, &stop));
        let _stops = [StopOnDrop(&stop), StopOnDrop(&is_learned)];
        bed.restart(Exit::Killed);
        bed.wait_until_running();
        for member in &members {
            assert!(arrives_within(member, TIMEOUT), "nothing arrives");
        }
        let is_known = &is_learned;
        let watch = |member| scope.spawn(move || gaps(member, is_known));
        let watchers: Vec<_> = members.iter().map(watch).collect();
        let show = || bed.show("groups");
        wait_for_snooping("the new process has queried all ports", show);
        for group in [GROUP_V4.into(), GROUP_V6.into()] {
            wait_for(show, group, &["b"]);
        }
        let [before, after] = [Duration::ZERO, Duration::from_millis(500)].map(|wait| {
            thread::sleep(wait);
            bed.device_counters("c").rx_bytes
        });
        let leaked_bytes = after - before;
        assert!(leaked_bytes < BACKGROUND_BYTES, "{leaked_bytes} bytes at a port without members");
        is_learned.store(true, Ordering::Relaxed);
        for watcher in watchers {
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

/// Sets a stop flag even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn arrives_within(member: &UdpSocket, timeout: Duration) -> bool {
    // Discards the datagrams that arrived earlier.
    member.set_nonblocking(true).unwrap();
    while member.recv(&mut [0; 8]).is_ok() {}
    member.set_nonblocking(false).unwrap();
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if member.recv(&mut [0; 8]).is_ok() {
            return true;
        }
    }
    false
}

/// Counts the gaps in the stream's sequence numbers until the members are known.
fn gaps(member: &UdpSocket, is_learned: &AtomicBool) -> usize {
    member.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut numbers = Vec::new();
    while !is_learned.load(Ordering::Relaxed) {
        let mut number = [0];
        member.recv(&mut number).expect("the stream continues");
        numbers.push(number[0]);
    }
    numbers.windows(2).filter(|pair| pair[0].wrapping_add(1) != pair[1]).count()
}

/// Three hosts run heddle, and the third has no member of the group.
#[test]
fn hosts_without_group_members_receive_no_multicast() {
    let bed = Testbed::start(overlay_hosts(&[1, 2, 1]));
    for host in 0..3 {
        wait_for_snooping("the initial queries are over", || bed.on(host).show("groups"));
    }
    let member_at = |member, family| overlay_member(&bed, member, family);
    for family in Family::BOTH {
        let (from, to) = (member_at(0, family), member_at(1, family));
        let group = from.group();
        let member = to.join();
        wait_for(|| bed.on(1).show("groups"), group, &["web-2"]);
        for host in [0, 2] {
            wait_for(|| bed.on(host).show("groups"), group, &["host-2"]);
        }
        let before = received(&bed, 2);
        assert_eq!(from.flood(Some(&member)), DATAGRAMS, "{family:?}");
        assert!(received(&bed, 2) - before < BACKGROUND_BYTES, "{family:?}");
        let rx_bytes = DeviceCounters::of(bed.container(2), DEVICE).rx_bytes;
        assert!(rx_bytes < RUN_BYTES, "{family:?}: a non-member on a member's host");
        drop(member);
        for host in [0, 1, 2] {
            wait_for(|| bed.on(host).show("groups"), group, &[]);
        }
        let before = received(&bed, 1);
        from.flood(None);
        wait_until("multicast without members is dropped", || {
            bed.on(0).drops("no_receiver") >= u64::from(DATAGRAMS)
        });
        assert!(received(&bed, 1) - before < BACKGROUND_BYTES, "{family:?}: no member remains");
    }
}

fn received(bed: &Testbed<Overlay>, host: usize) -> u64 {
    DeviceCounters::of(bed.host(host), underlay::DEVICE).rx_bytes
}

/// The kernel peer forwards its members' reports, and receives heddle's proxy reports.
#[test]
fn snooping_interoperates_with_a_linux_bridge_and_vxlan() {
    let hosts = [overlay::HostKind::Heddle, overlay::HostKind::Kernel];
    let bed = Testbed::start(overlay::Plan::pair("", Underlay::default(), hosts));
    let show = || bed.on(0).show("groups");
    // The Linux bridge may be a querier, which receives all groups.
    wait_until("the initial queries are over", || {
        let flood_ports = listeners(&show(), None);
        flood_ports.iter().all(|(_, reason)| reason != "not_yet_known")
    });
    let member_at = |member, family| overlay_member(&bed, member, family);
    for family in Family::BOTH {
        for ([from, to], port) in [([0, 1], "host-2"), ([1, 0], "web-1")] {
            let (from, to) = (member_at(from, family), member_at(to, family));
            let member = to.join();
            wait_for(show, from.group(), &[port]);
            // The other host learns of the member slightly later.
            eventually("a first datagram arrives", || {
                from.sender()(67);
                member.recv(&mut [0; 8]).ok()
            });
            while member.recv(&mut [0; 8]).is_ok() {}
            assert_eq!(from.flood(Some(&member)), DATAGRAMS, "{family:?} to {port}");
            drop(member);
            wait_for(show, from.group(), &[]);
        }
        let before = received(&bed, 1);
        member_at(0, family).flood(None);
        wait_until("multicast without members is dropped", || {
            bed.on(0).drops("no_receiver") >= u64::from(DATAGRAMS)
        });
        assert!(received(&bed, 1) - before < BACKGROUND_BYTES, "{family:?}: no member remains");
    }
}
