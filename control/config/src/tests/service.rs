//! Tests of `[[service]]` tables and their conflicts with a network.

use dataplane::wire::protocol;

use super::*;
use crate::service::{Backend, BackendTarget, Listener, Published, ServiceConfig, State};
use crate::units::Interval;

fn service(extra: &str) -> String {
    format!("{WEB_TOML}[[service]]\nname = \"a\"\nnetwork = \"web\"\n{extra}\n")
}

const PORT_80: &str = "ports = [{ target = 80 }]";

#[test]
fn parses_vip_ports_backends_and_drain() {
    let toml = service(
        "vip = \"10.0.9.2\"\nports = [{ target = 80 }, { target = 53, protocol = \"udp\" }]\n\
         backends = [{ endpoint = \"web-1\", weight = 2 }, { address = \"10.0.9.66:8000\" }, \
         { address = \"10.0.9.67\", weight = 0, state = \"draining\" }]\ndrain = \"1m\"",
    );
    let config = parse(&toml).unwrap();
    let [service] = &config.services[..] else { panic!("one service") };
    assert_eq!(service.vips, ["10.0.9.2".parse::<std::net::IpAddr>().unwrap()]);
    let listeners = [(80, protocol::TCP), (53, protocol::UDP)];
    let listener = |(port, protocol)| Listener { port, protocol, published: None, count: 1 };
    assert_eq!(service.ports, listeners.map(listener));
    let by_address = |address: &str, port| BackendTarget::Address(address.parse().unwrap(), port);
    let backends = [
        (BackendTarget::Endpoint("web-1".to_owned()), 2, State::Active),
        (by_address("10.0.9.66", Some(8000)), 1, State::Active),
        (by_address("10.0.9.67", None), 0, State::Draining),
    ];
    let backend = |(target, weight, state)| Backend { weight, state, ..Backend::new(target) };
    assert_eq!(service.backends, backends.map(backend));
    assert_eq!(service.drain.to_string(), "1m");
    // A port can't use the service's VIP.
    let port_on_vip = format!(
        "{toml}[[port]]\nnetwork = \"web\"\nname = \"b\"\nkind = \"memory\"\naddress = \"10.0.9.2\"\n"
    );
    let problem = assert_rejected(&port_on_vip, 16, 11, "port[0].address", Kind::Conflict);
    assert!(problem.expected.contains("service `a`"), "{problem}");
}

#[test]
fn service_vip_network_and_name_are_validated() {
    for (vip, expected) in [
        ("10.0.9.1", "other than the gateway's"),
        ("10.0.9.255", "a host address"),
        ("10.0.8.2", "in a subnet of `web`"),
    ] {
        let toml = service(&format!("vip = \"{vip}\"\n{PORT_80}"));
        let problem = assert_rejected(&toml, 8, 7, "service[0].vip", Kind::Conflict);
        assert!(problem.expected.contains(expected), "{problem}");
    }
    let toml = service(&format!("vip = \"10.0.9.2\"\n{PORT_80}"));
    let isolated_network = toml.replace("driver", "isolated = true\ndriver");
    assert_rejected(&isolated_network, 8, 11, "service[0].network", Kind::Conflict);
    let unknown_network = toml.replace("network = \"web\"", "network = \"lan\"");
    assert_rejected(&unknown_network, 7, 11, "service[0].network", Kind::Conflict);
    let duplicate_name =
        format!("{toml}{}", &service(&format!("vip = \"10.0.9.3\"\n{PORT_80}"))[WEB_TOML.len()..]);
    assert_rejected(&duplicate_name, 11, 8, "service[1].name", Kind::Conflict);
}

#[test]
fn service_requires_ports_and_each_backend_either_an_endpoint_or_an_address() {
    assert_rejected(&service("vip = \"10.0.9.2\""), 5, 1, "service[0].ports", Kind::MissingKey);
    let text =
        |backend: &str| service(&format!("vip = \"10.0.9.2\"\n{PORT_80}\nbackends = [{backend}]"));
    assert_rejected(&text("{}"), 10, 13, "service[0].backends[0].endpoint", Kind::MissingKey);
    let two_targets = text("{ endpoint = \"b\", address = \"10.0.9.3\" }");
    assert_rejected(&two_targets, 10, 31, "service[0].backends[0].address", Kind::Conflict);
    let bad_address = text("{ address = \"here\" }");
    assert_rejected(&bad_address, 10, 25, "service[0].backends[0].address", Kind::BadValue);
}

