//! IGMP and MLD snooping: on one host, across hosts, and with a Linux bridge and VXLAN as the peer.

use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use tests::prelude::*;

const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 67, 67, 67);
/// A site-local group. Link-local groups are always flooded.
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0x67, 0x67);
const DATAGRAMS: u16 = 1031;
/// The payload size. GRO may merge datagrams, so the tests count bytes and not packets.
const PAYLOAD_LEN: usize = 100;
const BYTES_PER_BURST: u64 = 1031 * 100;
/// The number of bytes of unrelated traffic, such as neighbour discovery, that a device may receive
/// during a burst.
const BACKGROUND_BYTES: u64 = 30_000;
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(500);

/// A container as a sender or listener.
#[derive(Clone, Copy)]
struct Member<'a> {
    netns: &'a Netns,
    ifindex: u32,
    address: IpAddr,
}

impl<'a> Member<'a> {
    fn new(container: &'a Container, address: IpAddr) -> Self {
        Self { netns: container.netns(), ifindex: container.link(DEVICE).unwrap().index, address }
    }

    fn group(&self) -> IpAddr {
        if self.address.is_ipv4() { GROUP_V4.into() } else { GROUP_V6.into() }
    }

    fn join(&self) -> UdpSocket {
        let wildcard = if self.address.is_ipv4() { "0.0.0.0" } else { "::" };
        let socket = self.netns.udp_receiver((wildcard, udp_port(self.address)), ARRIVAL_TIMEOUT);
        // The socket buffer holds a whole burst, so a reader that is descheduled loses nothing.
        set_socket_recv_buffer_size_force(&socket, 4 << 20).unwrap();
        match self.address {
            IpAddr::V4(address) => socket.join_multicast_v4(&GROUP_V4, &address).unwrap(),
            IpAddr::V6(_) => socket.join_multicast_v6(&GROUP_V6, self.ifindex).unwrap(),
        }
        socket
    }

    /// Returns a function that sends a numbered datagram to the group.
    fn sender(&self) -> impl Fn(u16) + Send + use<> {
        let group = match self.address {
            IpAddr::V4(_) => SocketAddr::from((GROUP_V4, udp_port(self.address))),
            IpAddr::V6(_) => {
                SocketAddrV6::new(GROUP_V6, udp_port(self.address), 0, self.ifindex).into()
            }
        };
        let socket = self.netns.bind_udp((self.address, 0));
        move |number| {
            // A send error is ignored, because some tests send while the device has no carrier.
            let _ = socket.send_to(&[number.to_be_bytes()[1]; PAYLOAD_LEN], group);
        }
    }

    /// Sends one burst in batches, and calls `wait` with the size of each batch after it.
    fn send_burst(&self, wait: impl Fn(u16)) {
        const BATCH_LEN: u16 = 32;
        let send = self.sender();
        for first in (0..DATAGRAMS).step_by(BATCH_LEN.into()) {
            let count = BATCH_LEN.min(DATAGRAMS - first);
            (first..first + count).for_each(&send);
            wait(count);
        }
    }

    /// Asserts that `listener` receives a whole burst. Only one batch is in flight, so no queue
    /// overflows while a worker waits for a CPU.
    fn assert_burst_arrives(&self, listener: &UdpSocket) {
        let context = format!("a datagram from {}", self.address);
        listener.set_read_timeout(Some(TIMEOUT)).unwrap();
        self.send_burst(|count| {
            for _ in 0..count {
                listener.recv(&mut [0; 8]).expect(&context);
            }
        });
    }
}

/// The group's UDP port for this IP version. The versions need different ports, because an IPv6
/// socket also binds the IPv4 port.
fn udp_port(address: IpAddr) -> u16 {
    if address.is_ipv4() { 6767 } else { 6768 }
}

/// The port and reason of each row of `show groups` for a group. `None` selects the ports that
/// receive all groups.
fn listeners(client: &Client, group: Option<IpAddr>) -> Vec<[Value; 2]> {
    let rows = client.rows("groups").into_iter().filter(|row| row["group"] == json!(group));
    rows.map(|row| ["port", "why"].map(|key| row[key].clone())).collect()
}

