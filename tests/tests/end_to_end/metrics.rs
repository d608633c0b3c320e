//! The Prometheus endpoint of a running heddle.

use tests::prelude::*;

const METRICS_ADDRESS: (&str, u16) = ("127.0.0.1", 9477);
const PORT_COUNT: usize = 1003;

/// A Python script that prints each metric family with its type, help text and samples.
const PARSER_SCRIPT: &str = "
import json, sys
from prometheus_client.parser import text_string_to_metric_families
families = text_string_to_metric_families(sys.stdin.read())
print(json.dumps([[f.name, f.type, f.documentation, [[s.name, s.labels, s.value] for s in f.samples]] for f in families]))
";

#[test]
fn scraped_metrics_agree_with_show_ports() {
    let testbed = Testbed::start(Plan::pair(""));
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let families = parse_metrics(&scrape(testbed.host().netns()).expect("metrics"));
    for family in families.as_array().unwrap() {
        assert!(["counter", "gauge"].contains(&family[1].as_str().unwrap()), "{family}");
        assert!(!family[2].as_str().unwrap().is_empty() && family[3][0].is_array(), "{family}");
    }
    for port in testbed.ports().iter().filter(|port| !port.name.starts_with('_')) {
        let name = &*port.name;
        let port_value =
            |family: &str| sample_value(&families, family, &[("port", name), ("network", "web")]);
        let received = port_value("heddle_port_received_packets_total");
        // The containers may have sent more packets since the scrape.
        assert!(received >= 3.0 && received <= port.rx_packets as f64, "{port:?}");
        assert_eq!(port_value("heddle_port_served"), 1.0);
    }
    assert!(sample_value(&families, "heddle_worker_packets_total", &[("worker", "0")]) >= 6.0);
}

#[test]
fn a_cleartext_peer_that_stops_answering_has_a_metric() {
    let testbed = Testbed::start(overlay_hosts(&[1, 1]));
    let pair = testbed.pair(0, 1, V4);
    let _flow = Paced::start(&pair, Duration::from_millis(50));
    let wait_for = |value: u8| {
        let sample = format!("heddle_peer_answers_probes{{peer=\"host-2\"}} {value}");
        wait_until(&sample, || {
            scrape(testbed.host(0).netns()).is_some_and(|it| it.contains(&sample))
        });
    };
    wait_for(1);
    testbed.host(1).drop_packets("input", "meta l4proto { icmp, udp }");
    wait_for(0);
    testbed.host(1).stop_dropping();
    wait_for(1);
}

#[test]
fn the_metrics_server_retries_while_its_address_is_in_use() {
    let mut testbed = Testbed::prepare(Plan::pair(""));
    let listener = testbed.host().listen(METRICS_ADDRESS);
    testbed.launch_and_wait();
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    testbed.wait_for_log("set `metrics` in [host] to another address");
    drop(listener);
    eventually("metrics", || scrape(testbed.host().netns()));
    testbed.stop(Exit::Stopped);
}

#[test]
fn a_thousand_ports_are_scraped() {
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    let mut text = "[outside]\nmasquerade = false\n".to_owned();
    text += "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.200.0.0/16\"]\n";
    for port in 0..PORT_COUNT {
        text += &format!("[[port]]\nnetwork = \"web\"\nname = \"p{port}\"\nkind = \"memory\"\n");
    }
    let switch = testbed.start_heddle(&host, "128MiB", &text);
    let families = parse_metrics(&eventually("metrics", || scrape(host.netns())));
    assert!(sample_value(&families, "heddle_metrics_reading_seconds", &[]) > 0.0);
    let labels = [("port", "p1002"), ("network", "web")];
    assert_eq!(sample_value(&families, "heddle_port_served", &labels), 1.0);
    switch.stop().unwrap();
}

pub(super) fn scrape(host: &Netns) -> Option<String> {
    let mut stream = connect(host, METRICS_ADDRESS).ok()?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: heddle\r\n\r\n").unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    let (head, page) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert_contains(head, "text/plain; version=0.0.4");
    Some(page.to_owned())
}

/// Parses a page with Prometheus' client library for Python.
fn parse_metrics(page: &str) -> Value {
    let mut command = Command::new("/usr/bin/python3");
    let output = output_with_input(command.args(["-c", PARSER_SCRIPT]), page.as_bytes());
    assert!(output.status.success(), "python3-prometheus-client does not read\n{page}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn sample_value(families: &Value, name: &str, labels: &[(&str, &str)]) -> f64 {
    let mut samples = families.as_array().unwrap().iter().flat_map(|f| f[3].as_array().unwrap());
    let labels = Value::from_iter(labels.iter().copied());
    let sample = samples.find(|sample| sample[0] == name && sample[1] == labels);
    sample.unwrap_or_else(|| panic!("no {name} {labels}"))[2].as_f64().unwrap()
}
