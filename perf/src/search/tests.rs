//! Tests of the search on simulated devices.

use proptest::prelude::*;

use super::simulated::Simulated;
use super::*;

fn search(goals: &[Goal]) -> Search {
    let budget = Duration::from_secs(600);
    Search { goals: goals.to_vec(), min_load: 1e3, max_load: 3e7, budget }
}

#[test]
fn more_than_can_be_offered_has_no_upper_bound() {
    let found = search(&[Goal::no_drop()]).run(&mut Simulated::sharp(4e7)).unwrap();
    let expected = Throughput { lower_bound: 3e7, upper_bound: None, conditional: 3e7 };
    assert_eq!(found, [Some(expected)]);
}

#[test]
fn less_than_the_least_load_is_nothing() {
    let found = search(&[Goal::no_drop()]).run(&mut Simulated::sharp(999.0)).unwrap();
    assert_eq!(found, [None]);
}

#[test]
fn a_device_that_never_decides_ends_with_the_budget() {
    let goals = [Goal::no_drop(), Goal::partial_drop()];
    let search = Search { budget: Duration::from_secs(7), ..search(&goals) };
    let mut device = Simulated::sharp(1e6);
    assert!(matches!(search.run(&mut device), Err(Error::OverBudget(_))));
    assert!(device.spent <= search.budget && device.trials > 7, "{device:?}");
}

#[test]
fn what_no_search_can_reach_is_refused_before_any_trial() {
    let mut device = Simulated::sharp(1e6);
    let endless = Goal { width: 0.0, ..Goal::no_drop() };
    assert!(matches!(search(&[endless]).run(&mut device), Err(Error::BadGoal(_))));
    let upside_down = Search { min_load: 1e8, ..search(&[Goal::no_drop()]) };
    assert!(matches!(upside_down.run(&mut device), Err(Error::BadLoads { .. })));
    assert_eq!(device.trials, 0);
}

proptest! {
    /// Whatever the capacity, it is between bounds that are as near as was asked for.
    #[test]
    fn bounds_enclose_the_capacity(exponent in 3.01..7.4, width in 0.001..0.3) {
        let capacity = 10_f64.powf(exponent);
        let goal = Goal { width, ..Goal::no_drop() };
        let found = search(&[goal]).run(&mut Simulated::sharp(capacity)).unwrap();
        let Throughput { lower_bound, upper_bound, conditional } = found[0].unwrap();
        let upper_bound = upper_bound.unwrap();
        prop_assert!(lower_bound <= capacity && capacity < upper_bound);
        prop_assert!(lower_bound >= upper_bound * (1.0 - width));
        prop_assert_eq!(conditional, lower_bound);
    }
}
