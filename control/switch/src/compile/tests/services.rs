//! Tests of service tables as backends are added, moved and removed.

use super::*;

const WEB_CONFIG: &str = "\
[underlay]
device = \"eth0\"
address = \"192.0.2.11\"
[[peer]]
name = \"b\"
address = \"192.0.2.12\"
[[network]]
name = \"web\"
driver = \"overlay\"
vni = 4096
subnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]
[[service]]
name = \"frontend\"
network = \"web\"
vip = [\"10.0.9.200\", \"fd00:9::200\"]
ports = [{ target = 80 }, { target = 53, protocol = \"udp\" }]
backends = [{ endpoint = \"one\", weight = 2 }, { address = \"10.0.9.66:8000\" }, { endpoint = \"two\" }]
";
const LOCAL_BACKEND: &str = "[[port]]\nnetwork = \"web\"\nname = \"one\"\nkind = \"memory\"\n\
                   address = [\"10.0.9.65\", \"fd00:9::65\"]\n";
const REMOTE_BACKEND: &str =
    "[[remote]]\nnetwork = \"web\"\npeer = \"b\"\nname = \"two\"\naddress = \"10.0.9.66\"\n";

#[test]
fn service_tables_track_added_moved_and_removed_backends() {
    let moved_port = LOCAL_BACKEND.replace(".65\"", ".67\"");
    let zero_weight = WEB_CONFIG.replace("weight = 2", "weight = 0");
    let other_port = LOCAL_BACKEND.replace("one", "three").replace("65\"", "68\"");
    let no_service = &WEB_CONFIG[..WEB_CONFIG.find("[[service]]").unwrap()];
    // Each configuration, with the expected number of IPv4 and IPv6 backends.
    let states = [
        (WEB_CONFIG.to_owned(), [0, 0]),
        (format!("{WEB_CONFIG}{LOCAL_BACKEND}"), [1, 1]),
        (format!("{WEB_CONFIG}{LOCAL_BACKEND}{REMOTE_BACKEND}"), [3, 1]),
        (format!("{WEB_CONFIG}{LOCAL_BACKEND}{REMOTE_BACKEND}{other_port}"), [3, 1]),
        (format!("{WEB_CONFIG}{moved_port}{REMOTE_BACKEND}"), [3, 1]),
        (format!("{zero_weight}{moved_port}{REMOTE_BACKEND}"), [3, 1]),
        (format!("{WEB_CONFIG}{REMOTE_BACKEND}"), [2, 0]),
        (format!("{no_service}{REMOTE_BACKEND}"), [0, 0]),
        (format!("{WEB_CONFIG}{LOCAL_BACKEND}{REMOTE_BACKEND}"), [3, 1]),
    ];
    let mut switch = TestSwitch::new(0);
    for (step, (text, expected)) in (1..).zip(states) {
        let (old_ring, old_revision) =
            (service_pointer(&switch.tables), switch.tables.nat_generation);
        switch.apply_desired(&parse_desired(&text), step);
        let TestSwitch { inventory, tables } = &switch;
        let segment = inventory.objects().networks["web"].id;
        let services = tables.segment(segment).unwrap().services.clone().unwrap_or_default();
        let backend_counts: Vec<_> =
            services.all().map(|(_, service)| service.backends().len()).collect();
        let [v4, v6] = expected;
        let expected_counts =
            if text.contains("[[service]]") { vec![v4, v6, v4, v6] } else { vec![] };
        assert_eq!(backend_counts, expected_counts, "{text}");
        if step == 4 {
            assert_eq!(
                (old_ring, old_revision),
                (service_pointer(tables), tables.nat_generation),
                "it is unaffected"
            );
        } else if step == 6 {
            assert_ne!(old_ring, service_pointer(tables), "a new weight rebuilds the ring");
            assert!(old_revision < tables.nat_generation, "conntrack must be revalidated");
        }
    }
}

#[test]
fn draining_backends_get_new_connections_only_without_active_ones() {
    let weights_for = |first: &str, second: &str| {
        let text = WEB_CONFIG.replace("weight = 2", &format!("weight = 2, state = \"{first}\""));
        let text = text.replace("8000\"", &format!("8000\", state = \"{second}\""));
        let text = text.replace("{ endpoint = \"two\" }", "").replace("}, ]", "}]");
        let tables =
            tables_of(inventory_of(&format!("{text}{LOCAL_BACKEND}{REMOTE_BACKEND}")).objects());
        let services = tables.segments.iter().find_map(|row| row.services.clone()).unwrap();
        let (_, service) = services.all().next().unwrap();
        service.backends().iter().map(|backend| backend.weight).collect::<Vec<_>>()
    };
    assert_eq!(weights_for("active", "active"), [2, 1]);
    assert_eq!(weights_for("draining", "active"), [0, 1]);
    assert_eq!(weights_for("draining", "draining"), [2, 1]);
    assert_eq!(weights_for("draining", "down"), [2]);
    assert_eq!(weights_for("active", "down"), [2]);
    assert!(weights_for("down", "down").is_empty());
}

/// The heap address of the first compiled service, which shows whether it was rebuilt.
fn service_pointer(tables: &Tables) -> Option<usize> {
    let services = tables.segments.iter().find_map(|row| row.services.as_ref())?;
    let (_, service) = services.all().next()?;
    Some(Arc::as_ptr(service).addr())
}

#[test]
fn a_published_port_shares_its_network_only_with_members_of_the_cluster() {
    let text = WEB_CONFIG.replace("{ target = 80 }", "{ target = 80, published = 8080 }");
    let mut switch = TestSwitch::new(0);
    switch.apply_desired(&parse_desired(&text), 1);
    let model = switch.inventory.objects();
    for is_member in [false, true] {
        let mut paths = PeerPaths::default();
        paths.cluster_peers.extend(is_member.then(|| "b".to_owned()));
        let tables = compile_all(model, &paths, 0);
        let Role::Tunnel(tunnel) = &tables.port(model.peers["b"].id).role else { panic!() };
        assert_eq!(tunnel.networks.len(), usize::from(is_member));
    }
}
