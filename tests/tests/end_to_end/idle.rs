//! A switch without traffic costs next to nothing, and wakes for the next packet.

use std::fs;
use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use perf::lab::process::cpu_time;
use tests::{DEVICE, Family, Kind, PATIENCE, Plan, World};

#[test]
fn an_idle_switch_sleeps() {
    // The kernel says it in hundredths of a second.
    const WINDOW: Duration = Duration::from_secs(9);
    let ports = ["a", "b", "c", "d"];
    let plan = ports.iter().fold(Plan::new().network("web", ""), |plan, port| plan.port(port, ""));
    let mut world = World::start(plan);
    let pid = world.switch().pid();
    let frames = || ports.iter().map(|port| world.device_counters(port).tx_packets).sum::<u64>();
    // Containers' kernels look for routers and report groups for some seconds: not idle yet.
    ports.iter().for_each(|port| look_for_no_routers(&world, port));
    let spent = (0..5).find_map(|_| {
        let (frames_before, before) = (frames(), cpu_time(pid).unwrap());
        thread::sleep(WINDOW);
        let spent = cpu_time(pid).unwrap() - before;
        (frames() == frames_before).then_some(spent)
    });
    let spent = spent.expect("a window without frames");
    println!("figure: {spent:?} of CPU in {WINDOW:?} without frames");
    assert!(spent < WINDOW / 100, "{spent:?} in {WINDOW:?}");
}

#[test]
fn a_sleeping_worker_wakes_for_every_packet() {
    const ROUNDS: usize = 67;
    const SILENCE: Duration = Duration::from_millis(50);
    let world = World::start(Plan::pair("").all_of(Kind::Tap));
    let pair = world.pair("a", "b", Family::V4);
    let server = pair.server.run(|| UdpSocket::bind((pair.address, 0)).unwrap()).unwrap();
    let address = server.local_addr().unwrap();
    let client = pair.client.run(|| UdpSocket::bind("0.0.0.0:0").unwrap()).unwrap();
    client.connect(address).unwrap();
    for socket in [&client, &server] {
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
    }
    thread::scope(|scope| {
        scope.spawn(|| echo(&server, ROUNDS));
        for request in (0..ROUNDS).map(usize::to_be_bytes) {
            thread::sleep(SILENCE);
            client.send(&request).unwrap();
            let mut reply = [0; 8];
            client.recv(&mut reply).unwrap();
            assert_eq!(reply, request);
        }
    });
}

fn look_for_no_routers(world: &World, port: &str) {
    let setting = format!("/proc/sys/net/ipv6/conf/{DEVICE}/router_solicitations");
    world.netns(port).run(|| fs::write(setting, "0")).unwrap().unwrap();
}

fn echo(server: &UdpSocket, requests: usize) {
    let mut buffer = [0; 8];
    for _ in 0..requests {
        let (length, from) = server.recv_from(&mut buffer).unwrap();
        server.send_to(&buffer[..length], from).unwrap();
    }
}
