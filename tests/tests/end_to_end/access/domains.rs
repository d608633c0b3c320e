//! Domain rules, with real programs, and with a name server whose answers change every second.

use tests::prelude::*;

use super::internet::{Internet, LARGE_SITE, ROTATING_SITE};
use super::log::parse_entries;
use super::service_flows::{start_service_flows, wait_for_service_flow};
use crate::cluster::{start_cluster, without_objects};
use crate::dns::resolve_udp;

/// Creates a mirror with one Debian package, and a configuration of apt that uses only that.
const MIRROR_SCRIPT: &str = r#"
    set -e
    mkdir -p /tmp/mirror /tmp/apt/{lists/partial,cache,none} && cd /tmp/mirror
    head -c 300000 /dev/urandom > tool.deb
    printf 'Package: tool\nVersion: 1\nArchitecture: all\nFilename: tool.deb\nSize: 300000\nSHA256: %s\n' \
        "$(sha256sum < tool.deb | cut -c -64)" > Packages
    echo 'deb [trusted=yes] http://mirror.example.org ./' > /tmp/apt/sources.list
    echo 'Dir::Etc "/tmp/apt"; Dir::Etc::Parts "none"; Dir::State "/tmp/apt"; Dir::Cache "/tmp/apt/cache";
        Dir::State::status "/dev/null"; APT::Sandbox::User root; Acquire::Retries 0;' > /tmp/apt/settings
"#;
const APT_SCRIPT: &str = "export APT_CONFIG=/tmp/apt/settings; cd /tmp/apt; rm -f tool_*; \
    apt-get update --error-on any && apt-get download tool && cmp tool_* /tmp/mirror/tool.deb";

#[test]
fn programs_follow_rotating_addresses_and_keep_them_across_a_restart() {
    let testbed = Testbed::<Lan<1>>::lan();
    let internet = Internet::start(&testbed.router, ip("192.0.2.1"));
    let [host] = &testbed.hosts;
    host.run(MIRROR_SCRIPT);
    let mut httpd = Command::new("busybox");
    httpd.args(["httpd", "-f", "-h"]).arg(host.path_via_proc("/tmp/mirror"));
    let _mirror = KillOnDrop(testbed.router.spawn(&mut httpd));
    serve(&testbed.router, ECHO_PORT, 0);
    host.run("echo nameserver 192.0.2.1 > /etc/resolv.conf && heddle setup");
    host.start_heddle();
    host.run("heddle network create net --driver bridge --subnet 10.63.0.0/24");
    for name in ["app", "other"] {
        host.run(&format!(
            "ip netns add {name} && mkdir -p /etc/netns/{name} && echo nameserver 10.63.0.1 > /etc/netns/{name}/resolv.conf && \
             heddle endpoint create {name} --network net --kind veth --netns {name} --acl 'allow tcp to domain:*.example.org'"
        ));
    }
    let [app, other] = ["app", "other"]
        .map(|name| Netns::open(host.path_via_proc(&format!("/run/netns/{name}"))).unwrap());
    let in_app = |script: &str| host.run(&format!("ip netns exec app bash -c '{script}'"));
    let fetch = |site: &str| {
        ip(&in_app(&format!("curl -sSf -o /dev/null -w %{{remote_ip}} {site}/tool.deb")))
    };
    host.retry("curl -sf 192.0.2.1/Packages");

    let first_address = fetch(ROTATING_SITE);
    let mut old_connection = open(&app, (first_address, ECHO_PORT));
    let mut addresses = BTreeSet::new();
    while addresses.len() < short_or_full(5, 50) {
        addresses.insert(fetch(ROTATING_SITE));
        fetch(LARGE_SITE);
        in_app(APT_SCRIPT);
        round_trip(&mut old_connection);
        thread::sleep(Duration::from_millis(400));
    }
    // A program would hide a denied address by trying the next one, and a late permission by
    // repeating its SYN.
    assert_eq!(host.run("heddle observe --recent --denied --json"), "");

    host.kill_and_wait("heddle", "KILL");
    host.start_heddle();
    round_trip(&mut old_connection);
    for address in addresses {
        open(&app, (address, ECHO_PORT));
    }
    assert!(!other.can_connect((first_address, ECHO_PORT), Duration::from_millis(300)));
    assert_eq!(in_app("curl -s secret.example.net; echo $?"), "6");
    assert_eq!(internet.queries_with("secret"), [""; 0]);
}

#[test]
fn the_kernel_opens_connections_to_an_address_until_its_name_is_denied() {
    const DOMAIN_RULE: &str = "allow tcp to domain:*";
    let plan = overlay_hosts(&[0]).with_kernel_host(0).with_host("offload = \"auto\"\n");
    let testbed = start_cluster(plan, without_objects);
    let client = testbed.on(0);
    let router = testbed.host_address(1);
    Internet::start(testbed.host(1), router);
    serve(testbed.host(1), ECHO_PORT, 0);
    testbed.host(0).sh(&format!("ip route replace default via {router}"));
    let network = json!({
        "name": "net",
        "driver": "bridge",
        "subnets": ["10.63.0.0/24"],
        "dns": { "upstreams": [router] },
    });
    client.create("networks", &network).unwrap();
    let app = testbed.add_namespace("app");
    let deny_rule = format!("deny tcp to domain:example.net port {ECHO_PORT}");
    let endpoint = json!({
        "name": "app",
        "network": "net",
        "kind": "veth",
        "netns": app.netns_name(),
        "acl": [deny_rule, DOMAIN_RULE, "allow tcp to 203.0.113.5"],
    });
    client.create("endpoints", &endpoint).unwrap();
    let resolve = |name| {
        let server = SocketAddr::new(ip("10.63.0.1"), 53);
        ip(&resolve_udp(app.netns(), server, name).unwrap().unwrap())
    };

    let site = (resolve("example.org"), ECHO_PORT);
    start_service_flows(&client, || drop(open(&app, site)));
    let source = open(&app, site).local_addr().ok();
    let entry = eventually("the last connection is logged", || {
        let entries = parse_entries(&client.run("observe --recent --json"));
        entries.into_iter().rfind(|entry| entry.source == source)
    });
    assert_eq!(entry.relation.to.name, "example.org");
    assert_eq!(entry.relation.rule.as_deref(), Some(DOMAIN_RULE));

    let site = (ip("203.0.113.5"), ECHO_PORT);
    wait_for_service_flow(&client, || drop(open(&app, site)));
    let mut old_connection = open(&app, site);
    assert_eq!(resolve("example.net"), site.0);
    assert!(!app.can_connect(site, Duration::from_millis(300)));
    round_trip(&mut old_connection);
}
