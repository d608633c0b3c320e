//! The released methods and views give the same values as those that heddle uses.

use std::sync::Arc;

use config::service::BackendTarget;
use config::{ConfigFile, Configuration, Device, GatewayMode, Port, PortConfig, Step, Update};
use serde_json::{Value, json};

use crate::access::Member;
use crate::check::{check, check_file, unresolved_references};
use crate::testing::{WEB_NETWORK, desired, inventory_of, link, plan, port, secs};
use crate::{Desired, Endpoint, Inventory, Model, Stored};

#[test]
fn config_file_is_planned_with_all_its_keys() {
    let port = port("web", "a", "acl = 'allow out to internet'");
    let text = format!("{WEB_NETWORK}gateway_mode = 'routed'\n{port}");
    let file = ConfigFile::parse(&text, "test").unwrap();
    let (mut desired, _) = Desired::of_file(&file, &[], &Default::default(), None);
    let next = Inventory::default().plan(&desired, secs(0)).unwrap().next;
    let model = next.model();
    assert_eq!(model, inventory_of(&text).model());
    assert_eq!(model.routing("web").mode(true), GatewayMode::Routed);
    assert_eq!(model.access()["a"], file.access[0].1);

    assert!(desired.networks().eq(&file.config.networks));
    desired.add_host_links(&file.config.outside, &mut Vec::new());
    assert_eq!(desired.networks().count(), 2);
}

#[test]
fn step_with_its_body_is_planned_like_an_update_and_like_everything() {
    let body = |mut keys: Value| {
        keys["network"] = json!("web");
        keys["name"] = json!("a");
        keys["kind"] = json!("memory");
        keys
    };
    let bodies = [
        Some(body(json!({ "acl": "allow out to internet", "selectors": ["web.app._label"] }))),
        Some(body(json!({ "acl": "allow out to internet", "container": { "name": "web" } }))),
        Some(body(json!({ "acl": "deny from b", "aliases": ["www"], "cluster_dns": true }))),
        None,
    ];
    let config = Configuration::parse(WEB_NETWORK, "test").unwrap();
    let to_port = |body| Arc::new(Port::from_json(body).unwrap());
    let to_config = |body| Arc::new(PortConfig::from_json(body).unwrap());
    let mut inventory = inventory_of(WEB_NETWORK);
    let mut old = None;
    for new in bodies {
        let step = Step::Endpoint { old: old.clone().map(to_port), new: new.clone().map(to_port) };
        let mut released = inventory.plan_incremental(&step, secs(0)).unwrap().unwrap();
        if let Some(body) = &new {
            released.next.model().access();
            released = released.with_body(&step, body).unwrap();
        }
        let update = Update::Endpoint { old: old.map(to_config), new: new.clone().map(to_config) };
        let plan = inventory.plan_update(&update, secs(0)).unwrap().unwrap();
        let stored = Vec::from_iter(new.clone().map(Stored::Endpoint));
        let full = inventory.plan(&Desired::of(&config, &stored).0, secs(0)).unwrap();
        for other in [released, full] {
            assert_eq!(other.next.model(), plan.next.model());
            assert_eq!(other.next.model().access(), plan.next.model().access());
            assert_eq!(other.complete(inventory.objects()).changes, plan.changes);
        }
        inventory = plan.next;
        old = new;
    }
}

/// Each kind of object, with a key that its released form lacks.
const LATER_KEYS: &str = r#"
[underlay]
device = "eth0"

[[network]]
name = "web"
driver = "bridge"
subnets = ["10.0.9.0/24"]
gateway_mode = "routed"

[[port]]
network = "web"
name = "a"
kind = "memory"
acl = "allow out to 192.0.2.0/24"
dhcp_server = true

[[port]]
network = "web"
name = "vm"
kind = "guest"
vhost_user = "server"

[[peer]]
name = "b"
address = "b.example"

