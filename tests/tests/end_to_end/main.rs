//! End-to-end tests of the heddle binary, with network namespaces as hosts and containers. They are one
//! program, because linking one per file would take longer than most of them run.

/// Declares a table of tests: each row has a test's name, and the call that is its body.
macro_rules! test_cases {
    ($($(#[$attribute:meta])* $name:ident: $call:expr,)+) => {
        $(#[test] $(#[$attribute])* fn $name() { $call; })+
    };
}

mod anti_spoof;
mod api;
mod attack;
mod bridge;
mod capture;
mod cgroup;
mod cluster;
mod cluster_operations;
mod cluster_services;
mod cni;
mod cni_hosts;
mod cni_specification;
mod container_names;
mod corpus;
mod cycles;
mod device_isolation;
mod devices;
mod dns;
mod docker;
mod docker_bridge;
mod docker_commands;
mod docker_hosts;
mod docker_identity;
mod docker_killed;
mod docker_options;
mod docker_restarts;
mod doctor;
mod egress_nat;
mod encrypted_offload;
mod explain;
mod firewalls;
mod gateway;
mod host;
mod hostile;
mod hostile_devices;
mod idle;
mod interop;
mod iperf3;
mod ipvlan;
mod kinds;
mod kubernetes;
mod lab;
mod limits;
mod loops;
mod macvlan;
mod many;
mod metrics;
mod multicast;
mod names;
mod overlay;
mod overlay_changes;
mod overlay_host;
mod overlay_offload;
mod ovs;
mod parent_offload;
mod perf;
mod plugin_data;
mod podman;
mod policy;
mod privileges;
mod programs;
mod published;
mod released;
mod reload;
mod restart;
mod rolling;
mod scale;
mod secure;
mod service_objects;
mod service_removal;
mod service_resets;
mod services;
mod shared_nic;
mod shared_subnet;
mod soak;
mod swarm;
mod swarm_faults;
mod swarm_setup;
mod tcp;
mod top;
mod trace;
mod trunks;
mod tutorial;
mod udp;
mod underlay_devices;
mod underlay_follows;
mod underlay_xdp;
mod upgrade;
mod workers;
