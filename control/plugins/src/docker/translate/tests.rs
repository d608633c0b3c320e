use config::service::Mode;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::docker::engine::decode_valid;

/// The networks `a` to `c` are heddle's, and `a` is internal. `z` has Docker's overlay driver.
fn networks() -> Vec<Value> {
    let heddle = |id: &str| {
        let options = json!({ "name": format!("net-{id}") });
        json!({ "Id": id, "Driver": "heddle:swarm", "Internal": id == "a", "Options": options })
    };
    vec![heddle("a"), heddle("b"), heddle("c"), json!({ "Id": "z", "Driver": "overlay" })]
}

fn address(network: char, host: u8) -> String {
    format!("10.0.{}.{host}", u32::from(network))
}

/// The service `app`, which publishes 8080:80. Each character of `networks` is the ID of one of its
/// networks.
fn service(networks: &str) -> Value {
    let vip = |id| json!({ "NetworkID": id, "Addr": format!("{}/24", address(id, 2)) });
    let targets = Value::from_iter(networks.chars().map(|id| json!({ "Target": id })));
    let port = json!({ "Protocol": "tcp", "PublishMode": "ingress", "TargetPort": 80, "PublishedPort": 8080 });
    json!({
        "ID": "s1",
        "Spec": { "Name": "app", "TaskTemplate": { "Networks": targets } },
        "Endpoint": { "VirtualIPs": Value::from_iter(networks.chars().map(vip)), "Ports": [port] },
    })
}

fn task(networks: &str, host: u8, desired_state: &str, state: &str) -> Value {
    let attachment =
        |id| json!({ "Network": { "ID": id }, "Addresses": [format!("{}/24", address(id, host))] });
    json!({
        "ServiceID": "s1",
        "NodeID": "n1",
        "DesiredState": desired_state,
        "Status": { "State": state },
        "NetworksAttachments": Value::from_iter(networks.chars().map(attachment)),
    })
}

fn running(networks: &str, host: u8) -> Value {
    task(networks, host, "running", "running")
}

/// Keeps the definitions from one translation to the next, as a cluster does.
struct Cluster(Context);

impl Cluster {
    fn new() -> Self {
        let announcing_nodes = ["n1".to_owned()].into();
        Self(Context { has_shared_ports: true, announcing_nodes, ..Context::default() })
    }

    fn translate(&mut self, service: Value, tasks: &[Value]) -> Translation {
        let objects = SwarmObjects {
            services: decode_valid(vec![service]),
            networks: decode_valid(networks()),
            tasks: decode_valid(tasks.to_vec()),
        };
        let translation = translate(&objects, &self.0);
        let services = translation.services.values().flatten();
        self.0.definitions = services.map(SwarmService::to_definition).collect();
        translation
    }

    /// Each definition as its name and network, with a `*` if it publishes ports.
    fn layout(&mut self, networks: &str, tasks: &[Value]) -> String {
        self.translate(service(networks), tasks);
        let describe = |definition: &Definition| {
            let mark = if definition.published.is_empty() { "" } else { "*" };
            format!("{} {}{mark}", definition.name, definition.network)
        };
        self.0.definitions.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    fn spec(&mut self, service: Value, tasks: &[Value], name: &str) -> config::ServiceConfig {
        let service = self.translate(service, tasks).services[name].clone().unwrap();
        config::ServiceConfig::from_json(json!(service.spec)).unwrap()
    }
}

fn with_labels(mut service: Value, labels: Value) -> Value {
    service["Spec"]["Labels"] = labels;
    service
}

#[test]
fn ports_are_published_through_a_network_that_is_not_internal_if_there_is_one() {
    assert_eq!(Cluster::new().layout("zab", &[]), "app net-b*, docker-s1-a net-a");
    assert_eq!(Cluster::new().layout("a", &[]), "app net-a*");
    assert_eq!(Cluster::new().layout("z", &[]), "");
}

#[test]
fn adding_a_network_changes_nothing_in_the_others() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.layout("c", &[running("c", 3)]), "app net-c*");
    let expected = "app net-c*, docker-s1-b net-b";
    assert_eq!(cluster.layout("bc", &[running("c", 3), running("bc", 4)]), expected);
    assert_eq!(cluster.layout("bc", &[running("bc", 4)]), expected);
}

