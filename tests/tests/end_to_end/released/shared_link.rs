//! `heddle upgrade` from a release whose networks all use `heddle-out`.

use perf::lab::overlay::Kind;
use tests::prelude::*;

use super::release::Release;

const PORT: u16 = 6767;
const BLOCKED_PORT: u16 = 6768;
const GATEWAY: &str = "10.200.1.1";

test_each_release! {
    before_0_3:
    #[ignore = "it needs the released binary: tests/run released"]
    networks_get_their_devices_and_keep_their_connections,
    #[ignore = "it needs the released binary: tests/run released"]
    a_firewall_rule_for_the_egress_device_still_applies_after_an_upgrade,
    #[ignore = "it needs the released binary: tests/run released"]
    rules_that_heddle_does_not_recognise_still_apply_after_an_upgrade,
}

fn networks_get_their_devices_and_keep_their_connections(release: &Release) {
    for kind in [Kind::Tap, Kind::VethByPacketSockets] {
        let mut testbed = start(&release.binary(), kind);
        let mut streams = open_streams(&testbed);
        testbed.upgrade_from(0, &release.binary());
        streams.extend(open_streams(&testbed));
        assert!(!has_gateway_device(&testbed));
        assert_contains(&testbed.on(0).run("migrate-networks"), "web");
        wait_until("the network has its device", || has_gateway_device(&testbed));
        streams.extend(open_streams(&testbed));
        streams.iter_mut().for_each(round_trip);
    }
}

fn a_firewall_rule_for_the_egress_device_still_applies_after_an_upgrade(release: &Release) {
    let mut testbed = start(&release.binary(), Kind::Tap);
    let drop_rule_for = |device| {
        format!("iptables -w -A FORWARD -i {device} -p tcp --dport {BLOCKED_PORT} -j DROP")
    };
    testbed.host(0).sh(&drop_rule_for("heddle-out"));
    let mut streams = open_streams(&testbed);
    assert!(is_blocked(&testbed));
    testbed.upgrade_from(0, &release.binary());
    let warning =
        "rule 1 of chain FORWARD in iptables-nft table filter matches the device heddle-out";
    wait_until("the log names the rule", || testbed.log_of(testbed.host(0)).contains(warning));
    let report = testbed.host(0).output(&mut testbed.on(0).command("doctor")).stdout;
    assert_contains(&String::from_utf8_lossy(&report), warning);
    assert_contains(&String::from_utf8_lossy(&report), "heddle migrate-networks");
    testbed.on(0).run("reload");
    assert!(is_blocked(&testbed) && !has_gateway_device(&testbed));
    streams.extend(open_streams(&testbed));

    testbed.host(0).sh(&drop_rule_for("br-hd-+"));
    testbed.on(0).run("migrate-networks");
    wait_until("the network has its device", || has_gateway_device(&testbed));
    assert!(is_blocked(&testbed));
    streams.extend(open_streams(&testbed));
    streams.iter_mut().for_each(round_trip);
}

fn rules_that_heddle_does_not_recognise_still_apply_after_an_upgrade(release: &Release) {
    let nft_rule = |family: &str, hook: &str, rule: &str| {
        format!(
            "nft 'table {family} own {{ chain c {{ type filter hook {hook} priority 0; {rule} drop; }}; }}'"
        )
    };
    let rules = [
        format!("ip rule add iif heddle-out ipproto tcp dport {BLOCKED_PORT} prohibit"),
        nft_rule("netdev", "ingress device heddle-out", &format!("tcp dport {BLOCKED_PORT}")),
        nft_rule(
            "inet",
            "forward",
            &format!("iifname . tcp dport {{ heddle-out . {BLOCKED_PORT} }}"),
        ),
    ];
    for rule in rules {
        let mut testbed = start(&release.binary(), Kind::VethByPacketSockets);
        testbed.host(0).sh(&rule);
        let mut streams = open_streams(&testbed);
        assert!(is_blocked(&testbed), "{rule}");
        testbed.upgrade_from(0, &release.binary());
        testbed.on(0).run("reload");
        assert!(is_blocked(&testbed) && !has_gateway_device(&testbed), "{rule}");
        streams.iter_mut().for_each(round_trip);
    }
}

/// A host with one endpoint, which has a published port, and a host outside.
fn start(released: &Path, kind: Kind) -> Testbed<Overlay> {
    let plan = overlay_hosts(&[1]).with_kernel_host(0).with(|plan| plan.kind = kind);
    let service = published_service(plan.addresses(0)[0], PORT, PUBLISHED_PORT);
    let testbed = Testbed::start_binary(released, plan.with_toml(&service));
    for netns in [testbed.container(0).netns(), testbed.host(0).netns(), testbed.host(1).netns()] {
        serve(netns, PORT, 0);
        serve(netns, BLOCKED_PORT, 0);
    }
    testbed
}

/// Opens a connection on each path through the host. Paths between host and container are skipped
/// if the release lacks a host route.
fn open_streams(testbed: &Testbed<Overlay>) -> Vec<TcpStream> {
    let (plan, inside) = (testbed.plan(), testbed.container(0).netns());
    let [host, outside] = [0, 1].map(|host| plan.host_address(host).to_string());
    let container_ip = plan.addresses(0)[0].to_string();
    let mut paths =
        vec![(inside, &*outside, PORT), (testbed.host(1).netns(), &host, PUBLISHED_PORT)];
    if !testbed.host(0).sh(&format!("ip address show to {GATEWAY}")).is_empty() {
        paths.extend([(inside, GATEWAY, PORT), (testbed.host(0).netns(), &container_ip, PORT)]);
        paths.push((testbed.host(0).netns(), "127.0.0.1", PUBLISHED_PORT));
    }
    let open = |(client, server, port)| {
        let mut stream = wait_for_server(client, (server, port));
        read_banner(&mut stream);
        stream
    };
    paths.into_iter().map(open).collect()
}

fn is_blocked(testbed: &Testbed<Overlay>) -> bool {
    !testbed
        .container(0)
        .can_connect((testbed.host_address(1), BLOCKED_PORT), Duration::from_millis(400))
}

fn has_gateway_device(testbed: &Testbed<Overlay>) -> bool {
    testbed.host(0).sh(&format!("ip -brief address show to {GATEWAY}")).starts_with("br-hd-web")
}
