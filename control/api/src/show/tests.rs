//! Tests of the terminal output of each `heddle show` topic.

use serde_json::{Value, json};

use super::Topic;
use super::workers::ratio;

/// Builds one JSON row per element of `changes`: a copy of `base` in which that element's keys are
/// overridden.
fn rows<const N: usize>(base: Value, changes: [Value; N]) -> Value {
    let make_row = |change: Value| {
        let mut row = base.as_object().unwrap().clone();
        row.extend(change.as_object().unwrap().clone());
        Value::from(row)
    };
    changes.map(make_row).into_iter().collect()
}

/// The output with `--all`.
#[track_caller]
fn render(topic: Topic, body: Value) -> String {
    format!("{:#}", topic.shown(body).unwrap())
}

#[test]
fn ports_are_sorted_and_shown_with_their_state() {
    let port = json!({
        "name": "a", "network": "web", "origin": "file", "kind": "tap", "device": "eth0",
        "netns": "box", "mac": "02:42:0a:00:09:41", "addresses": ["10.0.9.65/24", "fd00:9::65/64"],
        "state": "serving", "rx_packets": 1, "rx_bytes": 98, "tx_packets": 12, "tx_bytes": 3456,
        "drops": 0,
    });
    let waiting_port = json!({
        "name": "b", "state": "waiting", "reason": "no namespace", "addresses": [],
        "kind": "memory", "device": null, "netns": null,
    });
    let low_mtu_port = json!({ "name": "d", "io": "af_packet", "reason": "its MTU is 67" });
    let changes =
        [waiting_port, json!({}), json!({ "name": "c", "io": "af_packet" }), low_mtu_port];
    let expected = "\
PORT  NETWORK  ORIGIN  DEVICE       MAC                ADDRESSES                   RX PACKETS  RX BYTES  TX PACKETS  TX BYTES  DROPS  STATE                  I/O
a     web      file    eth0 in box  02:42:0a:00:09:41  10.0.9.65/24 fd00:9::65/64           1        98          12      3456      0  up                     -
b     web      file    memory       02:42:0a:00:09:41  -                                    1        98          12      3456      0  waiting: no namespace  -
c     web      file    eth0 in box  02:42:0a:00:09:41  10.0.9.65/24 fd00:9::65/64           1        98          12      3456      0  up                     af_packet
d     web      file    eth0 in box  02:42:0a:00:09:41  10.0.9.65/24 fd00:9::65/64           1        98          12      3456      0  up, but its MTU is 67  af_packet
";
    let body = json!({ "ports": rows(port, changes) });
    assert_eq!(render(Topic::Ports, body.clone()), expected);
    let short = "\
PORT  NETWORK  ADDRESSES                   RX PACKETS  TX PACKETS  DROPS  STATE
a     web      10.0.9.65/24 fd00:9::65/64           1          12      0  up
b     web      -                                    1          12      0  waiting: no namespace
c     web      10.0.9.65/24 fd00:9::65/64           1          12      0  up
d     web      10.0.9.65/24 fd00:9::65/64           1          12      0  up, but its MTU is 67
";
    assert_eq!(Topic::Ports.shown(body).unwrap().to_string(), short);
}

