//! `heddle trace` of a running heddle.

use tests::prelude::*;

#[test]
fn trace_lists_the_pipeline_steps_of_a_frame() {
    let testbed = Testbed::start(Plan::pair(""));
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let trace =
        |arguments| String::from_utf8(output_during_ping(&testbed, arguments, "tracing")).unwrap();
    let text = trace("trace icmp --json --count 2");
    let packets: Vec<Value> = text.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(packets.len(), 2, "{packets:#?}");
    for (packet, from, to) in [(&packets[0], "a", "b"), (&packets[1], "b", "a")] {
        let steps = packet["steps"].as_array().unwrap();
        assert_eq!(steps[0]["step"], "entered");
        assert_eq!((&steps[0]["port"], &steps[0]["length"]), (&json!(from), &json!(98)));
        let later_steps = [
            json!({ "step": "admitted" }),
            json!({ "step": "station", "port": to }),
            json!({ "step": "decided", "verdict": "forward", "port": to }),
            json!({ "step": "emitted", "port": to }),
        ];
        assert_eq!(steps[1..], later_steps);
    }
    let text = trace("trace icmp port b --count 1");
    assert_eq!(text.lines().last().unwrap(), "  emit     on a", "{text}");
}

#[test]
fn a_trace_stops_when_its_client_is_killed() {
    let testbed = Testbed::start(Plan::pair(""));
    let child = KillOnDrop(testbed.command("trace").stdout(Stdio::null()).spawn().unwrap());
    testbed.wait_for_workers("tracing", true);
    drop(child);
    // Keeps sending traffic, because a worker stops tracing only when it processes its next batch.
    wait_until("the trace stops", || {
        assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
        testbed.rows("workers")[0]["tracing"] == false
    });
}

/// Runs a command, lets `a` ping `b` as soon as the workers have set `flag`, and returns the
/// command's output.
pub(super) fn output_during_ping(testbed: &Testbed, arguments: &str, flag: &str) -> Vec<u8> {
    let child = testbed.command(arguments).stdout(Stdio::piped()).spawn().unwrap();
    testbed.wait_for_workers(flag, true);
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success());
    output.stdout
}
