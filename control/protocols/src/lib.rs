//! Network protocols that the control plane runs for the switch: DNS, the IP stack at each gateway,
//! health checks, IGMP and MLD snooping, path MTU discovery and next-hop resolution.
//!
//! | module | protocol | thread |
//! |---|---|---|
//! | [`dns`] | DNS server, forwarder and cache | DNS (`names`) |
//! | [`host_stack`] | TCP/IP at each gateway, for packets that workers punt | host (`host`) |
//! | [`guest`] | DHCP, router advertisements and migration for virtual machines | parsed on host, answered on control |
//! | [`vhost_user`] | the back-end of vhost-user, which sets up a guest's rings | control |
//! | [`health`] | health checks of service backends | probes on host, results on control |
//! | [`lan_neighbors`] | ARP and ND for external backends, and announcements of VIPs | control |
//! | [`snooping`] | IGMP and MLD snooping and querier | control |
//! | [`pmtu`] | path MTU discovery to peers | control |
//! | [`path_probe`] | probes of the VXLAN and ESP paths to peers, for `heddle doctor` | control |
//! | [`nexthop`] | next hops of peers and external hosts, from netlink | control |
//!
//! The `switch` crate starts them and compiles their results into the forwarding tables.
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

pub mod address_conflict;
mod deadlines;
pub mod dns;
pub mod guest;
pub mod health;
pub mod host_stack;
pub mod lan_neighbors;
pub mod neighbor_messages;
pub mod nexthop;
pub mod path_probe;
pub mod pmtu;
pub mod snooping;
#[cfg(test)]
mod testing;
mod udp;
pub mod vhost_user;
