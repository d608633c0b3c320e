//! A saturated veth of an encrypted network gets a reader on every worker.

use perf::lab::overlay::{Kind, Plan};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use tests::prelude::*;

const WORKERS: usize = 8;
const STREAMS: usize = 32;
const BURST: u32 = 2047;

#[test]
fn all_workers_of_both_hosts_share_one_containers_streams() {
    for family in Family::BOTH {
        let mut testbed = Testbed::start(plan().with_family(family));
        testbed.wait_for_encryption();
        echo::serve(testbed.container(1), ECHO_PORT, 0);
        let server = (testbed.plan().addresses(1)[family as usize], ECHO_PORT);
        let mut streams =
            Vec::from_iter((0..STREAMS).map(|_| echo::open(testbed.container(0), server)));
        for host in [0, 1] {
            let sink = testbed.container(1 - host).bind_udp(("0.0.0.0", 0));
            let sender = connect(&testbed, host, &sink);
            saturate(&mut testbed, host, &sender, |_| {});
        }
        assert_even_shares(&testbed, &mut streams);
        let sockets = packet_sockets(&testbed, 0);
        testbed.upgrade(0);
        assert_eq!(packet_sockets(&testbed, 0), sockets);
        assert_even_shares(&testbed, &mut streams);
    }
}

/// The receiver has one worker, so that its scheduling cannot change the order.
#[test]
fn adding_readers_neither_loses_nor_reorders_datagrams() {
    let mut testbed = Testbed::start(plan());
    testbed.stop(1, Exit::Stopped);
    testbed.launch_edited(1, |text| text.replace(&workers_line(WORKERS), &workers_line(1)));
    testbed.wait_for_ping([0, 1]);
    let receiver = testbed.container(1).udp_receiver(("0.0.0.0", 0), TIMEOUT);
    set_socket_recv_buffer_size_force(&receiver, 8 << 20).unwrap();
    let sender = connect(&testbed, 0, &receiver);
    // A socket that joins a group only under load rarely loses a frame, so check the cause too.
    let sockets = Netns::open(testbed.host(0).own_netns()).unwrap().sh("ss --packet --extended");
    assert_contains_all(&sockets, &["fanout("]);
    saturate(&mut testbed, 0, &sender, |sender| {
        for expected in 0..4 * BURST {
            let mut number = [0; 4];
            receiver.recv(&mut number).unwrap();
            assert_eq!(u32::from_be_bytes(number), expected);
            if expected < 3 * BURST {
                sender.send(&(BURST + expected).to_be_bytes()).unwrap();
            }
        }
    });
}

#[test]
fn added_readers_outlive_a_crash_in_the_descriptor_store() {
    let mut testbed = Testbed::start(plan());
    let supervisor = Supervisor::start(testbed.directory(), "first");
    let program = supervisor.program(&heddle());
    testbed.stop(0, Exit::Stopped);
    testbed.launch_program(0, &program);
    testbed.wait_for_ping([0, 1]);
    let sink = testbed.container(1).bind_udp(("0.0.0.0", 0));
    let sender = connect(&testbed, 0, &sink);
    saturate(&mut testbed, 0, &sender, |_| {});
    let sockets = packet_sockets(&testbed, 0);
    wait_until("the supervisor has the sockets", || sockets.is_subset(&supervisor.inodes()));
    testbed.stop(0, Exit::Killed);
    testbed.launch_program(0, &program);
    testbed.wait_for_ping([0, 1]);
    testbed.check_tcp(V4);
    assert_eq!(packet_sockets(&testbed, 0), sockets);
}

