//! Packet tracing and capture. Pipeline stages push events and frames into per-worker rings, which
//! the control plane reads.

pub mod capture;
pub mod filter;
pub mod observers;
pub mod trace;