#[test]
fn a_dns_round_robin_service_needs_a_port_only_for_its_health_check() {
    let dnsrr_config = |extra: &str| {
        service(&format!("mode = \"dnsrr\"\nbackends = [{{ endpoint = \"b\" }}]\n{extra}"))
    };
    for extra in ["", "ports = []", "health = { check = \"tcp\", port = 81 }"] {
        let service = parse(&dnsrr_config(extra)).unwrap().services.remove(0);
        assert!(service.ports.is_empty() && !service.is_container_port());
        assert_eq!(ServiceConfig::from_stored(service.to_json()).unwrap(), *service);
    }
    let without_port = dnsrr_config("health = { check = \"tcp\" }");
    assert_rejected(&without_port, 5, 1, "service[0].ports", Kind::MissingKey);
}

#[test]
fn vip_is_auto_allocated_except_with_dns_round_robin_or_on_overlays() {
    let parse_with = |extra: &str| parse(&service(&format!("{PORT_80}\n{extra}"))).unwrap();
    assert!(parse_with("").services[0].is_allocated());
    let dnsrr = parse_with("mode = \"dnsrr\"");
    assert!(!dnsrr.services[0].is_allocated());
    let dnsrr_with_vip = service(&format!("{PORT_80}\nmode = \"dnsrr\"\nvip = \"10.0.9.2\""));
    assert_rejected(&dnsrr_with_vip, 10, 1, "service[0].vip", Kind::Conflict);
    // A VIP needs a gateway to answer ARP for it. On an overlay it must be explicit, because each
    // host would allocate a different one.
    let toml = service(PORT_80);
    let no_subnets = toml.replace("subnets = [\"10.0.9.0/24\"]\n", "");
    assert_rejected(&no_subnets, 6, 11, "service[0].network", Kind::Conflict);
    let overlay_toml = toml.replace("bridge", "overlay");
    let overlay_toml = format!("[underlay]\ndevice = \"eth0\"\n{overlay_toml}");
    let problem = assert_rejected(&overlay_toml, 7, 1, "service[0].vip", Kind::Conflict);
    assert!(problem.expected.contains("same on every host"), "{problem}");
}

#[test]
fn health_check_keys_have_defaults_and_reject_invalid_values() {
    let toml = |health: &str| service(&format!("{PORT_80}\nhealth = {{ {health} }}"));
    let health = |text: &str| parse(&toml(text)).unwrap().services[0].health.clone().unwrap();
    let tcp = health("check = \"tcp\"");
    assert_eq!((tcp.interval.to_string(), tcp.timeout.to_string()), ("2s".into(), "1s".into()));
    assert_eq!((tcp.rise, tcp.fall, tcp.port), (2, 3, None));
    assert_eq!(health("check = \"http\"").path.as_deref(), Some("/"));
    assert_eq!(health("check = \"udp\", interval = \"500ms\"").timeout.to_string(), "500ms");
    for (text, key, kind) in [
        ("interval = \"2s\"", "check", Kind::MissingKey),
        ("check = \"tcp\", path = \"/\"", "path", Kind::Conflict),
        ("check = \"http\", path = \"/ HTTP/1.1\"", "path", Kind::BadValue),
        ("check = \"tcp\", interval = \"1ms\"", "interval", Kind::BadValue),
        ("check = \"tcp\", timeout = \"3s\"", "timeout", Kind::Conflict),
        ("check = \"tcp\", fall = 0", "fall", Kind::BadValue),
    ] {
        let (found_key, found_kind, _) = only_problem(&toml(text));
        assert_eq!((found_key, found_kind), (format!("service[0].health.{key}"), kind));
    }
}

#[test]
fn published_ports_work_without_an_underlay_and_cannot_be_shared_by_services() {
    let publish_toml = |name: &str, port: &str| {
        let keys = format!("name = \"{name}\"\nnetwork = \"web\"\nports = [{{ {port} }}]");
        format!("[[service]]\n{keys}\n")
    };
    let port_keys = "target = 80, published = 8080";
    let toml = format!("[underlay]\ndevice = \"eth0\"\n{WEB_TOML}{}", publish_toml("a", port_keys));
    let published_of =
        |text: &str| parse(text).unwrap().services.last().unwrap().ports[0].published;
    let ingress_port =
        |port| Some(Published { port, is_local: false, is_swarm: false, address: None });
    assert_eq!(published_of(&toml), ingress_port(Some(8080)));
    parse(&toml.replace("[underlay]\ndevice = \"eth0\"\n", "")).unwrap();
    parse(&toml.replace("\"eth0\"", "\"eth0\"\nio = \"udp\"")).unwrap();
    assert_reported(&format!("{toml}{}", publish_toml("b", port_keys)), "not used by service `a`");
    let udp_toml =
        publish_toml("b", "target = 80, published = 8080, protocol = \"udp\", mode = \"host\"");
    assert!(published_of(&format!("{toml}{udp_toml}")).unwrap().is_local);
    assert_reported(&service("ports = [{ target = 80, mode = \"host\" }]"), "`mode`");
    let auto_port = toml.replace("8080", "\"auto\"");
    let service = &parse(&auto_port).unwrap().services[0];
    assert_eq!(published_of(&auto_port), ingress_port(None));
    assert_eq!(ServiceConfig::from_json(service.to_json()).unwrap(), **service);
    parse(&auto_port.replace("[underlay]\ndevice = \"eth0\"\n", "")).unwrap();
    // On an overlay, each host would allocate a different published port, so `auto` is allowed only
    // in host mode.
    let overlay_toml =
        auto_port.replace("bridge", "overlay").replace("\nports", "\nvip = \"10.0.9.2\"\nports");
    assert_reported(&overlay_toml, "the same on every host");
    assert!(parse(&overlay_toml.replace("\"auto\"", "\"auto\", mode = \"host\"")).is_ok());
}

