//! Warnings about the host's own membership in networks.

use super::Warning;
use crate::objects::{Model, Network};

pub(super) fn warnings(model: &Model) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for network in model.networks.values().filter(|network| network.spec.host_member) {
        warnings.extend(unlearned_peers(model, network));
    }
    for port in model.members().filter(|endpoint| endpoint.spec.is_host()) {
        let Some(network) = model.networks.get(&port.spec.network) else { continue };
        if !model.remotes.values().any(|remote| remote.segment == network.id) {
            warnings.extend(unlearned_peers(model, network));
        }
    }
    warnings
}

fn unlearned_peers(model: &Model, network: &Network) -> Option<Warning> {
    let spec = &network.spec;
    let problem = "frames from the LANs and hosts of its peers are dropped as spoofed";
    let fix = "add `anti_spoof = false` and `learning = true` to the network";
    (!spec.peers.is_empty()
        && !spec.learning
        && !model.bridges_lans(network)
        && !model.is_routed(network))
    .then(|| Warning::new("network", &spec.name, problem, fix))
}
