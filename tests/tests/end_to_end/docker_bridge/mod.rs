//! Compares heddle's driver with Docker's bridge driver, which gives the expected values.

mod firewall;
mod hosts;
mod routed;
