//! Tests of the stored state: what survives a crash, and who may open it.

use proptest::prelude::*;

use super::*;

#[test]
fn created_objects_and_address_quarantine_survive_a_crash() {
    let mut node = TestDaemon::new(WEB_TOML);
    node.add(Kind::Network, db_network());
    assert_eq!(node.daemon.create(Kind::Endpoint, memory_endpoint("db", "x")).unwrap(), "x");
    node.add(Kind::Endpoint, memory_endpoint("web", "gone"));
    let released_address = node.endpoint_json("gone")["address"][0].clone();
    node.daemon.remove(Kind::Endpoint, "gone").unwrap();

    let mut restarted = node.after_crash(WEB_TOML).unwrap();
    assert_eq!(restarted.objects_json(), node.objects_json());
    assert_eq!(restarted.endpoint_json("x")["origin"], "api");
    assert_eq!(restarted.endpoint_json("x")["address"], json!(["10.1.0.2/24"]));
    restarted.add(Kind::Endpoint, memory_endpoint("web", "new"));
    assert_ne!(restarted.endpoint_json("new")["address"][0], released_address);
}

#[test]
fn device_record_stays_in_the_store_until_the_device_is_removed() {
    let mut node = TestDaemon::new(WEB_TOML);
    let tap = json!({ "name": "t", "network": "web", "kind": "tap", "netns": "heddle-nowhere" });
    let device_count = |node: &TestDaemon| node.stored_state().sites.len();
    node.add(Kind::Endpoint, tap.clone());
    assert_eq!(device_count(&node), 1);
    node.daemon.remove(Kind::Endpoint, "t").unwrap();
    node.add(Kind::Endpoint, tap);
    node.daemon.expire().unwrap();
    assert_eq!(device_count(&node), 1, "the device was recreated before it expired");
    node.daemon.remove(Kind::Endpoint, "t").unwrap();
    node.daemon.expire().unwrap();
    assert_eq!(device_count(&node), 0);
}

#[test]
fn second_daemon_on_one_state_directory_is_refused() {
    let node = TestDaemon::new(WEB_TOML);
    let result = Daemon::start(&node.directory.path().join("heddle.toml"));
    std::assert_matches!(result.err(), Some(Error::Store(store::Error::InUse { .. })));
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Create,
    Update,
    Remove,
}

/// One random API request: the action, followed by the arguments for [`request_parts`].
type Step = (Action, Kind, u8, u8);

fn any_step() -> impl Strategy<Value = Step> {
    let kinds = [Kind::Network, Kind::Endpoint, Kind::Peer, Kind::Remote, Kind::Service];
    let action = prop_oneof![3 => Just(Action::Create), 1 => Just(Action::Update), 1 => Just(Action::Remove)];
    (action, prop::sample::select(kinds.to_vec()), 0..4_u8, 0..4_u8)
}

fn apply_step(daemon: &mut Daemon, (action, kind, number, variant): Step) {
    let (name, mut body, patch) = request_parts(kind, number, variant);
    body["name"] = json!(name);
    merge_patch::merge(&mut body, patch.clone());
    // Errors are ignored: many random steps are refused, and a refused step must change neither the
    // model nor the store.
    let _ = match action {
        Action::Create => daemon.create(kind, body).map(drop),
        Action::Update => daemon.update(kind, &name, patch),
        Action::Remove => daemon.remove(kind, &name),
    };
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn crash_after_any_request_sequence_loses_nothing(steps in prop::collection::vec(any_step(), 1..17)) {
        let mut node = TestDaemon::new(OVERLAY_CONFIG);
        for step in steps {
            apply_step(&mut node.daemon, step);
        }
        let restarted = node.after_crash(OVERLAY_CONFIG).unwrap();
        prop_assert_eq!(restarted.objects_json(), node.objects_json());
    }
}
