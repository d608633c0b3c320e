//! The cluster's part in the move of a virtual machine: its remote is exchanged for its endpoint in
//! one plan, and its addresses go back to the managers, so that the new host can claim them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use cluster::ipam::allocator::{AllocRequest, Shortage};
use cluster::ipam::catalog::CatalogChange;
use config::PortDevice;
use config::service::BackendTarget;
use dataplane::ids::MacAddr;
use model::objects::{Change, Model, Network};

use super::ClusterSync;
use super::endpoints::storage_key;
use super::shortages::Shortages;
use super::state::ClusterState;
use crate::Kind;
use crate::reconcile::{LocalState, ObjectMap};

/// The addresses that machines with a fixed MAC address have left, by network. They need no
/// quarantine, since such a machine keeps its MAC address on its next host. The value says whether
/// the address's block has been split already.
#[derive(Debug, Default)]
pub(super) struct VacatedAddresses(BTreeMap<(String, IpAddr), bool>);

impl ClusterSync {
    /// The run-time objects without the remote of a guest that has arrived. Its record is rejected
    /// from then on, until its host withdraws it.
    pub(crate) fn objects_without_guest(
        &mut self,
        local: &LocalState,
        network: &Network,
        mac: MacAddr,
    ) -> ObjectMap {
        let mut objects = local.objects().clone();
        let mut members = self.state.shared.view.members.iter();
        if let Some(remote) = local.model().remotes.get(&(network.id, mac))
            && let Some((host, _)) = members.find(|(_, member)| member.name == remote.spec.peer)
        {
            let key = (*host, remote.spec.name.clone().unwrap_or_default());
            let removed = objects.remove(&(Kind::Remote, storage_key(&key)));
            self.topology.rejected_endpoints.insert(key, removed);
        }
        objects
    }

    /// The run-time objects with the remote of a guest that has left for `peer`; `None` until that
    /// host's record has arrived.
    pub(crate) fn objects_with_guest(
        &self,
        local: &LocalState,
        network: &Network,
        mac: MacAddr,
        peer: &str,
    ) -> Option<ObjectMap> {
        self.topology.rejected_endpoints.iter().find_map(|(key, object)| {
            let object = object.as_ref()?;
            let remote = config::Remote::from_json(object.body().clone()).ok()?;
            (remote.network == network.spec.name && remote.mac == Some(mac) && remote.peer == peer)
                .then(|| {
                    let mut objects = local.objects().clone();
                    objects.insert((Kind::Remote, storage_key(key)), object.clone());
                    objects
                })
        })
    }
}

impl VacatedAddresses {
    pub(super) fn on_changes(&mut self, changes: &[Change]) {
        for change in changes {
            let (Change::EndpointRemoved(old) | Change::EndpointChanged { old, .. }) = change
            else {
                continue;
            };
            let is_machine = matches!(
                old.spec.device,
                PortDevice::Existing { .. } | PortDevice::VhostUser(_) | PortDevice::Memory
            );
            if is_machine && old.spec.mac.is_some() {
                let addresses = old.spec.addresses.iter();
                self.0.extend(
                    addresses.map(|address| ((old.spec.network.clone(), address.ip), false)),
                );
            }
        }
    }
}

impl ClusterState {
    /// The requests that return the vacated addresses. A block of several addresses is split first.
    pub(super) fn return_vacated(
        &mut self,
        local: &LocalState,
        shortages: &mut Shortages,
    ) -> Vec<AllocRequest> {
        let mut requests = Vec::new();
        for ((network, address), is_split) in std::mem::take(&mut self.vacated.0) {
            let lease = local.switch.inventory.ipam().lease(&network, address);
            if lease.is_some_and(|lease| lease.rests_until.is_none()) {
                continue;
            }
            let mut blocks = self.address_blocks().into_iter();
            let Some(block) =
                blocks.find(|block| block.network == network && block.contains(address))
            else {
                continue;
            };
            if block.first == block.last {
                self.release_block(block);
                requests.push(
                    CatalogChange::ReturnSpares { network, addresses: vec![address] }
                        .into_request(),
                );
            } else if !is_split {
                shortages.add(Shortage::new(&network, address.is_ipv6()));
                self.vacated.0.insert((network, address), true);
            }
        }
        requests
    }
}

/// Whether an address is that of a movable guest, whose previous host may not have returned it yet.
pub(super) fn is_of_movable_guest(model: &Model, network: &str, address: IpAddr) -> bool {
    let find_guest = || {
        let owner = model.address_owner(
            model.networks.get(network)?.id,
            &BackendTarget::Address(address, None),
        )?;
        model.guest(&owner.endpoint?.spec.name)
    };
    find_guest().is_some_and(|guest| guest.config.is_movable())
}

/// Whether a port is that of a guest whose addresses are on another host.
pub(crate) fn is_standby(model: &Model, port: &config::PortConfig) -> bool {
    match model.guest(&port.name) {
        Some(guest) => guest.is_standby && port.is_movable(),
        None => port.mobility == config::Mobility::Standby,
    }
}
