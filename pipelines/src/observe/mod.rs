//! Packet tracing and capture. The stages report to these through the worker state, and the control
//! plane reads the rings.

pub mod capture;
pub mod filter;
pub mod observers;
pub mod trace;