/// With 34 workers, one veth uses more than half of a host's additional sockets.
#[test]
fn a_saturated_veth_takes_the_readers_of_an_idle_one() {
    let plan = overlay_hosts(&[1, 2]).encrypted().with_underlay("io = \"udp\"\n");
    let plan = Plan { kind: Kind::VethByPacketSockets, ..plan.with_host(&workers_line(WORKERS)) };
    let mut testbed = Testbed::start(plan);
    testbed.stop(1, Exit::Stopped);
    testbed.launch_edited(1, |text| text.replace(&workers_line(WORKERS), &workers_line(34)));
    let sink = testbed.container(0).bind_udp((testbed.plan().addresses(0)[0], 0));
    for container in [1, 2] {
        // A new process does not know of earlier saturation, which protects readers for a minute.
        testbed.upgrade(1);
        testbed.wait_for_ping([container, 0]);
        let sender = testbed.container(container).connect_udp(sink.local_addr().unwrap(), TIMEOUT);
        saturate(&mut testbed, 1, &sender, |_| {});
        // The ping follows the datagrams, so the next process finds no backlog.
        testbed.wait_for_ping([container, 0]);
        wait_until("the other veth has one socket", || packet_sockets(&testbed, 1).len() == 34 + 1);
    }
    testbed.check_tcp(V4);
}

fn plan() -> Plan {
    let plan = overlay_pair(V4, "udp").encrypted().with_host(&workers_line(WORKERS));
    Plan { kind: Kind::VethByPacketSockets, ..plan }
}

/// The cores do not exist, so the workers are not pinned.
fn workers_line(count: usize) -> String {
    format!("workers = {:?}\n", Vec::from_iter(900..900 + count))
}

/// A socket in the container of `host` that sends to `receiver` in the other container.
fn connect(testbed: &Testbed<Overlay>, host: usize, receiver: &UdpSocket) -> UdpSocket {
    let address = testbed.plan().addresses(1 - host)[0];
    let port = receiver.local_addr().unwrap().port();
    testbed.container(host).connect_udp((address, port).into(), TIMEOUT)
}

/// Queues numbered datagrams while a host's heddle is stopped, and calls `after_burst` once it
/// continues. Repeats that until the veth has a socket per worker.
fn saturate(
    testbed: &mut Testbed<Overlay>,
    host: usize,
    sender: &UdpSocket,
    after_burst: impl Fn(&UdpSocket),
) {
    let pid = testbed.switch(host).pid();
    let old_sockets = packet_sockets(testbed, host);
    wait_until("the veth has a socket per worker", || {
        send_signal(pid, Signal::STOP);
        let result = (0..BURST).try_for_each(|number| sender.send(&number.to_be_bytes()).map(drop));
        send_signal(pid, Signal::CONT);
        result.unwrap();
        after_burst(sender);
        // The control thread responds between changes, so the readers are complete or not begun.
        let workers = testbed.on(host).rows("workers").len();
        packet_sockets(testbed, host).difference(&old_sockets).count() == workers
    });
    wait_until("the veth's old socket is closed", || {
        !old_sockets.is_subset(&packet_sockets(testbed, host))
    });
}

/// The inodes of the packet sockets on a host's veths.
fn packet_sockets(testbed: &Testbed<Overlay>, host: usize) -> BTreeSet<u64> {
    let table = Netns::open(testbed.host(host).own_netns()).unwrap().proc_net("packet");
    let inode = |line: &str| line.split_whitespace().last().unwrap().parse().unwrap();
    table.lines().skip(1).map(inode).collect()
}

/// Asserts that every worker handles some of the streams' packets, and at most a quarter.
fn assert_even_shares(testbed: &Testbed<Overlay>, streams: &mut [TcpStream]) {
    let read_packets = |host| {
        let workers = testbed.on(host).rows("workers");
        Vec::from_iter(workers.iter().map(|worker| worker["packets"].as_u64().unwrap()))
    };
    let mut exchange = |rounds| {
        for _ in 0..rounds {
            streams.iter_mut().for_each(echo::round_trip);
        }
    };
    // The first round waits behind any datagrams that are still queued.
    exchange(1);
    let old_packets = [0, 1].map(read_packets);
    exchange(17);
    for (host, old_packets) in old_packets.into_iter().enumerate() {
        let packets = read_packets(host).into_iter().zip(old_packets).map(|(new, old)| new - old);
        let packets = Vec::from_iter(packets);
        let total: u64 = packets.iter().sum();
        let fair_shares = total / 32..=total / 4;
        assert!(packets.iter().all(|count| fair_shares.contains(count)), "{host}: {packets:?}");
        testbed.on(host).assert_no_drops(&["handoff_full"]);
    }
}