#[test]
fn removed_network_keeps_its_vip_and_ports_until_its_last_task_has_stopped() {
    let mut cluster = Cluster::new();
    cluster.layout("bc", &[running("bc", 3)]);
    let tasks = [task("bc", 3, "shutdown", "running"), running("c", 4)];
    assert_eq!(cluster.layout("c", &tasks), "app net-b*, docker-s1-c net-c*");
    let vips = cluster.spec(service("c"), &tasks, "app").vips;
    assert_eq!(vips[0].to_string(), address('b', 2));

    let mut before_allocation = service("c");
    before_allocation["Endpoint"] = service("bc")["Endpoint"].clone();
    assert_eq!(cluster.spec(before_allocation, &tasks, "app").vips, vips);

    let mut other_task = running("b", 2);
    other_task["ServiceID"] = "s2".into();
    let with_reused_vip = [&tasks[..], &[other_task]].concat();
    assert_eq!(cluster.spec(service("c"), &with_reused_vip, "app").mode, Mode::Dnsrr);

    let tasks = [task("bc", 3, "shutdown", "shutdown"), running("c", 4)];
    assert_eq!(cluster.layout("c", &tasks), "docker-s1-c net-c*");
}

#[test]
fn udp_ports_follow_the_default_route_while_tcp_ports_stay() {
    let mut cluster = Cluster::new();
    let mut layout = |networks: &str, tasks: &[Value]| {
        let mut service = service(networks);
        let udp = json!({ "Protocol": "udp", "PublishMode": "ingress", "TargetPort": 53, "PublishedPort": 53 });
        service["Endpoint"]["Ports"].as_array_mut().unwrap().push(udp);
        let mut published = Vec::new();
        for service in cluster.translate(service, tasks).services.into_values().flatten() {
            let spec = config::ServiceConfig::from_json(json!(service.spec)).unwrap();
            let ports = spec.ports.iter().filter(|port| port.published.is_some());
            published.extend(ports.map(|port| format!("{} {port}", spec.network)));
        }
        published.join(", ")
    };
    assert_eq!(layout("c", &[running("c", 3)]), "net-c tcp 80, net-c udp 53");
    let tasks = [running("c", 3), running("bc", 4)];
    assert_eq!(layout("bc", &tasks), "net-c tcp 80, net-c udp 53, net-b udp 53");
    assert_eq!(layout("bc", &tasks[1..]), "net-c tcp 80, net-b udp 53");
}

#[test]
fn docker_keeps_the_ports_while_no_task_runs_in_a_heddle_network() {
    let mut cluster = Cluster::new();
    let old_task = running("z", 3);
    let tasks = [old_task.clone(), task("b", 4, "running", "starting")];
    assert_eq!(cluster.layout("b", &tasks), "app net-b");
    assert_eq!(cluster.layout("b", &[old_task, running("b", 4)]), "app net-b*");
    assert_eq!(cluster.layout("z", &[running("b", 4)]), "app net-b");
}

#[test]
fn definition_lists_only_stopping_tasks_and_those_that_no_host_announces() {
    let mut unannounced = running("b", 7);
    unannounced["NodeID"] = "n2".into();
    let tasks = [
        running("b", 3),
        task("b", 4, "shutdown", "running"),
        task("b", 5, "running", "starting"),
        task("b", 6, "shutdown", "failed"),
        unannounced,
    ];
    let backends = Cluster::new().spec(service("b"), &tasks, "app").backends;
    let backends =
        backends.iter().map(|backend| format!("{} {}", backend.target, backend.state.name()));
    assert_eq!(Vec::from_iter(backends), ["10.0.98.4 draining", "10.0.98.7 active"]);
}

#[test]
fn drain_outlasts_the_longest_grace_period_unless_a_label_sets_it() {
    let grace = |seconds: i64| json!({ "StopGracePeriod": seconds * 1_000_000_000 });
    let drain = |service: &Value, tasks: &[Value]| {
        Cluster::new().spec(service.clone(), tasks, "app").drain.duration()
    };
    let mut service = service("b");
    assert_eq!(drain(&service, &[]), MIN_DRAIN);
    service["Spec"]["TaskTemplate"]["ContainerSpec"] = grace(70);
    assert_eq!(drain(&service, &[]).as_secs(), 90);
    let mut old_task = running("b", 3);
    old_task["Spec"] = json!({ "ContainerSpec": grace(-1) });
    assert_eq!(drain(&service, &[old_task]), MAX_DRAIN);
    assert_eq!(drain(&with_labels(service, json!({ "heddle.drain": "5s" })), &[]).as_secs(), 5);
}

