//! heddle's driver beside Docker's bridge driver, which gives the expected values.

mod firewall;
mod hosts;
mod routed;
