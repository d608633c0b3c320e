//! Tests of backend draining against a reference model.

use std::collections::BTreeMap;

use config::service::State;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::Stored;
use crate::service::BackendEligibility;
use crate::testing::{WEB_NETWORK, desired, secs};

const BACKEND_COUNT: usize = 3;

#[derive(Debug, Clone)]
enum Operation {
    SetState(usize, State),
    /// Sets the drain timeout, in seconds.
    SetTimeout(u64),
    Wait(u64),
    Restart,
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let states = [State::Active, State::Draining, State::Draining, State::Down].to_vec();
    prop_oneof![
        4 => (0..BACKEND_COUNT, prop::sample::select(states)).prop_map(|(b, s)| Operation::SetState(b, s)),
        1 => (0_u64..40).prop_map(Operation::SetTimeout),
        4 => (0_u64..20).prop_map(Operation::Wait),
        1 => Just(Operation::Restart),
    ]
}

/// The reference model: each backend's administrative state, and the time when it was set.
struct Reference {
    states: [(State, u64); BACKEND_COUNT],
    timeout: u64,
    now: u64,
}

impl Reference {
    fn desired(&self) -> Desired {
        let backend_json = |(index, (state, _)): (usize, &(State, u64))| json!({ "endpoint": format!("e{index}"), "state": state.name() });
        let backends: Vec<_> = self.states.iter().enumerate().map(backend_json).collect();
        let service = Stored::Service(json!({
            "name": "s", "network": "web", "ports": [{ "target": 80 }], "backends": backends,
            "drain": format!("{}s", self.timeout),
        }));
        desired(WEB_NETWORK, &[service])
    }

    fn eligibilities(&self) -> Vec<BackendEligibility> {
        let eligibility_of = |(state, since): &(State, u64)| match state {
            State::Active => BackendEligibility::All,
            State::Draining if self.now >= since + self.timeout => BackendEligibility::Rest,
            State::Draining => BackendEligibility::Old,
            State::Down => BackendEligibility::Nothing,
        };
        self.states.iter().map(eligibility_of).collect()
    }
}

proptest! {
    #[test]
    fn backends_drain_until_the_timeout_across_restarts(operations in prop::collection::vec(any_operation(), 1..40)) {
        let mut reference = Reference { states: [(State::Active, 0); BACKEND_COUNT], timeout: 30, now: 0 };
        let mut inventory = Inventory::default();
        let mut stored_drains = BTreeMap::new();
        for operation in operations {
            match operation {
                Operation::SetState(index, state) if reference.states[index].0 != state => {
                    reference.states[index] = (state, reference.now);
                }
                Operation::SetState(..) => {}
                Operation::SetTimeout(seconds) => reference.timeout = seconds,
                Operation::Wait(seconds) => reference.now += seconds,
                Operation::Restart => inventory = Inventory::default().with_drains(stored_drains.clone()),
            }
            let now = Duration::from_secs(reference.now);
            let plan = inventory.plan_all(&reference.desired(), now).unwrap();
            for DrainRecord { service, backend, since } in plan.drains {
                match since {
                    Some(since) => stored_drains.insert((service, backend), since),
                    None => stored_drains.remove(&(service, backend)),
                };
            }
            inventory = plan.next;
            if let Some(plan) = inventory.plan_expired_drains(now) {
                inventory = plan.next;
            }
            let eligibilities: Vec<_> = inventory.model.services["s"].backends().map(|(_, s)| s).collect();
            prop_assert_eq!(eligibilities, reference.eligibilities());
            prop_assert!(inventory.plan_expired_drains(now).is_none(), "a second expiry must change nothing");
            let draining = reference.states.iter().filter(|(state, _)| *state == State::Draining);
            prop_assert_eq!(stored_drains.len(), draining.count());
        }
    }
}

#[test]
fn removed_backend_keeps_draining_after_a_restart() {
    let desired = |backends: serde_json::Value| {
        let service = json!({ "name": "s", "network": "web", "ports": [80], "backends": backends });
        desired(WEB_NETWORK, &[Stored::Service(service)])
    };
    let initial = desired(json!([{ "endpoint": "up" }, { "endpoint": "down", "state": "down" }]));
    let inventory = Inventory::default().plan_all(&initial, secs(0)).unwrap().next;
    let plan = inventory.plan_all(&desired(json!([])), secs(100)).unwrap();
    let expected = [(BackendTarget::named("up"), secs(100))];
    assert_eq!(plan.next.model.services["s"].removed, expected);
    assert_eq!(
        plan.next.plan_all(&initial, secs(110)).unwrap().next.model.services["s"].removed,
        []
    );

    let to_drain_entry =
        |record: DrainRecord| ((record.service, record.backend), record.since.unwrap());
    let drains = plan.drains.into_iter().map(to_drain_entry);
    let restarted =
        Inventory::default().with_drains(drains).plan_all(&desired(json!([])), secs(120));
    let restarted = restarted.unwrap().next;
    assert_eq!(restarted.model.services["s"].removed, expected);
    assert!(restarted.plan_expired_drains(secs(129)).is_none());
    assert_eq!(
        restarted.plan_expired_drains(secs(130)).unwrap().next.model.services["s"].removed,
        []
    );
}

#[test]
fn backend_naming_an_alias_expands_to_all_endpoints_with_that_alias() {
    use crate::testing::{inventory_of, port};

    let service = "[[service]]\nname = \"s\"\nnetwork = \"web\"\nports = [{ target = 80 }]\n\
        backends = [{ endpoint = \"app\", weight = 2 }, { endpoint = \"app-2\", state = \"down\" }]\n";
    let ports = [("a", r#"["app-1", "app"]"#), ("b", r#"["app-2", "app"]"#), ("c", r#"["db"]"#)];
    let ports = ports.map(|(name, aliases)| port("web", name, &format!("aliases = {aliases}")));
    let inventory = inventory_of(&format!("{WEB_NETWORK}{}{service}", ports.concat()));
    let backends = inventory.objects().services["s"].spec.backends[2..].iter();
    let backends: Vec<_> = backends.map(|b| (b.target.to_string(), b.weight, b.state)).collect();
    assert_eq!(backends, [("a".into(), 2, State::Active), ("b".into(), 1, State::Down)]);

    let old = &inventory.objects().endpoints["c"].spec;
    for (alias, is_incremental) in [("sql", true), ("app", false)] {
        let mut new = Arc::clone(old);
        Arc::make_mut(&mut new).aliases = vec![alias.into()];
        let update = config::Update::Endpoint { old: Some(Arc::clone(old)), new: Some(new) };
        assert_eq!(
            inventory.plan_update(&update, secs(0)).unwrap().is_some(),
            is_incremental,
            "{alias}"
        );
    }
}
