//! An encrypted network's local flows are offloaded, and none of its packets reaches the wire in
//! clear.

use perf::lab::overlay::{Kind, Plan};
use tests::prelude::*;

const SECRET: &[u8] = b"this must not be on the wire";
const ROUND_TRIPS: u64 = 67;

/// Starts two hosts with containers 0 and 1 on the first and 2 on the second. An extra cleartext
/// network makes both create a VXLAN device.
fn start() -> Testbed<Overlay> {
    let (kind, encryption) = (Kind::VethByPacketSockets, Some(Encryption::Agreed));
    Testbed::start(Plan { kind, encryption, has_open: true, ..overlay_hosts(&[2, 1]) })
}

#[test]
fn local_traffic_and_egress_of_an_encrypted_network_are_offloaded() {
    let testbed = start();
    echo::serve(testbed.container(1), ECHO_PORT, 0);
    echo::serve(testbed.host(1), ECHO_PORT, 0);
    for address in testbed.plan().addresses(1).into_iter().chain([testbed.host_address(1)]) {
        let mut stream = echo::open(testbed.container(0), (address, ECHO_PORT));
        wait_until_offloaded(&testbed, || echo::round_trip(&mut stream));
    }
}

#[test]
fn offloaded_cleartext_flows_are_revoked_when_encryption_is_enabled() {
    let apply_methods: [fn(&mut Testbed<Overlay>); 3] = [
        |testbed| reload(testbed, 0, |text| text),
        |testbed| testbed.restart(0, Exit::Killed),
        |testbed| {
            testbed.edit_config(0, |text| text);
            testbed.upgrade_by_api(0);
        },
    ];
    for convert in apply_methods {
        let mut testbed = start();
        for host in [0, 1] {
            reload(&mut testbed, host, |text| text.replace("encrypted = true\n", ""));
        }
        let (sender, receiver, wire) =
            (sender(&testbed, 2), receiver(&testbed, 2), capture_second_host(&testbed));
        wait_until_offloaded(&testbed, || _ = is_delivered(&sender, &receiver));
        assert!(leaks_secret(&wire), "the capture shows cleartext");
        convert(&mut testbed);
        (0..ROUND_TRIPS).for_each(|_| _ = sender.send(SECRET));
        reload(&mut testbed, 1, |text| text);
        wait_until("an encrypted datagram arrives", || is_delivered(&sender, &receiver));
        assert!(!leaks_secret(&wire));
    }
}

#[test]
fn an_offloaded_local_flow_is_encrypted_after_its_receiver_moves() {
    let move_methods: [fn(&mut Testbed<Overlay>, &UdpSocket); 3] = [
        |testbed, _| testbed.move_container(1, 1),
        |testbed, _| {
            testbed.upgrade(0);
            testbed.move_container(1, 1);
        },
        |testbed, sender| {
            testbed.stop(0, Exit::Killed);
            testbed.move_container(1, 1);
            (0..ROUND_TRIPS).for_each(|_| _ = sender.send(SECRET));
            testbed.launch(0);
        },
    ];
    for relocate in move_methods {
        let mut testbed = start();
        let (sender, local, wire) =
            (sender(&testbed, 1), receiver(&testbed, 1), capture_second_host(&testbed));
        wait_until_offloaded(&testbed, || _ = is_delivered(&sender, &local));
        relocate(&mut testbed, &sender);
        let remote_socket = receiver(&testbed, 1);
        wait_until("the moved container is reached", || is_delivered(&sender, &remote_socket));
        (0..ROUND_TRIPS).for_each(|_| _ = sender.send(SECRET));
        assert!(!leaks_secret(&wire));
    }
}

/// Reloads a host with an edited configuration, and returns once the host has acknowledged the
/// change.
fn reload(testbed: &mut Testbed<Overlay>, host: usize, edit: impl FnOnce(String) -> String) {
    testbed.edit_config(host, edit);
    testbed.on(host).run("reload");
}

fn wait_until_offloaded(testbed: &Testbed<Overlay>, mut exchange: impl FnMut()) {
    let read_packets =
        || ["workers", "flows"].map(|topic| testbed.on(0).column_sum(topic, "packets"));
    wait_until("the flow is offloaded", || {
        let [workers, flows] = read_packets();
        (0..ROUND_TRIPS).for_each(|_| exchange());
        let new_packets = read_packets();
        new_packets[0] < workers + ROUND_TRIPS / 2 && new_packets[1] >= flows + ROUND_TRIPS
    });
}

/// A socket of container 0 that sends to another container.
fn sender(testbed: &Testbed<Overlay>, to: usize) -> UdpSocket {
    testbed.container(0).connect_udp((testbed.plan().addresses(to)[0], ECHO_PORT).into(), TIMEOUT)
}

fn receiver(testbed: &Testbed<Overlay>, container: usize) -> UdpSocket {
    testbed.container(container).udp_receiver(("0.0.0.0", ECHO_PORT), Duration::from_millis(50))
}

fn is_delivered(sender: &UdpSocket, receiver: &UdpSocket) -> bool {
    sender.send(SECRET).is_ok() && receiver.recv(&mut [0; 64]).is_ok()
}

/// Starts a capture on all devices in the second host's namespace. That excludes its containers'
/// devices, which see decrypted frames.
fn capture_second_host(testbed: &Testbed<Overlay>) -> Listener {
    let listener = Listener::open(testbed.host(1).netns()).unwrap();
    listener.set_buffer_size(16 << 20).unwrap();
    listener
}

/// Whether a frame captured since the last call contains [`SECRET`] in clear.
fn leaks_secret(wire: &Listener) -> bool {
    let frames = wire.frames().unwrap();
    assert!(!frames.is_empty());
    frames.iter().any(|frame| frame.windows(SECRET.len()).any(|bytes| bytes == SECRET))
}
