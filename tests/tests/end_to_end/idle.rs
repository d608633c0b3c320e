//! A switch without traffic uses almost no CPU, and wakes for the next packet.

use tests::prelude::*;

#[test]
fn an_idle_switch_uses_almost_no_cpu() {
    // The window is long because the kernel reports CPU time in units of 10 ms.
    const SAMPLE_PERIOD: Duration = Duration::from_secs(9);
    let ports = ["a", "b", "c", "d"];
    let mut testbed = Testbed::start(Plan::new().network("web", "").with_ports(&ports));
    let pid = testbed.switch().pid();
    let sent_frames =
        || ports.iter().map(|port| testbed.device_counters(port).tx_packets).sum::<u64>();
    // New containers send router solicitations and MLD reports for a few seconds.
    let rs_sysctl = format!("ipv6/conf/{DEVICE}/router_solicitations");
    ports.iter().for_each(|port| testbed.netns(port).set_sysctl(&rs_sysctl, "0"));
    let idle_cpu = (0..5).find_map(|_| {
        let (frames_before, before) = (sent_frames(), cpu_time(pid).unwrap());
        thread::sleep(SAMPLE_PERIOD);
        let cpu_used = cpu_time(pid).unwrap() - before;
        (sent_frames() == frames_before).then_some(cpu_used)
    });
    let idle_cpu = idle_cpu.expect("a window without frames");
    println!("figure: {idle_cpu:?} of CPU in {SAMPLE_PERIOD:?} without frames");
    assert!(idle_cpu < SAMPLE_PERIOD / 100, "{idle_cpu:?} in {SAMPLE_PERIOD:?}");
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
