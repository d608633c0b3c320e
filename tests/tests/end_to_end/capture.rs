//! Captures of a running heddle, read back by Wireshark's tshark.

use std::time::UNIX_EPOCH;

use tests::prelude::*;

struct Capture {
    child: KillOnDrop,
    file: PathBuf,
}

/// A frame, as tshark reads it.
#[derive(Debug, Default)]
struct Frame {
    port: String,
    is_outbound: bool,
    comment: String,
    length: u64,
    captured_length: u64,
    time: f64,
    icmp_type: String,
    udp_port: String,
    tcp_payload_len: u64,
}

impl Capture {
    fn start(client: &Client, arguments: &str) -> Self {
        let file = client.socket().with_file_name("capture.pcapng");
        let mut command = client.command(&format!("capture {arguments} -w"));
        let child = KillOnDrop(command.arg(&file).stderr(Stdio::piped()).spawn().unwrap());
        client.wait_for_workers("capturing", true);
        Self { child, file }
    }

    fn signal(&self, signal: Signal) {
        send_signal(self.child.0.id(), signal);
    }

    /// Stops the capture with SIGINT. Returns its standard error and the frames in its file.
    fn finish(mut self) -> (String, Vec<Frame>) {
        self.signal(Signal::INT);
        (self.wait_for_exit(), read_with_tshark(&self.file))
    }

    /// Waits for a successful exit, and returns the standard error.
    fn wait_for_exit(&mut self) -> String {
        assert!(self.child.0.wait().unwrap().success());
        std::io::read_to_string(self.child.0.stderr.take().unwrap()).unwrap()
    }
}

/// Parses a capture file with tshark. Panics if the file is truncated.
fn read_with_tshark(file: &Path) -> Vec<Frame> {
    const TSHARK_FIELDS: &str = "frame.interface_name frame.packet_flags_direction frame.comment \
        frame.len frame.cap_len frame.time_epoch icmp.type udp.dstport tcp.len";
    let mut command = Command::new("tshark");
    command.arg("-r").arg(file).args(["-n", "-T", "fields", "-E", "separator=|"]);
    command.args(TSHARK_FIELDS.split(' ').flat_map(|field| ["-e", field]));
    let output = command.output().expect("tshark");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !errors.contains("cut short"), "{errors}");
    String::from_utf8(output.stdout).unwrap().lines().map(parse_frame).collect()
}

fn parse_frame(line: &str) -> Frame {
    let fields: Vec<&str> = line.split('|').collect();
    let number =
        |index: usize| fields[index].parse().unwrap_or_else(|_| panic!("{index} in {line}"));
    Frame {
        port: fields[0].to_owned(),
        is_outbound: match fields[1] {
            "0x00000001" => false,
            "0x00000002" => true,
            other => panic!("direction {other} in {line}"),
        },
        comment: fields[2].to_owned(),
        length: number(3),
        captured_length: number(4),
        time: fields[5].parse().unwrap(),
        icmp_type: fields[6].to_owned(),
        udp_port: fields[7].to_owned(),
        tcp_payload_len: fields[8].parse().unwrap_or(0),
    }
}

fn frames_at<'a>(frames: &'a [Frame], port: &str, is_tx: bool) -> impl Iterator<Item = &'a Frame> {
    frames.iter().filter(move |frame| frame.port == port && frame.is_outbound == is_tx)
}

fn send_tcp(testbed: &Testbed, bytes: u64) {
    transfer(&testbed.pair("a", "b", V4), 1, bytes, Direction::ClientSends);
}

