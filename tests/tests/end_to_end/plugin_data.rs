//! Tests of the key-value records that API clients replicate between the hosts of a cluster
//! network.

use tests::prelude::*;

const CURL: &str = "curl --silent --fail-with-body --unix-socket /run/heddle/heddle.sock";
const TABLE_URL: &str = "http://heddle/v1/networks/web/records/routes";

fn http_put(host: &Machine, url: &str, value: &str) -> Output {
    host.try_run(&format!("{CURL} -X PUT --data '{{\"value\": \"{value}\"}}' {url}"))
}

/// Waits until a host lists exactly these keys, hosts and values.
fn wait_for_records(host: &Machine, records: &[[&str; 3]]) {
    let record =
        |[key, host, value]: &[&str; 3]| json!({ "key": key, "host": host, "value": value });
    let expected = json!({ "records": records.iter().map(record).collect::<Vec<_>>() });
    host.retry(&format!("{CURL} {TABLE_URL} | grep -xF '{expected}'"));
}

#[test]
fn plugin_records_are_replicated_and_withdrawn_when_their_host_fails() {
    let testbed = Testbed::<Lan<2>>::lan();
    let [a, b] = &testbed.hosts;
    testbed.hosts.iter().for_each(Machine::start_heddle);
    let token = a.run("heddle cluster init && heddle cluster token");
    b.run(&format!("heddle cluster join {token} 192.0.2.11"));
    a.run("for name in web db; do heddle network create $name --driver overlay || exit; done");
    b.retry("heddle network inspect web && heddle network inspect db");

    assert!(http_put(a, &format!("{TABLE_URL}/k"), "from a").status.success());
    a.spawn("watch", &format!("{CURL} --no-buffer {TABLE_URL}?watch=true"));
    a.retry("grep synced /var/log/watch");
    for (url, value) in [
        (format!("{TABLE_URL}/k"), "from b"),
        (format!("{TABLE_URL}2/k"), "another table"),
        (format!("{}/k", TABLE_URL.replace("web", "db")), "another network"),
    ] {
        assert!(http_put(b, &url, value).status.success());
    }
    let (record_a, record_b) = (["k", "host-a", "from a"], ["k", "host-b", "from b"]);
    testbed.hosts.iter().for_each(|host| wait_for_records(host, &[record_a, record_b]));
    let wait_for_events =
        |count: usize| a.retry(&format!("wc -l < /var/log/watch | grep -x {count}"));
    wait_for_events(3);

    // A host's records are withdrawn when it dies, and restored when it restarts.
    b.kill_and_wait("heddle", "KILL");
    wait_for_events(4);
    b.start_heddle();
    wait_for_events(5);
    a.run(&format!("{CURL} -X DELETE {TABLE_URL}/k && ! {CURL} -X DELETE {TABLE_URL}/k"));
    wait_for_records(b, &[record_b]);
    wait_for_events(6);
    b.run("heddle cluster leave");
    wait_for_events(7);
    let events = a.run("sed 's/.*\"event\":\"\\([a-z]*\\)\".*/\\1/' /var/log/watch | xargs");
    assert_eq!(events, "put synced put delete put delete delete");

    for (url, value, reason) in [
        (format!("{TABLE_URL}/k"), "v".repeat(1025), "at most 1024 bytes"),
        (format!("{TABLE_URL}/k%20"), String::new(), "letters"),
        (format!("{}/k", TABLE_URL.replace("web", "none")), String::new(), "not in a network"),
    ] {
        let output = http_put(a, &url, &value);
        assert!(String::from_utf8_lossy(&output.stdout).contains(reason), "{output:?}");
    }
    assert!(http_put(a, &format!("{TABLE_URL}/k"), "old").status.success());
    a.run("heddle network rm web && heddle network create web --driver overlay");
    assert!(http_put(a, &format!("{TABLE_URL}2/k"), "new").status.success());
    wait_for_records(a, &[]);
}
