//! Tests of the search on simulated devices.

use proptest::prelude::*;

use super::simulated::SimulatedDevice;
use super::*;

fn search(goals: &[Goal]) -> Search {
    let budget = Duration::from_secs(600);
    Search { goals: goals.to_vec(), min_load: 1e3, max_load: 3e7, budget }
}

#[test]
fn search_has_no_upper_bound_above_max_load_and_no_result_below_min_load() {
    let search_device =
        |capacity| search(&[Goal::no_drop()]).run(&mut SimulatedDevice::with_hard_limit(capacity));
    let expected = Throughput { lower_bound: 3e7, upper_bound: None, conditional: 3e7 };
    assert_eq!(search_device(4e7).unwrap(), [Some(expected)]);
    assert_eq!(search_device(999.0).unwrap(), [None]);
}

#[test]
fn search_fails_when_its_time_budget_is_exhausted() {
    let goals = [Goal::no_drop(), Goal::partial_drop()];
    let search = Search { budget: Duration::from_secs(7), ..search(&goals) };
    let mut device = SimulatedDevice::with_hard_limit(1e6);
    std::assert_matches!(search.run(&mut device), Err(Error::OverBudget(_)));
    assert!(device.total_time <= search.budget && device.trials > 7, "{device:?}");
}

#[test]
fn invalid_goals_and_loads_are_rejected_before_any_trial() {
    let mut device = SimulatedDevice::with_hard_limit(1e6);
    let zero_width = Goal { width: 0.0, ..Goal::no_drop() };
    std::assert_matches!(search(&[zero_width]).run(&mut device), Err(Error::BadGoal(_)));
    let inverted_range = Search { min_load: 1e8, ..search(&[Goal::no_drop()]) };
    std::assert_matches!(inverted_range.run(&mut device), Err(Error::BadLoads { .. }));
    assert_eq!(device.trials, 0);
}

proptest! {
    #[test]
    fn search_bounds_enclose_the_device_capacity(exponent in 3.01..7.4, width in 0.001..0.3) {
        let capacity = 10_f64.powf(exponent);
        let goal = Goal { width, ..Goal::no_drop() };
        let results = search(&[goal]).run(&mut SimulatedDevice::with_hard_limit(capacity)).unwrap();
        let Throughput { lower_bound, upper_bound, conditional } = results[0].unwrap();
        let upper_bound = upper_bound.unwrap();
        prop_assert!(lower_bound <= capacity && capacity < upper_bound);
        prop_assert!(lower_bound >= upper_bound * (1.0 - width));
        prop_assert_eq!(conditional, lower_bound);
    }
}