#[test]
fn traffic_is_captured_in_both_directions_at_both_ports() {
    const TCP_BYTES: u64 = (1 << 20) + 67;
    let testbed = Testbed::start(Plan::pair("").host("workers = [0, 1]"));
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let start = UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let capture = Capture::start(&testbed, "all");
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    send_tcp(&testbed, TCP_BYTES);
    let (stderr, frames) = capture.finish();
    assert_eq!(stderr.trim(), format!("{} frames", frames.len()), "no frame is missed");
    let echo_types = [("a", false, "8"), ("b", true, "8"), ("b", false, "0"), ("a", true, "0")];
    for (port, is_outbound, kind) in echo_types {
        let echoes = frames_at(&frames, port, is_outbound).filter(|frame| frame.icmp_type == kind);
        assert_eq!(echoes.count(), 3, "{port} {is_outbound} {kind}");
    }
    let tcp_bytes =
        |port, is_tx| frames_at(&frames, port, is_tx).map(|f| f.tcp_payload_len).sum::<u64>();
    assert!(tcp_bytes("a", false) >= TCP_BYTES);
    assert_eq!(tcp_bytes("a", false), tcp_bytes("b", true));
    let gso_frames: Vec<_> = frames.iter().filter(|frame| frame.length > 1514).collect();
    assert!(!gso_frames.is_empty(), "GSO packets are captured unsegmented");
    for frame in gso_frames {
        assert!(frame.comment.starts_with("GSO packet with "), "{frame:?}");
    }
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    for frame in &frames {
        assert_eq!(frame.captured_length, frame.length);
        assert!(frame.time > start - 1.0 && frame.time < now + 1.0, "{start} {now} {frame:?}");
    }
}

#[test]
fn a_spoofed_frame_is_captured_with_its_drop_reason() {
    const PORT: u16 = 6767;
    let testbed = Testbed::start(Plan::pair(""));
    // Resolves the neighbour first, so that no ARP request from the spoofed address precedes the
    // datagram.
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let spoofed_ip = IpAddr::from([10, 200, 1, 67]);
    testbed.netns("a").exec(&format!("ip address add {spoofed_ip}/32 dev {DEVICE}"));
    let capture = Capture::start(&testbed, "all udp and l4 port 6767");
    let destination = (testbed.address("b", V4), PORT);
    let receiver = testbed.netns("b").udp_receiver(destination, TIMEOUT);
    let old_drops = testbed.drops("spoofed_ip");
    for source in [spoofed_ip, testbed.address("a", V4)] {
        testbed.netns("a").bind_udp((source, 0)).send_to(&[7; 67], destination).unwrap();
    }
    receiver.recv(&mut [0; 67]).expect("the valid datagram arrives");
    wait_until("the drop is counted", || testbed.drops("spoofed_ip") == old_drops + 1);
    let (_, frames) = capture.finish();
    let udp: Vec<_> = frames.iter().filter(|f| f.udp_port == PORT.to_string()).collect();
    let directions: Vec<_> = udp.iter().map(|f| (&*f.port, f.is_outbound)).collect();
    assert_eq!(directions, [("a", false), ("a", false), ("b", true)], "{frames:#?}");
    let comment = "dropped, spoofed_ip: The source IP address was not one of the endpoint's own.";
    assert!(udp[0].comment.starts_with(comment), "{:?}", udp[0]);
    assert!(!udp[1].comment.contains("dropped"), "{:?}", udp[1]);
}

/// The peer's port shows the inner frame, and the underlay's port the encapsulated one.
#[test]
fn overlay_packets_are_captured_before_and_after_encapsulation() {
    const VXLAN_OVERHEAD: u64 = 50;
    let testbed = Testbed::start(overlay_hosts(&[1, 1]));
    assert_eq!(testbed.pings_lost([0, 1], V4, 56), 0);
    let (device, peer) = (underlay::DEVICE, testbed.plan().host_name(1));
    for (port, port_count) in [(device, 1), (&*peer, 1), ("all", 3)] {
        let frames = capture_ping(&testbed, port, 6 * port_count);
        let sizes = |port| {
            frames_at(&frames, port, true).chain(frames_at(&frames, port, false)).map(|f| f.length)
        };
        for (name, length) in [(device, 98 + VXLAN_OVERHEAD), (&*peer, 98)] {
            let expected = if port == name || port == "all" { vec![length; 6] } else { vec![] };
            assert_eq!(sizes(name).collect::<Vec<_>>(), expected, "{name} of {port}: {frames:#?}");
        }
    }
}