#[test]
fn labels_set_the_keys_and_the_ports_in_every_network() {
    let labels =
        json!({ "heddle.port": "9090:80 53/udp", "heddle.affinity": "client_ip 3h", "x": "y" });
    let service = with_labels(service("bc"), labels);
    for (name, published) in [("app", Some(9090)), ("docker-s1-c", None)] {
        let spec = Cluster::new().spec(service.clone(), &[], name);
        assert_eq!(
            Vec::from_iter(spec.ports.iter().map(Listener::to_string)),
            ["tcp 80", "udp 53"]
        );
        assert_eq!(spec.ports[0].published.and_then(|published| published.port), published);
        assert!(spec.balancing.affinity.0.is_some());
    }
}

#[test]
fn service_without_a_vip_uses_dns_round_robin() {
    let mut service = service("b");
    service["Endpoint"] = json!({});
    let spec = Cluster::new().spec(service, &[], "app");
    assert_eq!((spec.mode, spec.is_published()), (Mode::Dnsrr, false));
}

#[test]
fn networks_of_the_deprecated_field_count() {
    let mut service = service("b");
    service["Spec"]["Networks"] = service["Spec"]["TaskTemplate"]["Networks"].take();
    assert_eq!(Cluster::new().spec(service, &[], "app").network, "net-b");
}

#[test]
fn service_that_cannot_be_translated_keeps_its_definitions_and_is_reported() {
    for (service, cause) in [
        (with_labels(service("bc"), json!({ "heddle.port": "many" })), "8080:80"),
        (with_labels(service("bc"), json!({ "heddle.colour": "red" })), "--colour"),
        (with_labels(service("bc"), json!({ "heddle.vip": "10.0.1.9" })), "vip"),
        (service("bx"), "does not list"),
    ] {
        let mut cluster = Cluster::new();
        cluster.layout("bc", &[]);
        let Translation { services, problems, .. } = cluster.translate(service, &[]);
        assert_eq!(services, ["app", "docker-s1-c"].map(|name| (name.to_owned(), None)).into());
        let line = problems.lines().concat();
        assert!(line.starts_with("service app: ") && line.contains(cause), "{line}");
    }
}

#[test]
fn task_that_the_driver_refuses_is_reported_until_its_replica_runs() {
    let failed = |error: &str| {
        let mut task = task("b", 3, "shutdown", "rejected");
        task["Status"]["Err"] = error.into();
        task
    };
    let problems = |tasks: &[Value]| Cluster::new().translate(service("b"), tasks).problems.lines();
    let refused = failed("NetworkDriver.CreateEndpoint: no room");
    let next = task("b", 4, "ready", "ready");
    assert!(problems(&[refused.clone(), next])[0].contains("no room"));
    assert!(problems(&[running("b", 4), refused]).is_empty());
    assert!(problems(&[failed("task: non-zero exit (1)")]).is_empty());
}

#[test]
fn malformed_swarm_services_networks_and_tasks_are_skipped() {
    let malformed = vec![json!({}), json!([]), json!({ "Spec": { "Name": 7 } }), Value::Null];
    let objects = SwarmObjects {
        services: decode_valid(malformed.clone()),
        networks: decode_valid(malformed.clone()),
        tasks: decode_valid(malformed),
    };
    assert!(translate(&objects, &Context::default()).services.is_empty());
}

proptest! {
    /// Each step gives the service new networks, starts a task with them, and may stop the oldest
    /// task.
    #[test]
    fn updates_keep_every_task_reachable_and_no_connection_loses_its_network(
        steps in prop::collection::vec(("[abc]{1,3}", any::<bool>()), 1..12),
    ) {
        let mut cluster = Cluster::new();
        let mut tasks = Vec::new();
        for (networks, stops_oldest) in steps {
            tasks.push(networks.clone());
            if stops_oldest && tasks.len() > 1 {
                tasks.remove(0);
            }
            let before = cluster.0.definitions.clone();
            let listed: Vec<_> = tasks.iter().zip(3..).map(|(ids, host)| running(ids, host)).collect();
            let layout = cluster.layout(&networks, &listed);
            prop_assert_eq!(cluster.layout(&networks, &listed), layout, "the result is stable");
            let after = &cluster.0.definitions;
            let is_in = |task: &String, definition: &Definition| task.contains(&definition.network[4..]);
            for task in &tasks {
                prop_assert!(after.iter().any(|new| is_in(task, new) && !new.published.is_empty()));
            }
            for old in before.iter().filter(|old| tasks.iter().any(|task| is_in(task, old))) {
                let new = after.iter().find(|new| new.network == old.network).unwrap();
                prop_assert_eq!((&new.name, &new.vips), (&old.name, &old.vips));
                prop_assert!(old.published.is_empty() || new.published == old.published);
            }
        }
    }
}

