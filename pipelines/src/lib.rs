//! heddle's forwarding decisions: the packet pipeline ([`walk`]), its steps, and their tables.
//!
//! Nothing here does I/O, reads a clock, draws a random number, allocates, locks or logs.
#![forbid(unsafe_code)]

pub mod address;
pub mod bridge;
pub mod capture;
pub mod class;
pub mod classify;
pub mod connections;
pub mod drops;
pub mod duplicates;
pub mod egress;
pub mod esp;
pub mod exact;
pub mod fdb;
pub mod filter;
pub mod flow;
pub mod gateway;
pub mod groups;
pub mod guard;
pub mod hops;
mod locks;
pub mod maglev;
pub mod mss;
pub mod neighbor;
pub mod origin;
pub mod outer;
pub mod pages;
pub mod policy;
pub mod readdress;
pub mod remedies;
pub mod report;
pub mod reset;
pub mod route;
pub mod service;
pub mod state;
pub mod stations;
pub mod storm;
pub mod switch;
pub mod tables;
pub mod too_big;
pub mod trace;
pub mod trunk;
pub mod tunnel;
pub mod vlan;
pub mod walk;
pub mod watch;
pub mod worker;