/// Waits until heddle's initial IGMP and MLD queries are over, and it no longer floods multicast to
/// any port.
fn wait_for_snooping(client: &Client) {
    wait_until("the initial queries are over", || listeners(client, None).is_empty());
}

pub(super) fn wait_for_members(client: &Client, group: IpAddr, ports: &[&str]) {
    let by_port = |mut rows: Vec<[Value; 2]>| {
        rows.sort_by_key(|[port, _]| port.to_string());
        rows
    };
    let expected = by_port(ports.iter().map(|port| [json!(port), json!("member")]).collect());
    wait_for_eq(&format!("the members of {group}"), &expected, || {
        by_port(listeners(client, Some(group)))
    });
}

fn member_at<'a>(testbed: &'a Testbed, port: &str, family: Family) -> Member<'a> {
    Member::new(testbed.container(port), testbed.address(port, family))
}

fn overlay_member(testbed: &Testbed<Overlay>, container: usize, family: Family) -> Member<'_> {
    Member::new(testbed.container(container), testbed.pair(0, container, family).address)
}

#[test]
fn multicast_reaches_only_group_members() {
    let testbed = &Testbed::start(Plan::pair("").port("c", "").port("d", ""));
    wait_for_snooping(testbed);
    for family in Family::BOTH {
        let (a, b) = (member_at(testbed, "a", family), member_at(testbed, "b", family));
        let group = a.group();
        let check_flood = |member: &UdpSocket, other_port| {
            let old_counts = testbed.device_counters(other_port);
            a.assert_burst_arrives(member);
            let leaked_bytes = (testbed.device_counters(other_port) - old_counts).rx_bytes;
            assert!(leaked_bytes < BACKGROUND_BYTES, "{family:?}: {leaked_bytes}");
        };
        let member = b.join();
        wait_for_members(testbed, group, &["b"]);
        check_flood(&member, "c");
        let second_member = member_at(testbed, "d", family).join();
        wait_for_members(testbed, group, &["b", "d"]);
        drop(member);
        wait_for_members(testbed, group, &["d"]);
        check_flood(&second_member, "b");
        drop(second_member);
        wait_for_members(testbed, group, &[]);
    }
}

#[test]
fn without_snooping_multicast_is_flooded() {
    let testbed = Testbed::start(Plan::pair("multicast_snooping = false").port("c", ""));
    assert!(testbed.rows("groups").is_empty());
    for family in Family::BOTH {
        let member = member_at(&testbed, "b", family).join();
        let old_bytes = testbed.device_counters("c").rx_bytes;
        member_at(&testbed, "a", family).assert_burst_arrives(&member);
        let rx_bytes = testbed.device_counters("c").rx_bytes - old_bytes;
        assert!(rx_bytes >= BYTES_PER_BURST, "{family:?}: {rx_bytes}");
    }
}

/// After a crash, the new process has no group memberships. The multicast stream must continue
/// while it queries for them, and afterwards.
#[test]
fn a_multicast_stream_resumes_after_a_crash() {
    let mut testbed = Testbed::start(Plan::pair("").port("c", ""));
    wait_for_snooping(&testbed);
    let members = Family::BOTH.map(|family| member_at(&testbed, "b", family).join());
    let senders = Family::BOTH.map(|family| member_at(&testbed, "a", family).sender());
    let mut sequence = 0_u16;
    let _stream = Repeater::start(move || {
        senders.iter().for_each(|send| send(sequence));
        sequence = sequence.wrapping_add(1);
        thread::sleep(Duration::from_millis(5));
    });
    testbed.restart(Exit::Killed);
    testbed.wait_until_running();
    members.iter().for_each(wait_for_new_datagram);
    let readers = members.map(|member| {
        member.set_read_timeout(Some(TIMEOUT)).unwrap();
        Repeater::start(move || {
            let mut number = [0];
            member.recv(&mut number).expect("the stream continues");
            number[0]
        })
    });
    wait_for_snooping(&testbed);
    for group in [GROUP_V4.into(), GROUP_V6.into()] {
        wait_for_members(&testbed, group, &["b"]);
    }
    let old_counts = testbed.device_counters("c");
    thread::sleep(Duration::from_millis(500));
    let leaked_bytes = (testbed.device_counters("c") - old_counts).rx_bytes;
    assert!(leaked_bytes < BACKGROUND_BYTES, "{leaked_bytes} bytes at a port without members");
    for numbers in readers.map(Repeater::stop) {
        let gaps = numbers.windows(2).filter(|pair| pair[0].wrapping_add(1) != pair[1]);
        assert_eq!(gaps.count(), 0, "gaps in the stream");
    }
}

