//! Checks whether a new endpoint in an overlay network could reach this host and the other hosts of
//! the cluster.

use config::Subnet;
use ipnet::IpNet;
use thiserror::Error;

use super::state::SharedState;
use crate::reconcile::LocalState;

/// The reason why endpoints of an overlay on this host could not reach the rest of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Unready {
    #[error("this host is in no cluster: run `heddle cluster init` or `heddle cluster join`")]
    NoCluster,
    #[error("the configuration file has no such network")]
    Undefined,
    #[error("the cluster has not allocated its VNI yet")]
    Pending,
    #[error("its `{0}` differs from the cluster's: correct the configuration file and restart")]
    Differs(&'static str),
    #[error("the host has no route to {0}: see `heddle show networks`")]
    NoRoute(IpNet),
}

impl SharedState {
    pub(crate) fn check_readiness(&self, local: &LocalState, name: &str) -> Result<(), Unready> {
        if self.view.members.is_empty() {
            return Err(Unready::NoCluster);
        }
        let network = local.model().networks.get(name).ok_or(Unready::Undefined)?;
        self.network_definition(name).ok_or(Unready::Pending)?;
        let definition =
            self.cluster_network(local.model(), name).ok_or(Unready::Differs("subnets"))?;
        let cluster_spec = config::NetworkConfig::from_json(definition.body());
        if cluster_spec.is_ok_and(|spec| spec.is_encrypted() != network.spec.is_encrypted()) {
            return Err(Unready::Differs("encrypted"));
        }
        if network.vni.map(|vni| vni.to_u32()) != Some(definition.vni) {
            return Err(Unready::Pending);
        }
        let lacks_route =
            |subnet: &&Subnet| !local.switch.host_network.has_route(name, subnet.prefix);
        let unrouted_subnet = network.spec.subnets.iter().find(lacks_route);
        unrouted_subnet.map_or(Ok(()), |subnet| Err(Unready::NoRoute(subnet.prefix)))
    }
}