#[test]
fn networks_are_shown_with_their_vlans_and_flags() {
    let subnet =
        |net, gateway: Option<_>| json!({ "prefix": net, "gateway": gateway, "range": net });
    let vlan = |id: u16, tagged: bool| json!({ "id": id, "tagged": tagged });
    let network = json!({
        "origin": "file", "driver": "bridge", "vlans": [], "subnets": [], "gateway_mac": "",
        "mtu": 1500, "internal": false, "isolated": false, "anti_spoof": true, "endpoints": 257,
    });
    let plain_network = json!({
        "name": "plain", "origin": "api", "mtu": 9000, "internal": true, "isolated": true,
        "anti_spoof": false, "endpoints": 0,
    });
    let subnets =
        [subnet("10.0.9.0/24", Some("10.0.9.1")), subnet("fd00:9::/64", Some("fd00:9::1"))];
    let vlan_network = json!({
        "name": "lan10", "driver": "vlan", "parent": "eth1", "vlans": [vlan(10, false)],
        "subnets": [subnet("10.0.8.0/24", None)],
    });
    let trunk_network = json!({
        "name": "all", "driver": "vlan", "parent": "eth1", "anti_spoof": false,
        "vlans": [vlan(10, true), vlan(20, true), vlan(1, false)],
    });
    let networks = rows(
        network,
        [plain_network, json!({ "name": "web", "subnets": subnets }), vlan_network, trunk_network],
    );
    let expected = "\
NETWORK  ORIGIN  DRIVER  PARENT                     SUBNETS                  GATEWAYS             MTU  PORTS  FLAGS                           HOST ROUTES
plain    api     bridge  -                          -                        -                   9000      0  internal, isolated, any source  -
web      file    bridge  -                          10.0.9.0/24 fd00:9::/64  10.0.9.1 fd00:9::1  1500    257  -                               -
lan10    file    vlan    eth1 vlan 10               10.0.8.0/24              -                   1500    257  -                               -
all      file    vlan    eth1 vlans 10 20 native 1  -                        -                   1500    257  any source                      -
";
    assert_eq!(render(Topic::Networks, json!({ "networks": networks })), expected);
}

#[test]
fn fdb_table_shows_the_age_of_learned_mac_addresses() {
    let static_entry = json!({ "mac": "02:42:0a:00:09:41", "kind": "configured" });
    let learned_entry = json!({ "mac": "02:42:0a:00:09:42", "kind": "learned", "age": 257 });
    let fdb = rows(json!({ "network": "web", "port": "web-1" }), [static_entry, learned_entry]);
    let expected = "\
NETWORK  MAC                PORT   KIND         AGE
web      02:42:0a:00:09:41  web-1  configured     -
web      02:42:0a:00:09:42  web-1  learned     257s
and 3 more; raise --limit to show them
";
    assert_eq!(render(Topic::Fdb, json!({ "fdb": fdb, "omitted": 3 })), expected);
}

#[test]
fn wildcard_multicast_group_is_shown_as_all() {
    let member = json!({ "group": "239.1.2.3", "expires": 257, "why": "member" });
    let listener = json!({ "network": "web", "port": "web-1" });
    let groups = rows(listener, [json!({ "why": "not_yet_known" }), member]);
    let expected = "\
NETWORK  GROUP      PORT   EXPIRES  REASON
web      all        web-1        -  not yet known
web      239.1.2.3  web-1     257s  member
";
    assert_eq!(render(Topic::Groups, json!({ "groups": groups, "omitted": 0 })), expected);
}

#[test]
fn peer_and_sa_tables_show_traffic_counters() {
    let peer = json!({
        "name": "host-b", "address": "192.0.2.12", "networks": ["db", "web"], "endpoints": 67,
        "mtu": 1450, "rx_packets": 1, "rx_bytes": 98, "tx_packets": 12, "tx_bytes": 3456, "drops": 0,
    });
    let expected = "\
PEER    ADDRESS     NETWORKS  REMOTES   MTU  PATH MTU  PATH  RX PACKETS  RX BYTES  TX PACKETS  TX BYTES  DROPS
host-b  192.0.2.12  db web         67  1450         -  -              1        98          12      3456      0
";
    assert_eq!(render(Topic::Peers, json!({ "peers": [peer] })), expected);
    assert_eq!(render(Topic::Peers, json!({ "peers": [] })), "no peers\n");
    let sa = json!({
        "peer": "host-b", "direction": "out", "spi": "0x00001001", "cipher": "aes-128-gcm",
        "udp_encap": true, "packets": 67, "bytes": 89012, "sequence_number": 67,
    });
    let expected = "\
PEER    DIRECTION  SPI         CIPHER       UDP ENCAP  PACKETS  BYTES  SEQUENCE NUMBER
host-b  out        0x00001001  aes-128-gcm  yes             67  89012               67
";
    assert_eq!(render(Topic::Sas, json!({ "sas": [sa] })), expected);
    assert_eq!(render(Topic::Sas, json!({ "sas": [] })), "no security associations\n");
}

