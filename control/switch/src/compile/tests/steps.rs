//! Tests that incremental plans agree with full plans.

use std::collections::BTreeMap;

use config::{ObjectValidator, Update};
use model::{Stored, ipam};
use protocols::dns::Zones;

use super::*;

const CONFIG: &str = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
                    [[peer]]\nname = \"file\"\naddress = \"192.0.2.9\"\n\
                    [[network]]\nname = \"n0\"\ndriver = \"overlay\"\nvni = 4096\n\
                    subnets = [\"10.0.9.0/28\", \"fd00:9::/64\"]\n\
                    [[network]]\nname = \"n1\"\ndriver = \"overlay\"\nvni = 4097\n\
                    subnets = [\"10.0.9.0/24\"]\n\
                    [[network]]\nname = \"b0\"\ndriver = \"bridge\"\n\
                    subnets = [\"10.0.9.0/28\", \"10.1.0.0/24\", \"fd00:9::/64\"]\n\
                    [[network]]\nname = \"b1\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/28\"]\n\
                    [[port]]\nname = \"p\"\nnetwork = \"n0\"\nkind = \"memory\"\n\
                    [[remote]]\nnetwork = \"n1\"\npeer = \"file\"\naddress = \"10.0.9.3\"\n";

/// A random edit: the kind and number of an object, and its new parameters, or `None` to remove it.
type Edit = (Kind, u8, Option<(u8, u8, bool)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Peer,
    Endpoint,
    Remote,
    Service,
}

fn any_edit() -> impl Strategy<Value = Edit> {
    let kinds = [Kind::Peer, Kind::Endpoint, Kind::Remote, Kind::Remote, Kind::Service];
    let parameters = prop::option::weighted(0.7, (0u8..4, 0u8..8, any::<bool>()));
    (prop::sample::select(kinds.to_vec()), 0u8..5, parameters)
}

fn object_json(kind: Kind, number: u8, (variant, address, has_extras): (u8, u8, bool)) -> Value {
    let name_prefix = if kind != Kind::Remote && variant > 1 { "b" } else { "n" };
    let network = format!("{name_prefix}{}", variant % 2);
    let mut body = match kind {
        Kind::Peer => {
            return json!({ "name": format!("h{number}"), "address": format!("192.0.2.{}", 9 + variant) });
        }
        Kind::Endpoint => {
            let (name, kind) =
                (format!("e{number}"), if address % 2 == 0 { "memory" } else { "handover" });
            let mut body = json!({ "name": name, "network": network, "kind": kind });
            // A container engine may move the device.
            if kind == "handover" {
                body["device"] = format!("hd{number}").into();
                body["netns"] = format!("ns{address}").into();
            } else if address % 4 == 2 {
                body["acl"] = json!([format!("allow any from e{variant}")]);
                body["dscp"] = address.into();
            }
            body
        }
        Kind::Remote => json!({
            "name": format!("r{number}"), "network": network, "peer": format!("h{variant}"),
            "address": format!("10.0.9.{}", 2 + address),
        }),
        Kind::Service => {
            let backends = json!([{ "endpoint": format!("e{variant}") }, { "endpoint": format!("r{address}") },
                       { "address": format!("10.0.9.{}", 2 + address) }]);
            let mut body = json!({
                "name": format!("s{number}"), "network": network, "ports": [{ "target": 80 }],
                "backends": backends, "drain": "3s",
            });
            if has_extras {
                body["backends"][0]["state"] = "draining".into();
                body["ports"][0]["published"] = match address {
                    0..4 => (8080 + u16::from(variant)).into(),
                    _ => "auto".into(),
                };
            }
            // Services in overlays need an explicit VIP.
            if has_extras || name_prefix == "n" {
                body["vip"] = format!("10.0.9.{}", 2 + address).into();
            }
            // Make some services remote, as if another host of the cluster had announced them.
            if name_prefix == "n" && address % 2 == 1 {
                body["host"] = format!("h{variant}").into();
            }
            return body;
        }
    };
    // Make some objects request an address that would otherwise be allocated to another object.
    if has_extras && address > 3 {
        body["mac"] = format!("02:42:0a:00:09:0{address}").into();
    } else if has_extras && kind == Kind::Endpoint {
        body["address"] = format!("10.0.9.{}", 2 + address).into();
        body["reuse"] = (variant % 2 == 0).into();
    }
    body
}

