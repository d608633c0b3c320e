//! Configuration, model, tables, API and command line of the switch.
#![forbid(unsafe_code)]

pub mod agreed;
pub mod api;
pub mod associations;
pub mod capture;
pub mod cli;
pub mod cluster;
mod cni;
pub mod compile;
pub mod config;
pub mod daemon;
mod docker;
pub mod doors;
pub mod duplicates;
pub mod explain;
mod files;
pub mod health;
pub mod hops;
pub mod host;
pub mod ipam;
pub mod keys;
pub mod manual;
mod metrics;
pub mod model;
pub mod names;
pub mod outside;
pub mod plane;
pub mod pmtu;
pub mod privileges;
pub mod programs;
pub mod replay;
pub mod run;
mod servant;
pub mod shared;
pub mod show;
pub mod snoop;
pub mod store;
pub mod switch;
mod tls;
pub mod trace;
pub mod upgrade;
pub mod ways;

/// Tests count what a change costs.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: dataplane::alloc::Counting = dataplane::alloc::Counting;
