//! Kernel network devices, for the control plane: namespaces, links, addresses and routes
//! (rtnetlink), offloads (ethtool), XDP, ipvlan, macvlan and socket lookup programs, and ICMP probes
//! of the underlay.
//!
//! Every call blocks, with a timeout. Work in another namespace runs on a short-lived thread inside
//! it, see [`netns::Netns::run`].

pub mod ethtool;
pub mod icmp;
pub mod ipvlan;
pub mod macvlan;
pub mod netlink;
pub mod netns;
pub mod sk_lookup;
pub mod sysfs;
mod tc;
pub mod xdp;