/// Discards the queued datagrams, and waits for another. The socket keeps [`TIMEOUT`] as its read
/// timeout.
fn wait_for_new_datagram(member: &UdpSocket) {
    member.set_nonblocking(true).unwrap();
    while member.recv(&mut [0; 8]).is_ok() {}
    member.set_nonblocking(false).unwrap();
    member.set_read_timeout(Some(TIMEOUT)).unwrap();
    member.recv(&mut [0; 8]).expect("the stream resumes");
}

/// Three hosts run heddle, and the third has no member of the group.
#[test]
fn hosts_without_group_members_receive_no_multicast() {
    let testbed = Testbed::start(overlay_hosts(&[1, 2, 1]));
    (0..3).for_each(|host| wait_for_snooping(&testbed.on(host)));
    let member_at = |member, family| overlay_member(&testbed, member, family);
    for family in Family::BOTH {
        let (from, to) = (member_at(0, family), member_at(1, family));
        let group = from.group();
        let member = to.join();
        wait_for_members(&testbed.on(1), group, &["web-2"]);
        for host in [0, 2] {
            wait_for_members(&testbed.on(host), group, &["host-2"]);
        }
        let old_bytes = underlay_rx_bytes(&testbed, 2);
        from.assert_burst_arrives(&member);
        assert!(underlay_rx_bytes(&testbed, 2) - old_bytes < BACKGROUND_BYTES, "{family:?}");
        let rx_bytes = DeviceCounters::of(testbed.container(2), DEVICE).rx_bytes;
        assert!(rx_bytes < BYTES_PER_BURST, "{family:?}: a non-member on a member's host");
        drop(member);
        for host in [0, 1, 2] {
            wait_for_members(&testbed.on(host), group, &[]);
        }
        check_flood_without_members(&testbed, family);
    }
}

/// Checks that the first host drops its container's multicast to a group without members, so that
/// none reaches the second host.
fn check_flood_without_members(testbed: &Testbed<Overlay>, family: Family) {
    let old_bytes = underlay_rx_bytes(testbed, 1);
    overlay_member(testbed, 0, family).send_burst(|_| thread::sleep(Duration::from_millis(1)));
    testbed.on(0).wait_for_drops("no_receiver", DATAGRAMS.into());
    assert!(
        underlay_rx_bytes(testbed, 1) - old_bytes < BACKGROUND_BYTES,
        "{family:?}: no member remains"
    );
}

fn underlay_rx_bytes(testbed: &Testbed<Overlay>, host: usize) -> u64 {
    DeviceCounters::of(testbed.host(host), underlay::DEVICE).rx_bytes
}

/// The kernel peer forwards its members' reports, and receives heddle's proxy reports.
#[test]
fn snooping_interoperates_with_a_linux_bridge_and_vxlan() {
    let testbed = Testbed::start(overlay_hosts(&[1]).with_kernel_host(1));
    // The Linux bridge may be a querier, which receives all groups.
    wait_until("the initial queries are over", || {
        listeners(&testbed.on(0), None).iter().all(|[_, reason]| reason != "not_yet_known")
    });
    let member_at = |member, family| overlay_member(&testbed, member, family);
    for family in Family::BOTH {
        for ([from, to], port) in [([0, 1], "host-2"), ([1, 0], "web-1")] {
            let (from, to) = (member_at(from, family), member_at(to, family));
            let member = to.join();
            wait_for_members(&testbed.on(0), from.group(), &[port]);
            // The other host learns of the member slightly later.
            eventually("a first datagram arrives", || {
                from.sender()(67);
                member.recv(&mut [0; 8]).ok()
            });
            while member.recv(&mut [0; 8]).is_ok() {}
            from.assert_burst_arrives(&member);
            drop(member);
            wait_for_members(&testbed.on(0), from.group(), &[]);
        }
        check_flood_without_members(&testbed, family);
    }
}