#[test]
fn two_published_ports_may_have_one_target() {
    let toml = |ports: &str| service(&format!("ports = [{ports}]"));
    let ports = parse(&toml("'8080:80', '9090:80'")).unwrap().services[0].ports.clone();
    assert!(ServiceConfig::distinct_listeners(&ports).eq(&ports[..1]));
    for ports in ["'8080:80', 80", "'8080:80', 'auto:80'", "'8080:80', '9090-9091:80-81'"] {
        assert_reported(&toml(ports), "each port once");
    }
    assert_reported(&toml("'8080:80', '8080:80'"), "each published port once");
}

#[test]
fn parses_balance_affinity_and_idle_timeouts() {
    let toml = service(&format!(
        "{PORT_80}\nbalance = \"local_first\"\naffinity = \"client_ip 10m\"\nidle = {{ tcp = \"3h\" }}"
    ));
    let service = parse(&toml).unwrap().services.remove(0);
    let tcp = Some(Interval::from_secs(3 * 3600));
    let affinity = Affinity(Some(Interval::from_secs(600)));
    let (algorithm, idle) = (crate::service::Algorithm::LocalFirst, Idle { tcp, udp: None });
    assert_eq!(service.balancing, BalancingPolicy { algorithm, affinity, idle, masquerade: false });
    assert_eq!(ServiceConfig::from_json(service.to_json()).unwrap(), *service);
    for (key, value) in
        [("balance", "\"random\""), ("affinity", "\"cookie\""), ("idle", "{ udp = \"1s\" }")]
    {
        assert!(parse(&self::service(&format!("{PORT_80}\n{key} = {value}"))).is_err(), "{key}");
    }
}

#[test]
fn keys_for_a_lan_are_stored_and_refuse_what_cannot_work() {
    let on_lan = |network_keys: &str, keys: &str| {
        service(&format!("vip = \"10.0.9.2\"\n{keys}"))
            .replace("driver", &format!("gateway = \"10.0.9.3\"\n{network_keys}\ndriver"))
    };
    let parent = "parent = \"eth0\"";
    let direct = "ports = [80]\nforwarding = \"direct\"";
    for failover in ["keepalived = \"web\"", "failover_hosts = [\"a\", \"b\"]"] {
        let toml = on_lan(parent, &format!("{direct}\n{failover}"));
        let service = crate::Configuration::parse(&toml, "heddle.toml").unwrap().services.remove(0);
        assert!(service.failover.is_some());
        assert_eq!(ServiceConfig::from_stored(service.to_json()).unwrap(), *service);
    }
    for (network_keys, keys, cause) in [
        (parent, format!("{direct}\nmasquerade = true"), "changes no address"),
        (parent, format!("{direct}\nbackends = [{{ address = \"10.0.9.9:81\" }}]"), "no port"),
        (parent, format!("{direct}\nbackends = [{{ address = \"10.0.8.9\" }}]"), "a router"),
        ("bridge = \"br0\"", direct.to_owned(), "instead of `bridge`"),
        (parent, "ports = [\"8080:80\"]".to_owned(), "which published ports need"),
        ("", "ports = [\"8080:80\"]\nkeepalived = \"a\"".to_owned(), "with published ports"),
        ("", format!("{direct}\nkeepalived = \"a\"\nfailover_hosts = \"b\""), "`failover_hosts`"),
        ("parent = \"eth0\"\nipvlan = true", "ports = [80]".to_owned(), "without `ipvlan`"),
    ] {
        let report = parse(&on_lan(network_keys, &keys)).unwrap_err().to_string();
        assert!(report.contains(cause), "{report}");
    }
}