fn stored_object(kind: Kind, body: Value) -> Stored {
    match kind {
        Kind::Peer => Stored::Peer(body),
        Kind::Endpoint => Stored::Endpoint(body),
        Kind::Remote => Stored::Remote(body),
        Kind::Service => Stored::Service(body),
    }
}

fn step_of(kind: Kind, old: Option<Value>, new: Option<Value>) -> Update {
    match kind {
        Kind::Peer => {
            let parse = |body: Value| Arc::new(config::PeerConfig::from_json(body).unwrap());
            Update::Peer { old: old.map(parse), new: new.map(parse) }
        }
        Kind::Endpoint => {
            let parse = |body: Value| Arc::new(config::PortConfig::from_json(body).unwrap());
            Update::Endpoint { old: old.map(parse), new: new.map(parse) }
        }
        Kind::Remote => {
            let parse = |body: Value| Arc::new(config::Remote::from_json(body).unwrap());
            Update::Remote { old: old.map(parse), new: new.map(parse) }
        }
        Kind::Service => {
            let parse = |body: Value| Arc::new(config::ServiceConfig::from_stored(body).unwrap());
            Update::Service { old: old.map(parse), new: new.map(parse) }
        }
    }
}

type Objects = BTreeMap<(Kind, u8), Value>;

/// The stored form of the objects, with the changed one last.
fn stored_objects(objects: &Objects, last: (Kind, u8)) -> Vec<Stored> {
    let mut sorted: Vec<_> = objects.iter().collect();
    sorted.sort_by_key(|(key, _)| **key == last);
    sorted.into_iter().map(|((kind, _), body)| stored_object(*kind, body.clone())).collect()
}

/// The desired state; `None` if an object is rejected.
fn full_desired(objects: &[Stored]) -> Option<Desired> {
    let (desired, skipped) = Desired::of(&Configuration::parse(CONFIG, "test").unwrap(), objects);
    skipped.is_empty().then_some(desired)
}

/// Like [`full_desired`], with the remotes of `current` instead of those among the objects.
fn desired_keeping_remotes(current: &ObjectValidator, mut objects: Vec<Stored>) -> Option<Desired> {
    objects.retain(|object| !matches!(object, Stored::Remote(_)));
    let config = Configuration::parse(CONFIG, "test").unwrap();
    let (desired, skipped) = Desired::build(&config, &objects, &Default::default(), Some(current));
    skipped.is_empty().then_some(desired)
}

/// The changes as sorted text, for a comparison that ignores their order.
fn sorted_changes(changes: &[Change]) -> Vec<String> {
    let mut texts: Vec<String> = changes.iter().map(|change| format!("{change:?}")).collect();
    texts.sort_unstable();
    texts
}

fn assert_same_plan(plan: &Plan, full: &Plan) {
    let Plan { next, changes, records, vnis, drains, published, retired, .. } = plan;
    assert_eq!(next.objects(), full.next.objects());
    assert_eq!(sorted_changes(changes), sorted_changes(&full.changes));
    assert_eq!((vnis, drains, retired), (&full.vnis, &full.drains, &full.retired));
    assert_eq!(published, &full.published);
    let by_address = |records: &[ipam::Record]| {
        let entry_of = |r: &ipam::Record| ((r.network.clone(), r.address), r.lease.clone());
        records.iter().map(entry_of).collect::<BTreeMap<_, _>>()
    };
    assert_eq!(by_address(records), by_address(&full.records));
    assert!(next.ipam().leases().eq(full.next.ipam().leases()));
    assert_eq!(next.test_snapshot(), full.next.test_snapshot());
    assert_eq!(Model::diff(full.next.objects(), next.objects()), []);
}

