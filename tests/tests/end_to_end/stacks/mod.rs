//! Generated stacks on generated swarms, with Docker's overlay as the expected value.
//!
//! A seed yields a [`layout`] of hosts, and for each stack a file and the steps that change and
//! remove it ([`generator`]). After every step, tasks, attached containers, hosts and the site must
//! reach and resolve exactly what the [`model`] says. Each test exists once per driver, with the
//! same stacks and steps: `overlay` validates the model, and `heddle` must equal it. Every
//! other stack has access rules that allow everything, and so must change nothing.
//!
//! `HEDDLE_SEED` selects other stacks, and `HEDDLE_STACK` runs only the one with that number.

mod clients;
mod comparison;
mod engine_api;
mod generator;
mod inventory;
mod layout;
mod leftovers;
mod model;
mod observation;
mod probe;
mod stack;
mod stale_exit;
mod step;
mod swarm;
mod yaml;

use std::ops::Range;

use tests::prelude::*;

use comparison::Comparison;
use generator::Scenario;
use layout::{Layout, Topology};
use stack::Driver;
use swarm::Swarm;

/// Declares the tests of a driver. The ranges are the numbers of their stacks.
macro_rules! tests_of {
    ($driver:expr) => {
        use super::*;

        test_cases! {
            a_few_stacks: compare($driver, Topology::TwoCards, V4, 100..102),
            #[ignore = "it takes minutes: tests/run stacks"]
            one_card_ipv4: compare($driver, Topology::OneCard, V4, 0..13),
            #[ignore = "it takes minutes: tests/run stacks"]
            one_card_ipv6: compare($driver, Topology::OneCard, V6, 13..25),
            #[ignore = "it takes minutes: tests/run stacks"]
            two_cards_ipv4: compare($driver, Topology::TwoCards, V4, 25..38),
            #[ignore = "it takes minutes: tests/run stacks"]
            two_cards_ipv6: compare($driver, Topology::TwoCards, V6, 38..50),
            #[ignore = "it takes minutes: tests/run stacks"]
            vpn_ipv4: compare($driver, Topology::Vpn, V4, 50..63),
            #[ignore = "it takes minutes: tests/run stacks"]
            vpn_ipv6: compare($driver, Topology::Vpn, V6, 63..75),
            #[ignore = "it takes minutes: tests/run stacks"]
            nat_ipv4: compare($driver, Topology::Nat, V4, 75..88),
            #[ignore = "it takes minutes: tests/run stacks"]
            nat_ipv6: compare($driver, Topology::Nat, V6, 88..100),
        }
    };
}

mod overlay {
    tests_of!(Driver::Overlay);
}

mod heddle {
    tests_of!(Driver::Heddle);
}

/// Runs the stacks with these numbers one after the other, in one swarm.
fn compare(driver: Driver, topology: Topology, family: Family, stacks: Range<u64>) {
    let seed = env_number("HEDDLE_SEED", 67);
    let layout = || Layout::generate(topology, family, &mut random_for(!seed, stacks.start));
    println!("HEDDLE_SEED={seed}, {:?}", layout());
    let mut swarm = Swarm::start(layout(), driver);
    let first = env_number("HEDDLE_STACK", stacks.start);
    let last = env_number("HEDDLE_STACK", stacks.end - 1);
    let mut passed = 0;
    for number in first..=last {
        if driver == Driver::Overlay && leftovers::has_stack_network(&swarm) {
            println!(
                "figure: Docker's overlay has kept a removed network, so the swarm is replaced"
            );
            drop(swarm);
            swarm = Swarm::start(layout(), driver);
        }
        let started = Instant::now();
        let scenario = Scenario::generate(random_for(seed, number), number % 2 == 1);
        passed += Comparison::run(&swarm, &scenario, &describe_case(seed, number));
        println!("stack {number}: {} steps in {:.0?}", scenario.steps.len(), started.elapsed());
    }
    let device = swarm.layout.data_path_device();
    assert_ne!(swarm.wiring.tunnel_packets()[device], 0, "the router counts tunnel traffic");
    println!(
        "figure: {driver}, {topology:?}, {family:?}: {} stacks, {passed} checks",
        last - first + 1
    );
}

fn random_for(seed: u64, number: u64) -> Random {
    Random::new(Random::new(seed).next_u64() ^ number)
}

fn describe_case(seed: u64, number: u64) -> String {
    let test = thread::current().name().unwrap_or_default().to_owned();
    let form = short_or_full("", "HEDDLE_FULL=1 ");
    format!(
        "stack {number} of seed {seed} differs from the model. To repeat it, and without HEDDLE_STACK the stacks before it:\n\
         {form}HEDDLE_SEED={seed} HEDDLE_STACK={number} tests/cargo test --test end_to_end -- --include-ignored --exact {test}"
    )
}
