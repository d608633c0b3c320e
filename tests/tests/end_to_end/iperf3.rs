//! Traffic from iperf3, as a check that is independent of heddle's own traffic tools.

use tests::prelude::*;

#[test]
fn iperf3_completes_tcp_transfers() {
    let testbed = Testbed::start(Plan::pair(""));
    // With autotuning, the socket buffers can hold most of the transfer. Those of four streams now
    // hold 4 MiB at most.
    let bufsize = buffer_size(256 << 10);
    for family in Family::BOTH {
        for options in [&["-P", "1"][..], &["-P", "4", "-R"]] {
            let report =
                iperf3(&testbed, family, &[&["-n", "20M", "-w", &bufsize], options].concat());
            let [sent, received] = ["sum_sent", "sum_received"]
                .map(|sum| report["end"][sum]["bytes"].as_u64().unwrap());
            // iperf3 stops when it has written the last byte, so the receiver may have counted
            // fewer.
            assert!(sent >= 20_000_000 && received > sent / 2, "{options:?}: {report}");
        }
    }
}

#[test]
fn iperf3_loses_no_udp_datagram_at_20_mbps() {
    let testbed = Testbed::start(Plan::pair(""));
    // Sizes the server's socket buffer to hold all datagrams of the run, as far as the kernel's
    // limits allow.
    let bufsize = buffer_size(2 << 20);
    for family in Family::BOTH {
        let report = iperf3(
            &testbed,
            family,
            &["-u", "-b", "20M", "-l", "1400", "-k", "1021", "-w", &bufsize],
        );
        let totals = &report["end"]["sum"];
        let (packets, lost) =
            (totals["packets"].as_u64().unwrap(), totals["lost_packets"].as_u64());
        assert!(packets > 1000 && lost == Some(0), "{family:?}: {totals}");
    }
}

/// The value for iperf3's `-w`: `wanted` bytes, or the kernel's limit if that is lower.
fn buffer_size(wanted: u32) -> String {
    let read_sysctl = |name| -> u32 {
        let text = fs::read_to_string(format!("/proc/sys/net/core/{name}"));
        text.unwrap().trim().parse().unwrap()
    };
    read_sysctl("rmem_max").min(read_sysctl("wmem_max")).min(wanted).to_string()
}

/// The report of a run from container `a` to a server in `b`.
fn iperf3(testbed: &Testbed, family: Family, arguments: &[&str]) -> Value {
    let address = testbed.address("b", family).to_string();
    let mut server = Command::new("iperf3");
    server.args(["-s", "-1", "-B", &address]).stdin(Stdio::null()).stdout(Stdio::null());
    let mut server = KillOnDrop(testbed.netns("b").spawn(&mut server));
    let report = eventually("iperf3's server listens", || {
        let mut client = Command::new("iperf3");
        let output = testbed.netns("a").output(client.args(["-c", &address, "-J"]).args(arguments));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let is_refused = report["error"].as_str().is_some_and(|e| e.contains("refused"));
        (!is_refused).then_some(report)
    });
    assert_eq!(report["error"], Value::Null);
    assert!(server.0.wait().unwrap().success());
    report
}
