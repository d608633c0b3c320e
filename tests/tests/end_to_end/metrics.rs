//! Metrics, as Prometheus gets them from a running heddle.

use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

use dataplane::device::netns::Netns;
use perf::lab::Cancel;
use perf::lab::host::Lab;
use perf::lab::switch::Switch;
use serde_json::Value;
use tests::{End, Family, PATIENCE, Plan, Turn, World, eventually, heddle};

const ADDRESS: &str = "127.0.0.1:9477";
/// Ports of a host that has many.
const PORTS: usize = 1003;

/// What a scraper makes of the text: each family with its type and samples.
const PARSER: &str = "
import json, sys
from prometheus_client.parser import text_string_to_metric_families
families = text_string_to_metric_families(sys.stdin.read())
print(json.dumps([[f.name, f.type, f.documentation, [[s.name, s.labels, s.value] for s in f.samples]] for f in families]))
";

#[test]
fn a_scraper_reads_what_show_says() {
    let world = World::start(Plan::pair(""));
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
    let families = parse(&scrape(world.host().netns()).expect("metrics"));
    for family in families.as_array().unwrap() {
        assert!(["counter", "gauge"].contains(&family[1].as_str().unwrap()), "{family}");
        assert!(!family[2].as_str().unwrap().is_empty() && family[3][0].is_array(), "{family}");
    }
    let ports = world.show("ports");
    let is_of_container = |port: &&Value| !port["name"].as_str().unwrap().starts_with('_');
    for port in ports["ports"].as_array().unwrap().iter().filter(is_of_container) {
        let name = port["name"].as_str().unwrap();
        let of = |family: &str| value(&families, family, &[("port", name), ("network", "web")]);
        let received = of("heddle_port_received_packets_total");
        // Their kernels may have said something since.
        assert!(received >= 3.0 && received <= port["rx_packets"].as_f64().unwrap(), "{port}");
        assert_eq!(of("heddle_port_served"), 1.0);
    }
    assert!(value(&families, "heddle_worker_packets_total", &[("worker", "0")]) >= 6.0);
}

#[test]
fn an_address_that_somebody_has_is_waited_for() {
    let mut world = World::prepare(Plan::pair(""));
    let other = world.host().netns().run(|| TcpListener::bind(ADDRESS).unwrap()).unwrap();
    world.launch();
    world.wait_until_running();
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
    let said = "set `metrics` in [host] to another address";
    eventually("a warning", PATIENCE, || world.switch().log_tail().contains(said).then_some(()));
    drop(other);
    eventually("metrics", PATIENCE, || scrape(world.host().netns()));
    world.end(End::Stopped);
}

#[test]
fn a_thousand_ports_are_scraped() {
    let _turn = Turn::take();
    let lab = Lab::new(Cancel::new()).unwrap();
    let host = lab.container("host").unwrap();
    let (directory, own) = (lab.directory().display(), host.own_netns());
    let mut text = format!(
        "[host]\nname = \"host\"\nmemory = \"128MiB\"\nstate = \"{directory}/state\"\n\
         api = \"{directory}/api.sock\"\nnetns = \"{own}\"\n[outside]\nmasquerade = false\n\
         [[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.200.0.0/16\"]\n"
    );
    for port in 0..PORTS {
        let _ =
            write!(text, "[[port]]\nnetwork = \"web\"\nname = \"p{port}\"\nkind = \"memory\"\n");
    }
    let switch = Switch::start(&lab, &host, &heddle(), &text).unwrap();
    let families = parse(&eventually("metrics", PATIENCE, || scrape(host.netns())));
    assert!(value(&families, "heddle_metrics_reading_seconds", &[]) > 0.0);
    assert_eq!(
        value(&families, "heddle_port_served", &[("port", "p1002"), ("network", "web")]),
        1.0
    );
    switch.stop().unwrap();
}

/// The page, if there is one.
fn scrape(host: &Netns) -> Option<String> {
    let mut stream = host.run(|| TcpStream::connect(ADDRESS)).unwrap().ok()?;
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: heddle\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, page) = answer.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert!(head.contains("text/plain; version=0.0.4"), "{head}");
    Some(page.to_owned())
}

/// What Prometheus' own client library for Python makes of a page.
fn parse(page: &str) -> Value {
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-c", PARSER]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut parser = command.spawn().expect("python3");
    parser.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
    let output = parser.wait_with_output().unwrap();
    assert!(output.status.success(), "python3-prometheus-client does not read\n{page}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The sample of a family with exactly these labels.
fn value(families: &Value, name: &str, labels: &[(&str, &str)]) -> f64 {
    let samples = families.as_array().unwrap().iter().flat_map(|f| f[3].as_array().unwrap());
    let has = |sample: &&Value| {
        let own = sample[1].as_object().unwrap();
        sample[0] == name
            && own.len() == labels.len()
            && labels.iter().all(|(key, value)| own.get(*key).is_some_and(|own| own == value))
    };
    let found = samples.clone().find(has).unwrap_or_else(|| panic!("no {name} {labels:?}"));
    found[2].as_f64().unwrap()
}
