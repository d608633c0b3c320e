//! Devices that go down, come back and are deleted; frames for which there was no room.

use super::super::LinkState;
use super::*;
use crate::drops;

/// More small frames than fit a 128 KiB buffer.
const FLOOD_FRAMES: u64 = 257;

/// A frame of the ethertype for local experiments.
const FRAME: [u8; 60] = {
    let mut frame = [0; 60];
    (frame[0], frame[6], frame[12], frame[13]) = (2, 2, 0x88, 0xb5);
    frame
};

/// Polls the queue until its status is not `More`, as a worker does.
fn drain_status(receiver: &mut Receiver, queue: &mut Queue) -> ReceiveStatus {
    loop {
        let status = receiver.poll(queue);
        if status != ReceiveStatus::More {
            return status;
        }
    }
}

#[test]
fn status_distinguishes_a_deleted_device_from_a_down_one() {
    let veth = Veth::quiet();
    let (mut queues, sender) =
        (veth.near(Options { sockets: 2, ..Options::default() }), veth.sender());
    let mut receiver = Receiver::new();
    let change = |change: fn(&mut Netlink, u32)| {
        let index = veth.near;
        veth.switch.netns.run(|| change(&mut Netlink::open().unwrap(), index)).unwrap();
    };
    change(|netlink, index| netlink.set_down(index).unwrap());
    for queue in &mut queues {
        assert_eq!(drain_status(&mut receiver, queue), ReceiveStatus::Empty);
        assert_eq!(drain_status(&mut receiver, queue), ReceiveStatus::Empty);
        assert!(queue.socket.is_there());
    }
    change(|netlink, index| netlink.set_up(index).unwrap());
    veth.wait_until_running();
    send(&sender, &FRAME, Offload::PLAIN);
    let received: usize = queues.iter_mut().map(|queue| receiver.drain(queue).len()).sum();
    assert_eq!(received, 1, "after it came back");

    // A frame that arrived before the deletion is still delivered.
    send(&sender, &FRAME, Offload::PLAIN);
    change(|netlink, index| netlink.delete(index).unwrap());
    let received: usize = queues.iter_mut().map(|queue| receiver.drain(queue).len()).sum();
    assert_eq!(received, 1, "from before it was deleted");
    for queue in &mut queues {
        assert_eq!(drain_status(&mut receiver, queue), ReceiveStatus::Gone);
        assert_eq!(drain_status(&mut receiver, queue), ReceiveStatus::Gone);
    }
}

#[test]
fn receiving_resumes_after_a_link_flap() {
    let veth = Veth::quiet();
    let (mut queue, sender) = (veth.near(Options::default()).remove(0), veth.sender());
    let mut receiver = Receiver::new();
    for _ in 0..3 {
        let flap = || {
            let mut netlink = Netlink::open().unwrap();
            netlink.set_down(veth.near).unwrap();
            netlink.set_up(veth.near).unwrap();
        };
        veth.switch.netns.run(flap).unwrap();
        veth.wait_until_running();
        assert_eq!(drain_status(&mut receiver, &mut queue), ReceiveStatus::Empty);
        assert_eq!(queue.link, LinkState::Down);
        send(&sender, &FRAME, Offload::PLAIN);
        assert_eq!(receiver.drain(&mut queue).len(), 1);
        assert_eq!(queue.link, LinkState::Up);
    }
}

#[test]
fn device_moved_to_another_namespace_is_reported_gone() {
    let veth = Veth::quiet();
    let mut queue = veth.near(Options::default()).remove(0);
    let move_away = || {
        let mut netlink = Netlink::open().unwrap();
        netlink.move_to(veth.near, &veth.container.netns).unwrap();
    };
    veth.switch.netns.run(move_away).unwrap();
    let mut receiver = Receiver::new();
    assert_eq!(drain_status(&mut receiver, &mut queue), ReceiveStatus::Gone);
}

#[test]
fn transmit_on_a_deleted_device_fails() {
    let veth = Veth::quiet();
    let mut queue = veth.near(Options::default()).remove(0);
    let delete = || Netlink::open().unwrap().delete(veth.near).unwrap();
    veth.switch.netns.run(delete).unwrap();
    let mut receiver = Receiver::new();
    let packet = Packet::holding(&mut receiver.pool, PortId(3), &FRAME).unwrap();
    let refused = queue.transmit(&mut receiver.pool, &mut vec![packet]);
    assert_eq!((refused.failed, refused.bytes), (1, 60));
    assert_eq!(drain_status(&mut receiver, &mut queue), ReceiveStatus::Gone);
}

#[test]
fn open_error_names_the_missing_device() {
    let veth = Veth::quiet();
    let open = || socket::open(4711, &Options::default()).unwrap_err();
    let error = veth.switch.netns.run(open).unwrap();
    assert!(error.to_string().starts_with("packet socket on device 4711: bind: No such device"));
}

#[test]
fn socket_buffer_overflows_are_counted() {
    let veth = Veth::quiet();
    let options = Options { receive_bytes: 128 << 10, ..Options::default() };
    let (mut queue, sender) = (veth.near(options).remove(0), veth.sender());
    let mut receiver = Receiver::new();
    for round in 1..=3 {
        (0..FLOOD_FRAMES).for_each(|_| send(&sender, &FRAME, Offload::PLAIN));
        let received = receiver.drain(&mut queue).len() as u64;
        let lost = receiver.counters.drops.of(drops::QUEUE_FULL).read();
        assert!(received > 0 && received < FLOOD_FRAMES);
        assert_eq!(lost, (FLOOD_FRAMES - received) * round);
        // The engine counts delivered frames; the port counts only drops.
        assert_eq!(receiver.counters.rx_packets.read(), lost);
    }
}