/// Captures `frames` frames at a port of the first host, during three pings to the other host.
fn capture_ping(testbed: &Testbed<Overlay>, port: &str, frames: usize) -> Vec<Frame> {
    let mut capture = Capture::start(&testbed.on(0), &format!("{port} icmp --count {frames}"));
    assert_eq!(testbed.pings_lost([0, 1], V4, 56), 0);
    let status = eventually("all frames are captured", || capture.child.0.try_wait().unwrap());
    assert!(status.success());
    read_with_tshark(&capture.file)
}

#[test]
fn a_stalled_capture_misses_frames_but_does_not_affect_traffic() {
    const TCP_BYTES: u64 = (16 << 20) + 67;
    let testbed = Testbed::start(Plan::pair("").host("workers = [0, 1]"));
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let capture = Capture::start(&testbed, "all --buffer 128KiB");
    capture.signal(Signal::STOP);
    let flow = Paced::start(&testbed.pair("b", "a", V4), Duration::from_millis(1));
    send_tcp(&testbed, TCP_BYTES);
    flow.stop().assert_no_loss();
    capture.signal(Signal::CONT);
    let (stderr, frames) = capture.finish();
    let missed_frames: u64 =
        stderr.split(' ').nth(2).and_then(|word| word.parse().ok()).expect(&stderr);
    assert!(missed_frames > 0);
    let summary = format!("{} frames, {missed_frames} missed", frames.len());
    assert!(stderr.starts_with(&summary), "{stderr}");
}

#[test]
fn a_capture_stops_when_its_client_is_killed() {
    let testbed = Testbed::start(Plan::pair(""));
    let capture = Capture::start(&testbed, "all");
    assert_contains(&testbed.error_of("capture a"), "a capture is already running");
    capture.signal(Signal::KILL);
    testbed.wait_for_workers("capturing", false);
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    drop(capture);
    // The killed capture does not block or corrupt the next one.
    let second_capture = Capture::start(&testbed, "a icmp");
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let (_, frames) = second_capture.finish();
    assert_eq!(frames.len(), 6, "{frames:#?}");
    assert!(frames.iter().all(|frame| frame.port == "a"));
}

#[test]
fn a_capture_file_is_complete_after_heddle_stops() {
    let mut testbed = Testbed::start(Plan::pair(""));
    let mut capture = Capture::start(&testbed, "a icmp");
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    testbed.stop(Exit::Stopped);
    assert_eq!(capture.wait_for_exit().trim(), "6 frames");
    assert_eq!(read_with_tshark(&capture.file).len(), 6);
}

#[test]
fn capture_prints_a_line_per_frame_or_pcapng_to_stdout() {
    // A single worker keeps the order of captured frames deterministic.
    let testbed = Testbed::start(Plan::pair("").host("workers = [0]"));
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let run = |arguments| super::trace::output_during_ping(&testbed, arguments, "capturing");
    let lines = String::from_utf8(run("capture all icmp --count 4")).unwrap();
    let [(mac_a, a), (mac_b, b)] = ["a", "b"].map(|port| testbed.mac_and_ip(port, V4));
    let request = format!("98 bytes: {mac_a} > {mac_b} ip {a} > {b} icmp type 8 code 0");
    let reply = format!("98 bytes: {mac_b} > {mac_a} ip {b} > {a} icmp type 0 code 0");
    let expected = [("a in", &request), ("b out", &request), ("b in", &reply), ("a out", &reply)];
    assert_eq!(lines.lines().count(), 4, "{lines}");
    for (line, (location, packet)) in lines.lines().zip(expected) {
        assert_contains(line, &format!(" {location}, {packet}"));
    }
    let bytes = run("capture b icmp --count 2 --snaplen 34 -w -");
    let file = testbed.directory().join("piped.pcapng");
    fs::write(&file, bytes).unwrap();
    let sizes: Vec<_> =
        read_with_tshark(&file).iter().map(|frame| (frame.length, frame.captured_length)).collect();
    assert_eq!(sizes, [(98, 34); 2]);
}
