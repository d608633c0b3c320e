//! heddle as the pod network of a real Kubernetes, set up by the commands of
//! `docs/guide/containers.md`.

mod checks;
mod nodes;
mod setup;
mod workload;

use tests::prelude::*;

use nodes::PodNetwork::{Cleartext, Encrypted, Kernel};
use nodes::{Nodes, PodNetwork, Settings, poll_until};
use workload::Workload;

fn start(network: PodNetwork, proxy_mode: &'static str, families: &'static [Family]) -> Workload {
    let workload = Workload::start(Nodes::start(Settings { network, proxy_mode, families }));
    checks::check_paths(&workload);
    workload
}

fn check_all(network: PodNetwork, proxy_mode: &'static str, families: &'static [Family]) {
    let mut workload = start(network, proxy_mode, families);
    if network != Kernel {
        checks::check_upgrades(&workload);
        workload.reboot_worker();
        checks::check_paths(&workload);
        poll_until("the endpoints from before the reboot are removed", || {
            let network = workload.nodes.machines[1].run("heddle network inspect pods");
            let network: Value = serde_json::from_str(&network).unwrap();
            (network["endpoints"].as_array().unwrap().len() == 3).then_some(())
        });
    }
    checks::check_changes(&mut workload);
}

test_cases! {
    pods_and_services_are_reachable_after_the_documented_setup:
        start(Encrypted, "iptables", &Family::BOTH),
    #[ignore = "slow: use tests/run kubernetes"]
    kernel_network_is_the_expected_value: check_all(Kernel, "nftables", &Family::BOTH),
    #[ignore = "slow: use tests/run kubernetes"]
    cleartext_with_iptables_and_only_ipv4: check_all(Cleartext, "iptables", &[V4]),
    #[ignore = "slow: use tests/run kubernetes"]
    cleartext_with_nftables: check_all(Cleartext, "nftables", &Family::BOTH),
    #[ignore = "slow: use tests/run kubernetes"]
    encrypted_with_iptables: check_all(Encrypted, "iptables", &Family::BOTH),
    #[ignore = "slow: use tests/run kubernetes"]
    encrypted_with_nftables: check_all(Encrypted, "nftables", &Family::BOTH),
}
