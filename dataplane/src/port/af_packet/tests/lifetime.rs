//! Tests of devices that go down, come up again or are deleted, and of socket buffer overflows.

use super::super::LinkState;
use super::*;
use crate::drops;

/// Enough small frames to overflow a 128 KiB socket buffer.
const FLOOD_FRAMES: u64 = 257;

impl Veth {
    #[track_caller]
    fn assert_status(&mut self, expected: ReceiveStatus) {
        for queue in &mut self.queues {
            assert_eq!(self.receiver.poll(queue), expected);
        }
    }

    fn send_frame(&self) {
        self.send(&frame(UNICAST_MAC, 0), Offload::PLAIN);
    }
}

#[test]
fn receive_status_distinguishes_a_deleted_device_from_a_down_one() {
    netdev::require_root!();
    let mut veth = Veth::with_options(Options { sockets: 2, ..Options::default() });
    let mut netlink = veth.switch.netlink();
    netlink.set_down(veth.near_ifindex).unwrap();
    veth.assert_status(ReceiveStatus::Empty);
    veth.assert_status(ReceiveStatus::Empty);
    assert!(veth.queues.iter().all(|queue| queue.socket.is_there()));
    netlink.set_up(veth.near_ifindex).unwrap();
    veth.wait_until_running();
    veth.send_frame();
    assert_eq!(veth.drain().len(), 1, "after it came back");

    veth.send_frame();
    netlink.delete(veth.near_ifindex).unwrap();
    assert_eq!(veth.drain().len(), 1, "a frame from before the deletion is still delivered");
    veth.assert_status(ReceiveStatus::Gone);
    veth.assert_status(ReceiveStatus::Gone);
}

#[test]
fn receiving_resumes_after_a_link_flap() {
    netdev::require_root!();
    let mut veth = Veth::new();
    for _ in 0..3 {
        veth.switch.netlink().set_down(veth.near_ifindex).unwrap();
        veth.switch.netlink().set_up(veth.near_ifindex).unwrap();
        veth.wait_until_running();
        veth.assert_status(ReceiveStatus::Empty);
        assert_eq!(veth.queues[0].link_state, LinkState::Down);
        veth.send_frame();
        assert_eq!(veth.drain().len(), 1);
        assert_eq!(veth.queues[0].link_state, LinkState::Up);
    }
}

#[test]
fn device_moved_to_another_namespace_is_reported_gone() {
    netdev::require_root!();
    let mut veth = Veth::new();
    veth.switch.netlink().move_to(veth.near_ifindex, &veth.container.netns).unwrap();
    veth.assert_status(ReceiveStatus::Gone);
}

#[test]
fn transmit_on_a_deleted_device_fails() {
    netdev::require_root!();
    let mut veth = Veth::new();
    veth.switch.netlink().delete(veth.near_ifindex).unwrap();
    let refused = veth.transmit(&frame(UNICAST_MAC, 0), Offload::PLAIN);
    assert_eq!((refused.failed, refused.bytes), (1, 60));
    veth.assert_status(ReceiveStatus::Gone);
}

#[test]
fn open_error_names_the_missing_device() {
    netdev::require_root!();
    let error = TempNetns::create().run(|| socket::open(4711, &Options::default())).unwrap_err();
    assert!(error.to_string().starts_with("packet socket on device 4711: bind: No such device"));
}

#[test]
fn socket_buffer_overflows_are_counted() {
    netdev::require_root!();
    let mut veth = Veth::with_options(Options { receive_bytes: 128 << 10, ..Options::default() });
    for round in 1..=3 {
        (0..FLOOD_FRAMES).for_each(|_| veth.send_frame());
        let received = veth.drain().len() as u64;
        let drop_count = veth.receiver.counters.drops.of(drops::QUEUE_FULL).read();
        assert!(received > 0 && received < FLOOD_FRAMES);
        assert_eq!(drop_count, (FLOOD_FRAMES - received) * round);
        // The port adds only dropped frames to `rx_packets`; delivered ones are counted by the
        // engine, which this test lacks.
        assert_eq!(veth.receiver.counters.rx_packets.read(), drop_count);
    }
}
