//! Test helpers that build configuration text and plan it.

use std::time::Duration;

use config::Configuration;

use crate::objects::Plan;
use crate::{Desired, Inventory, Link, PlanError, Stored};

pub(crate) const WEB_NETWORK: &str =
    "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";

pub(crate) fn port(network: &str, name: &str, keys: &str) -> String {
    format!("[[port]]\nnetwork = \"{network}\"\nname = \"{name}\"\nkind = \"memory\"\n{keys}\n")
}

/// Builds the desired state from configuration text and `stored` objects, and asserts that none of
/// them is skipped.
pub(crate) fn desired(text: &str, stored: &[Stored]) -> Desired {
    let file = Configuration::parse_with_flaws(text, "test").unwrap();
    let (desired, skipped) = Desired::of(&file.config, stored);
    assert_eq!(skipped, []);
    desired
}

pub(crate) fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// An underlay device with an MTU of 1500.
pub(crate) fn link() -> Link {
    let addresses = ["2001:db8::11", "192.0.2.11", "192.0.2.99"];
    Link { addresses: addresses.map(|address| address.parse().unwrap()).into(), ..Link::default() }
}

/// Plans the configuration `text` with the underlay device [`link`], at `now` seconds after the
/// Unix epoch.
pub(crate) fn try_plan(old: &Inventory, text: &str, now: u64) -> Result<Plan, Vec<PlanError>> {
    old.plan_all_with_link(&desired(text, &[]), &link(), secs(now))
}

pub(crate) fn plan(old: &Inventory, text: &str) -> Plan {
    try_plan(old, text, 0).unwrap()
}

pub(crate) fn inventory_of(text: &str) -> Inventory {
    plan(&Inventory::default(), text).next
}

/// Plans a configuration that must fail, and returns its only error.
pub(crate) fn plan_error(old: &Inventory, text: &str) -> PlanError {
    let [error] = try_plan(old, text, 0).unwrap_err().try_into().unwrap();
    error
}

/// The variant names of a plan's changes, separated by spaces.
pub(crate) fn change_kinds(changes: &[crate::objects::Change]) -> String {
    let variant_name =
        |change| format!("{change:?}").chars().take_while(char::is_ascii_alphabetic).collect();
    changes.iter().map(variant_name).collect::<Vec<String>>().join(" ")
}
