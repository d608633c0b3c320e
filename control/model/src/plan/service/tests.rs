//! Tests of backend draining against a reference model.

use config::Config;
use config::service::State;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::Stored;
use crate::service::BackendEligibility;

const FILE: &str =
    "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";
const BACKENDS: usize = 3;

#[derive(Debug, Clone)]
enum Operation {
    Tell(usize, State),
    /// How long backends drain, in seconds.
    Allow(u64),
    Wait(u64),
    Restart,
}

fn operation() -> impl Strategy<Value = Operation> {
    let states = [State::Active, State::Draining, State::Draining, State::Down].to_vec();
    prop_oneof![
        4 => (0..BACKENDS, prop::sample::select(states)).prop_map(|(b, s)| Operation::Tell(b, s)),
        1 => (0_u64..40).prop_map(Operation::Allow),
        4 => (0_u64..20).prop_map(Operation::Wait),
        1 => Just(Operation::Restart),
    ]
}

/// What is wished of the backends, and since when.
struct Naive {
    wished: [(State, u64); BACKENDS],
    allowed: u64,
    now: u64,
}

impl Naive {
    fn desired(&self) -> Desired {
        let backend = |(index, (state, _)): (usize, &(State, u64))| json!({ "endpoint": format!("e{index}"), "state": state.name() });
        let backends: Vec<_> = self.wished.iter().enumerate().map(backend).collect();
        let service = Stored::Service(json!({
            "name": "s", "network": "web", "ports": [{ "target": 80 }], "backends": backends,
            "drain": format!("{}s", self.allowed),
        }));
        let (desired, skipped) = Desired::new(&Config::parse(FILE, "test").unwrap(), &[service]);
        assert_eq!(skipped, []);
        desired
    }

    fn shares(&self) -> Vec<BackendEligibility> {
        let share = |(state, since): &(State, u64)| match state {
            State::Active => BackendEligibility::All,
            State::Draining if self.now >= since + self.allowed => BackendEligibility::Rest,
            State::Draining => BackendEligibility::Old,
            State::Down => BackendEligibility::Nothing,
        };
        self.wished.iter().map(share).collect()
    }
}

proptest! {
    #[test]
    fn backends_drain_for_as_long_as_they_may(operations in prop::collection::vec(operation(), 1..40)) {
        let mut naive = Naive { wished: [(State::Active, 0); BACKENDS], allowed: 30, now: 0 };
        let mut inventory = Inventory::default();
        let mut stored = BTreeMap::new();
        for operation in operations {
            match operation {
                Operation::Tell(index, state) if naive.wished[index].0 != state => {
                    naive.wished[index] = (state, naive.now);
                }
                Operation::Tell(..) => {}
                Operation::Allow(seconds) => naive.allowed = seconds,
                Operation::Wait(seconds) => naive.now += seconds,
                Operation::Restart => inventory = Inventory::default().draining(stored.clone()),
            }
            let now = Duration::from_secs(naive.now);
            let plan = inventory.plan(&naive.desired(), now).unwrap();
            for DrainRecord { service, backend, since } in plan.drains {
                match since {
                    Some(since) => stored.insert((service, backend), since),
                    None => stored.remove(&(service, backend)),
                };
            }
            inventory = plan.next;
            if let Some(plan) = inventory.pass(now) {
                inventory = plan.next;
            }
            let shares: Vec<_> = inventory.model.services["s"].backends().map(|(_, s)| s).collect();
            prop_assert_eq!(shares, naive.shares());
            prop_assert!(inventory.pass(now).is_none(), "once is enough");
            let draining = naive.wished.iter().filter(|(state, _)| *state == State::Draining);
            prop_assert_eq!(stored.len(), draining.count());
        }
    }
}

#[test]
fn a_removed_backend_drains_across_a_restart() {
    let desired = |backends: serde_json::Value| {
        let service = json!({ "name": "s", "network": "web", "ports": [80], "backends": backends });
        Desired::new(&Config::parse(FILE, "test").unwrap(), &[Stored::Service(service)]).0
    };
    let at = Duration::from_secs;
    let both = desired(json!([{ "endpoint": "up" }, { "endpoint": "down", "state": "down" }]));
    let first = Inventory::default().plan(&both, at(0)).unwrap().next;
    let plan = first.plan(&desired(json!([])), at(100)).unwrap();
    let draining = [(BackendTarget::named("up"), at(100))];
    assert_eq!(plan.next.model.services["s"].removed, draining);
    assert_eq!(plan.next.plan(&both, at(110)).unwrap().next.model.services["s"].removed, []);

    let stored =
        plan.drains.into_iter().map(|one| ((one.service, one.backend), one.since.unwrap()));
    let restarted = Inventory::default().draining(stored).plan(&desired(json!([])), at(120));
    let restarted = restarted.unwrap().next;
    assert_eq!(restarted.model.services["s"].removed, draining);
    assert!(restarted.pass(at(129)).is_none());
    assert_eq!(restarted.pass(at(130)).unwrap().next.model.services["s"].removed, []);
}