#[test]
fn key_table_shows_each_peers_key_age_or_negotiation_error() {
    let keys = |peers| render(Topic::Keys, json!({ "fingerprint": "sha256:0f", "peers": peers }));
    let peers = json!([
        { "name": "host-b", "cipher": "aes-128-gcm", "age": 67, "renewal": 41_000, "left": 86_333 },
        { "name": "host-c", "renewal": 30, "failure": "no answer" },
    ]);
    let expected = "\
this host is sha256:0f
PEER    CIPHER       AGE  REKEY IN  EXPIRES IN  PROBLEM
host-b  aes-128-gcm  67s    41000s      86333s  -
host-c  -              -       30s           -  no answer
";
    assert_eq!(keys(peers), expected);
    assert_eq!(keys(json!([])), "this host is sha256:0f\nno keys negotiated with any peer\n");
}

#[test]
fn cluster_members_are_shown_with_their_roles() {
    let member = |number: u8, role: &str, state: &str| {
        json!({
            "host": number, "name": format!("host-{number}"), "role": role, "state": state,
            "decides": number == 1, "leads": number == 1, "state_for": (number != 2).then_some(67),
            "address": format!("192.0.2.{number}:7946"), "underlay": [], "version": 1,
            "fingerprint": format!("sha256:{}", "0f".repeat(32)),
        })
    };
    let render_cluster = |members: &[Value]| {
        render(Topic::Cluster, json!({ "host": 2, "members": members, "refused": 0 }))
    };
    let mut members =
        [member(1, "manager", "alive"), member(2, "manager", "alive"), member(3, "worker", "dead")];
    let text = render_cluster(&members);
    let expected = [
        "ID  HOST                ROLE                 STATE      ADDRESS         FINGERPRINT",
        "1   host-1              manager, leader      alive 67s  192.0.2.1:7946",
        "2   host-2 (this host)  manager (promoting)  alive      192.0.2.2:7946",
        "3   host-3              worker               dead 67s   192.0.2.3:7946",
    ];
    assert_eq!(Vec::from_iter(text.lines().flat_map(|line| line.split("  sha").next())), expected);
    (members[1]["decides"], members[1]["state"]) = (true.into(), "dead".into());
    let text = render_cluster(&members);
    assert!(text.contains("manager, no quorum  alive") && !text.contains("leader"), "{text}");
    assert_eq!(render_cluster(&[]), "this host is not in a cluster\n");
}

#[test]
fn services_are_shown_with_their_backends() {
    let active_backend = json!({
        "backend": "10.0.9.65:8080", "address": "10.0.9.65:8080", "weight": 2, "state": "active",
        "health": switch::Health { is_up: true, last: "refused".to_owned() }, "connections": 2,
    });
    let draining_backend = json!({
        "backend": "web-2", "weight": 0, "state": "draining", "draining_for": 12, "connections": 0,
    });
    let listener = json!({ "network": "web", "origin": "file", "protocol": "tcp", "backends": [] });
    let frontend = json!({ "service": "frontend", "address": "10.0.9.2:80", "backends": [active_backend, draining_backend] });
    let services = rows(listener, [frontend, json!({ "service": "names" })]);
    let expected = "\
NETWORK  SERVICE   ORIGIN  ADDRESS      PROTOCOL  BACKEND         TARGET          WEIGHT  STATE         HEALTH        CONNECTIONS
web      frontend  file    10.0.9.2:80  tcp       10.0.9.65:8080  10.0.9.65:8080       2  active        up (refused)            2
web      frontend  file    10.0.9.2:80  tcp       web-2           -                    0  draining 12s  -                       0
web      names     file    -            tcp       none            -                    -  -             -                       -
";
    assert_eq!(render(Topic::Services, json!({ "services": services })), expected);
}