#[test]
fn floating_address_gets_every_published_port_and_a_bad_one_breaks_nothing_else() {
    let translate = |mode: &str, labels: Value| {
        let mut service = with_labels(service("b"), labels);
        service["Endpoint"]["Ports"][0]["PublishMode"] = mode.into();
        let Translation { services, problems, .. } = Cluster::new().translate(service, &[]);
        let body = json!(services["app"].as_ref().unwrap().spec);
        let spec = config::ServiceConfig::from_json(body).unwrap();
        let ports = spec.floating_ports().map(|it| (*it.ports.start(), it.listener.port));
        (Vec::from_iter(ports), spec.is_published(), problems.lines().concat())
    };
    let served = |ports: &[(u16, u16)]| (ports.to_vec(), true, String::new());
    for mode in ["ingress", "host"] {
        assert_eq!(
            translate(mode, json!({ "heddle.floating": "192.0.2.50/24" })),
            served(&[(8080, 80)])
        );
        let labels =
            json!({ "heddle.floating": "192.0.2.50", "heddle.port": "192.0.2.50:443:443" });
        assert_eq!(translate(mode, labels), served(&[(443, 443), (8080, 80)]));
    }
    let (ports, is_published, problem) =
        translate("ingress", json!({ "heddle.floating": "192.0.2" }));
    assert!(ports.is_empty() && is_published && problem.contains("192.0.2"), "{problem}");
    let (.., problem) = translate("none", json!({ "heddle.floating": "192.0.2.50" }));
    assert!(problem.contains("publishes no port"), "{problem}");
}

#[test]
fn label_without_effect_is_reported_with_its_remedy() {
    let problems = |networks: &str, own: &Value, of_containers: &Value| {
        let mut service = with_labels(service(networks), own.clone());
        service["Spec"]["TaskTemplate"]["ContainerSpec"] = json!({ "Labels": of_containers });
        Cluster::new().translate(service, &[]).problems.lines()
    };
    let others = json!({ "heddle.aliases": "blue", "port": "80" });
    for (label, value) in
        [("heddle.floating", "192.0.2.50"), ("heddle.health", "tcp"), ("heddle.port", "8080:80")]
    {
        let labels = json!({ label: value });
        for (networks, own, of_containers, remedy) in [
            ("z", &labels, &others, "--network-add NETWORK app"),
            ("", &labels, &labels, "--network-add NETWORK app"),
            ("b", &Value::Null, &labels, "under `deploy`"),
        ] {
            let lines = problems(networks, own, of_containers);
            let is_expected = |line: &String| line.contains(label) && line.contains(remedy);
            std::assert_matches!(&lines[..], [line] if is_expected(line));
        }
        assert_eq!(problems("zb", &labels, &labels), [""; 0]);
    }
    assert_eq!(problems("z", &Value::Null, &others), [""; 0]);
}

#[test]
fn backend_label_adds_a_backup_to_the_tasks_and_nothing_else() {
    let labelled = |backend: &str| with_labels(service("b"), json!({ "heddle.backend": backend }));
    let stopping = [task("b", 4, "shutdown", "running")];
    let spec = Cluster::new().spec(labelled("10.0.98.9,backup=true"), &stopping, "app");
    let backends =
        spec.backends.iter().map(|backend| (backend.target.to_string(), backend.is_backup));
    assert_eq!(Vec::from_iter(backends), [("10.0.98.4".into(), false), ("10.0.98.9".into(), true)]);

    let problems = Cluster::new().translate(labelled("10.0.98.9"), &[]).problems.lines().concat();
    assert!(problems.contains(",backup=true"), "{problems}");
}
