//! Fixtures that the tests of several modules share.

use std::time::Duration;

use config::Configuration;
use model::objects::Model;
use model::{Desired, Inventory};

pub(crate) fn model_of(text: &str) -> Model {
    let config = Configuration::parse(text, "test").unwrap_or_else(|report| panic!("{report}"));
    let (desired, skipped) = Desired::of(&config, &[]);
    assert_eq!(skipped, []);
    Inventory::default().plan_all(&desired, Duration::ZERO).unwrap().next.objects().clone()
}