proptest! {
    /// Incremental plans, plans that keep the remotes, and full plans reject the same changes and
    /// give the same results, including the tables and DNS zones.
    #[test]
    fn incremental_plans_equal_full_plans(edits in prop::collection::vec(any_edit(), 1..40)) {
        let mut objects = Objects::new();
        let desired = full_desired(&[]).unwrap();
        let mut switch = TestSwitch::new(3);
        switch.apply_desired(&desired, 0);
        let mut zones = Zones::of(switch.inventory.objects());
        let mut validator: ObjectValidator = desired.into_validator();
        for (second, (kind, number, parameters)) in (1u64..).zip(edits) {
            let (now, key) = (Duration::from_secs(second), (kind, number));
            let (inventory, old) = (&switch.inventory, objects.get(&key).cloned());
            let new_json = parameters.map(|parameters| object_json(kind, number, parameters));
            if old.is_none() && new_json.is_none() {
                continue;
            }
            let mut new_objects = objects.clone();
            match &new_json {
                Some(new) => _ = new_objects.insert(key, new.clone()),
                None => _ = new_objects.remove(&key),
            }
            let step = step_of(kind, old, new_json.clone());
            // The daemon refuses to remove a peer that still has remotes.
            let has_remotes = matches!(&step, Update::Peer { new: None, old: Some(old) }
                if inventory.objects().peers.get(&old.name).is_some_and(|p| !p.segments.is_empty()));
            if has_remotes {
                continue;
            }
            let stored = stored_objects(&new_objects, key);
            let desired = full_desired(&stored);
            if kind != Kind::Remote {
                let [full, partial] = [desired.clone(), desired_keeping_remotes(&validator, stored)]
                    .map(|desired| inventory.plan_all(&desired?, now).ok());
                match (partial, full) {
                    (Some(plan), _) if inventory.invalidates_remotes(&plan) => {}
                    (Some(plan), Some(full)) => assert_same_plan(&plan, &full),
                    (partial, full) => prop_assert_eq!(partial.is_some(), full.is_some()),
                }
            }
            prop_assert_eq!(validator.apply(&step).is_ok(), desired.is_some(), "{:?}", step);
            let Some(desired) = desired else { continue };
            let plan = match (inventory.plan_update(&step, now), inventory.plan_all(&desired, now)) {
                (Ok(None), full) => full.ok(),
                (Ok(Some(plan)), Ok(full)) => Some(plan).inspect(|plan| assert_same_plan(plan, &full)),
                (Err(errors), Err(full_errors)) if errors == full_errors => None,
                (incremental, full) => panic!("{incremental:?} is not {full:?}"),
            };
            let Some(plan) = plan else {
                validator.apply(&step.inverse()).unwrap();
                continue;
            };
            let model = plan.next.objects();
            zones.update(plan.changes.clone(), model.clone());
            prop_assert_eq!(zones.dump_lines(), Zones::of(model).dump_lines());
            switch.apply(plan);
            objects = new_objects;
        }
    }
}

#[test]
fn single_object_changes_are_planned_incrementally() {
    let mut inventory = inventory_of(CONFIG);
    let peer = |number| Some(object_json(Kind::Peer, number, (number, 0, false)));
    let remote = |peer_number| Some(object_json(Kind::Remote, 0, (peer_number, 6, false)));
    let endpoint = || Some(object_json(Kind::Endpoint, 0, (0, 0, false)));
    let service = |address| Some(object_json(Kind::Service, 0, (2, address, false)));
    let moved_peer = || Some(json!({ "name": "h3", "address": "192.0.2.99" }));
    for (kind, old, new, change_count) in [
        (Kind::Peer, None, peer(1), 1),
        (Kind::Peer, None, peer(3), 1),
        // Adding a peer's first remote endpoint also changes the peer, and moving a remote endpoint
        // changes both peers.
        (Kind::Remote, None, remote(1), 2),
        (Kind::Remote, remote(1), remote(3), 3),
        (Kind::Remote, remote(3), None, 2),
        (Kind::Endpoint, None, endpoint(), 1),
        (Kind::Endpoint, endpoint(), None, 1),
        (Kind::Service, None, service(1), 1),
        (Kind::Service, service(1), service(2), 1),
        (Kind::Service, service(2), service(2), 0),
        (Kind::Service, service(2), None, 1),
        (Kind::Peer, peer(3), moved_peer(), 1),
        (Kind::Peer, moved_peer(), None, 1),
    ] {
        let step = step_of(kind, old, new);
        let plan =
            inventory.plan_update(&step, Duration::ZERO).unwrap().expect("an incremental plan");
        assert_eq!(plan.changes.len(), change_count, "{step:?}");
        inventory = plan.next;
    }
}
