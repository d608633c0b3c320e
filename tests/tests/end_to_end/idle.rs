//! A switch without traffic sleeps, and wakes for the next packet.

use tests::prelude::*;
use tests::wait_until_idle;

#[test]
fn an_idle_switch_sleeps() {
    let ports = ["a", "b", "c", "d"];
    let mut testbed = Testbed::start(Plan::new().network("web", "").with_ports(&ports));
    let rate = wait_until_idle(testbed.switch().pid());
    println!("figure: {rate:.0} wake-ups per second without traffic");
}

#[test]
fn a_sleeping_worker_wakes_for_every_packet() {
    const ROUNDS: usize = 67;
    const IDLE_TIME: Duration = Duration::from_millis(50);
    let testbed = Testbed::start(Plan::pair("").with_all_ports_as(Kind::Tap));
    let pair = testbed.pair("a", "b", V4);
    let server = pair.server.bind_udp((pair.address, 0));
    let client = pair.client.connect_udp(server.local_addr().unwrap(), TIMEOUT);
    serve_udp(server, |request, _| Some(request.to_vec()));
    for request in (0..ROUNDS).map(usize::to_be_bytes) {
        thread::sleep(IDLE_TIME);
        client.send(&request).unwrap();
        let mut reply = [0; 8];
        client.recv(&mut reply).unwrap();
        assert_eq!(reply, request);
    }
}
