//! Network protocols that the control plane runs for the switch: DNS, the IP stack at each gateway,
//! health checks, IGMP and MLD snooping, path MTU discovery and next-hop resolution.
#![forbid(unsafe_code)]

pub mod dns;
pub mod health;
pub mod host_stack;
pub mod nexthop;
pub mod pmtu;
pub mod snooping;