[[service]]
network = "web"
name = "www"
vip = "10.0.9.200"
ports = [80]
backends = [{ endpoint = "a" }]
forwarding = "direct"
"#;

#[test]
fn views_show_the_objects_and_convert_back() {
    let inventory = inventory_of(LATER_KEYS);
    let objects = inventory.objects();
    let model = inventory.model();
    assert_eq!(**model, *objects);
    assert_eq!(model.networks["web"].complete(objects), *objects.networks["web"]);
    assert_eq!(model.peers["b"].complete(objects), *objects.peers["b"]);
    assert_eq!(model.services["www"].complete(objects), *objects.services["www"]);
    for (name, kind) in [("a", "memory"), ("vm", "guest")] {
        let view = &model.endpoints[name];
        let endpoint = &objects.endpoints[name];
        assert_eq!(view.complete(objects), **endpoint);
        assert_eq!((view.spec.device.clone(), model.kind_of(view)), (Device::Memory, kind));
        assert_eq!(model.residents[&endpoint.mac_key().unwrap()], *view);
        assert_eq!(model.effective_policy(view), objects.effective_policy(endpoint));
        let addresses = Member::of_endpoint(objects, endpoint).addresses();
        assert!(Member::local(model, view).addresses().eq(addresses));
    }
    assert!(objects.endpoints["vm"].spec.device.vhost_user().is_some());
    assert!(model.endpoints_of("web").eq(model.endpoints.values()));

    let service = &model.services["www"];
    let owner = model.address_owner(service.segment, &BackendTarget::named("a")).unwrap();
    assert_eq!(owner.endpoint, Some(&*model.endpoints["a"]));
    assert!(model.backed_here(&model.endpoints["a"]).eq([service]));
    assert!(
        model.weighted_backends(service).eq(objects.weighted_backends(&objects.services["www"]))
    );
}

#[test]
fn plans_convert_back_and_their_views_share_what_is_unchanged() {
    let changed = LATER_KEYS.replace("routed", "nat").replace("dhcp_server = true", "");
    let mut inventory = Inventory::default();
    for text in [LATER_KEYS, &changed, ""] {
        let old_guest = inventory.model().endpoints.get("vm").cloned();
        let expected = plan(&inventory, text);
        let released = inventory.plan_with_link(&desired(text, &[]), &link(), secs(0)).unwrap();
        let model = released.next.model();
        assert_eq!(Model::diff(inventory.model(), model), released.changes);
        assert_eq!(model.endpoints, Model::from(expected.next.objects()).endpoints);
        if let Some((old, new)) = old_guest.as_ref().zip(model.endpoints.get("vm")) {
            assert!(Arc::ptr_eq(old, new));
        }
        assert_eq!(released.complete(inventory.objects()).changes, expected.changes);
        inventory = expected.next;
    }
}

#[test]
fn each_change_to_the_public_fields_reaches_the_functions() {
    let mut model = inventory_of(LATER_KEYS).model().clone();
    for alias in ["first", "second"] {
        let mut endpoint = Endpoint::clone(&model.endpoints["a"]);
        endpoint.spec.aliases = vec![alias.to_owned()];
        model.endpoints.insert("a".to_owned(), Arc::new(endpoint));
        let spec = &(*model).endpoints["a"].spec;
        assert_eq!(spec.aliases, [alias]);
        assert!(spec.dhcp_server);
        assert_eq!(model.clone(), model);
    }
    assert!(unresolved_references(&model).is_empty());
    model.endpoints.remove("a");
    assert_eq!(unresolved_references(&model).len(), 1);
    model.underlay = None;
    assert_eq!(model.port("eth0"), None);
}

#[test]
fn summary_is_printed_like_the_checked_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, LATER_KEYS).unwrap();
    let checked = check_file(&Configuration::load(file.path()).unwrap(), file.path()).unwrap();
    assert_eq!(check(file.path()).unwrap().to_string(), checked.to_string());
    assert!(check("/nonexistent".as_ref()).is_err());
}