#[test]
fn connection_table_is_followed_by_the_clients_with_most_connections() {
    let connection = json!({
        "network": "web", "protocol": "tcp", "client": "10.0.9.65:40000", "service": "10.0.9.2:80",
        "backend": "10.0.9.66:8080", "state": "open",
    });
    let client = |ip, count| json!({ "network": "web", "address": ip, "connections": count });
    let clients = [client("10.0.9.65", 3), client("10.0.9.67", 1)];
    let body =
        json!({ "connections": [connection], "omitted": 3, "capacity": 67, "clients": clients });
    let expected = "\
NETWORK  PROTOCOL  CLIENT           SERVICE      BACKEND         STATE
web      tcp       10.0.9.65:40000  10.0.9.2:80  10.0.9.66:8080  open
and 3 more
top clients:
  3  10.0.9.65 in web
  1  10.0.9.67 in web
";
    assert_eq!(render(Topic::Connections, body), expected);
}

#[test]
fn duplicate_macs_show_the_owning_port_and_the_conflicting_port() {
    let duplicate = json!({ "network": "web", "seen_at": "host-c", "count": 67, "age": 5 });
    let damped_row =
        json!({ "mac": "02:42:0a:00:09:41", "state": "damped", "belongs": "web-1", "held": 25 });
    let rows =
        rows(duplicate, [damped_row, json!({ "mac": "02:42:0a:00:09:42", "state": "misplaced" })]);
    let expected = "\
NETWORK  MAC                HOME PORT  SEEN ON  STATE      COUNT  AGE  HOLD-DOWN
web      02:42:0a:00:09:41  web-1      host-c   damped        67   5s        25s
web      02:42:0a:00:09:42  -          host-c   misplaced     67   5s          -
and 3 events not recorded (too many at once)
";
    assert_eq!(render(Topic::Duplicates, json!({ "duplicates": rows, "missed": 3 })), expected);
}

#[test]
fn dns_names_are_listed_above_the_query_counters() {
    let body = json!({
        "names": [
            { "network": "web", "name": "db", "addresses": ["10.0.9.2", "fd00:9::2"] },
            { "network": "web", "name": "idle", "addresses": [] },
        ],
        "questions": super::dns::Questions { received: 67, own: 60, forwarded: 7, ..Default::default() },
        "more": true, "cached": 5, "under_way": 1, "containers": 2,
    });
    let expected = "\
NETWORK  NAME  ADDRESSES
web      db    10.0.9.2 fd00:9::2
web      idle
and more; raise --limit to show them

67 queries: 60 answered by heddle, 0 from the cache, 7 forwarded
0 failed, 0 refused, 0 over the limit, 0 responses lost, 0 mismatched responses
5 responses cached, 1 queries in flight, 127.0.0.11 in 2 containers
";
    assert_eq!(render(Topic::Dns, body), expected);
}

#[test]
fn drop_reasons_with_a_zero_count_are_omitted() {
    let drop_row = |reason: &str, count: u64| {
        let ports = json!([{ "port": "web-1", "count": count }]);
        json!({ "reason": reason, "count": count, "ports": ports, "sentence": "It was." })
    };
    let render_drops = |drops: &[Value]| render(Topic::Drops, json!({ "drops": drops }));
    let expected = "\
REASON       COUNT  PORTS       DESCRIPTION
spoofed_mac     67  web-1 (67)  It was.
";
    assert_eq!(render_drops(&[drop_row("spoofed_mac", 67), drop_row("runt", 0)]), expected);
    assert_eq!(render_drops(&[drop_row("runt", 0)]), "nothing was dropped\n");
}

#[test]
fn worker_table_shows_core_batch_size_and_sleep_share() {
    let idle_worker = json!({
        "worker": 1, "batches": 67, "packets": 257, "packets_per_batch": ratio(0, 0), "sleeps": 9,
        "asleep_share": ratio(999, 1000), "tracing": false, "capturing": false,
    });
    let pinned_worker =
        json!({ "worker": 0, "core": 3, "packets_per_batch": ratio(257, 67), "capturing": true });
    let expected = "\
WORKER  CORE  BATCHES  PACKETS  PER BATCH  SLEEPS  ASLEEP  WATCHED BY
     0     3       67      257        3.8       9   99.9%  capture
     1   any       67      257        0.0       9   99.9%  -
";
    let workers = rows(idle_worker, [pinned_worker, json!({})]);
    assert_eq!(render(Topic::Workers, json!({ "workers": workers })), expected);
}
